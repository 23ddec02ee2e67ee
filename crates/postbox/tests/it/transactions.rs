//! An event commits or rolls back with its transaction, for every kind of transaction.

use crate::db::{Db, wait_for};
use postbox::{Event, Outbox};
use postbox_testkit::services::{PgVersion, Postgres};

fn event(event_type: &str) -> Event {
    Event::new("order", "42", event_type)
}

/// Whether the type implements the transaction trait. If it does, the inherent constant shadows the trait's constant.
macro_rules! is_transaction {
    ($type:ty) => {
        is_transaction!($type, postbox::Transaction)
    };
    ($type:ty, $($transaction:tt)+) => {{
        struct Probe<T>(std::marker::PhantomData<T>);

        #[allow(dead_code)] // only one of the two constants is used
        trait Fallback {
            const IS_IMPLEMENTED: bool = false;
        }
        impl<T> Fallback for Probe<T> {}

        #[allow(dead_code)]
        impl<T: $($transaction)+> Probe<T> {
            const IS_IMPLEMENTED: bool = true;
        }

        <Probe<$type>>::IS_IMPLEMENTED
    }};
}

#[test]
fn a_pool_connection_or_url_is_not_a_transaction() {
    assert!(is_transaction!(&mut sqlx::Transaction<'_, sqlx::Postgres>));
    assert!(is_transaction!(&tokio_postgres::Transaction<'_>));
    assert!(!is_transaction!(&sqlx::PgPool) && !is_transaction!(sqlx::PgPool));
    assert!(!is_transaction!(&mut sqlx::PgConnection));
    assert!(!is_transaction!(&tokio_postgres::Client) && !is_transaction!(&mut tokio_postgres::Client));
    assert!(!is_transaction!(&str) && !is_transaction!(String));
}

#[test]
fn sqlite_takes_a_transaction_or_savepoint_and_no_connection() {
    use postbox::rusqlite::InTransaction;

    assert!(is_transaction!(rusqlite::Transaction<'_>, InTransaction));
    assert!(is_transaction!(rusqlite::Savepoint<'_>, InTransaction));
    assert!(!is_transaction!(rusqlite::Connection, InTransaction));
    assert!(!is_transaction!(&rusqlite::Connection, InTransaction));
    assert!(!is_transaction!(&mut rusqlite::Connection, InTransaction));
    assert!(!is_transaction!(std::sync::Arc<rusqlite::Connection>, InTransaction), "as a pool's connections are");
    assert!(!is_transaction!(&str, InTransaction));
}

#[tokio::test]
async fn an_event_exists_only_if_its_transaction_commits() {
    for version in PgVersion::tested() {
        let db = Db::fresh(version).await;
        let outbox = Outbox::default();
        let pool = db.pool().await;
        let mut client = db.client().await;

        let mut tx = pool.begin().await.unwrap();
        postbox::publish(&mut tx, &event("sqlx committed")).await.unwrap();
        tx.commit().await.unwrap();

        let mut tx = pool.begin().await.unwrap();
        outbox.publish(&mut tx, &event("sqlx rolled back")).await.unwrap();
        tx.rollback().await.unwrap();

        let mut tx = pool.begin().await.unwrap();
        outbox.publish(&mut tx, &event("sqlx dropped")).await.unwrap();
        drop(tx);

        let tx = client.transaction().await.unwrap();
        outbox.publish(&tx, &event("tokio committed")).await.unwrap();
        tx.commit().await.unwrap();

        let mut tx = client.transaction().await.unwrap();
        outbox.publish(&mut tx, &event("tokio rolled back")).await.unwrap();
        tx.rollback().await.unwrap();

        client.execute("SELECT postbox.publish('order', '42', 'sql committed')", &[]).await.unwrap();
        client.batch_execute("BEGIN; SELECT postbox.publish('a', 'b', 'sql rolled back'); ROLLBACK").await.unwrap();

        assert_eq!(db.event_types().await, ["sqlx committed", "tokio committed", "sql committed"]);
    }
}

#[tokio::test]
async fn a_committed_event_survives_a_crash() {
    let mut server = Postgres::start(PgVersion::V18).unwrap();
    let db = Db { url: server.create_database() };
    db.install().await;
    let mut client = db.client().await;

    let tx = client.transaction().await.unwrap();
    Outbox::default().publish(&tx, &event("committed")).await.unwrap();
    tx.commit().await.unwrap();

    let tx = client.transaction().await.unwrap();
    Outbox::default().publish(&tx, &event("open")).await.unwrap();

    server.crash().unwrap();
    server.restart().unwrap();

    assert_eq!(db.event_types().await, ["committed"]);
}

#[tokio::test]
async fn an_event_rolls_back_with_its_savepoint() {
    for version in PgVersion::tested() {
        let db = Db::fresh(version).await;
        let outbox = Outbox::default();
        let pool = db.pool().await;
        let mut tx = pool.begin().await.unwrap();
        outbox.publish(&mut tx, &event("before")).await.unwrap();

        let mut inner = sqlx::Connection::begin(&mut *tx).await.unwrap();
        outbox.publish(&mut inner, &event("undone")).await.unwrap();
        inner.rollback().await.unwrap();

        let mut inner = sqlx::Connection::begin(&mut *tx).await.unwrap();
        outbox.publish(&mut inner, &event("kept")).await.unwrap();
        inner.commit().await.unwrap();
        tx.commit().await.unwrap();

        let client = db.client().await;
        let sql = "
            BEGIN;
            SAVEPOINT a;
            INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', '1', 'undone');
            ROLLBACK TO a;
            SELECT postbox.publish('a', '1', 'plain');
            SAVEPOINT b;
            SELECT postbox.publish('a', '1', 'deep');
            RELEASE a;
            COMMIT";
        client.batch_execute(sql).await.unwrap();

        assert_eq!(db.event_types().await, ["before", "kept", "plain", "deep"]);
        let transactions = client.query_one("SELECT count(DISTINCT txid) FROM postbox.outbox", &[]).await.unwrap();
        assert_eq!(transactions.get::<_, i64>(0), 2, "an event in a savepoint has the top-level transaction's id");
    }
}

#[tokio::test]
async fn a_caught_exception_rolls_back_only_its_block() {
    for version in PgVersion::tested() {
        let db = Db::fresh(version).await;
        let sql = "CREATE FUNCTION place() RETURNS void LANGUAGE plpgsql AS $$ BEGIN
               PERFORM postbox.publish('a', '1', 'before');
               BEGIN
                 PERFORM postbox.publish('a', '1', 'undone');
                 RAISE division_by_zero;
               EXCEPTION WHEN division_by_zero THEN PERFORM postbox.publish('a', '1', 'handled');
               END;
             END $$;
             SELECT place()";

        db.client().await.batch_execute(sql).await.unwrap();
        assert_eq!(db.event_types().await, ["before", "handled"]);
    }
}

/// A transaction that has run NOTIFY cannot be prepared, so the writer must not notify even if the relay is idle.
#[tokio::test]
async fn prepared_transactions() {
    for version in PgVersion::tested() {
        let db = Db::fresh(version).await;
        let client = db.client().await;
        // The names of prepared transactions are global to the shared server, so they include the database's URL.
        let name = |outcome: &str| format!("'{outcome} {}'", db.url);

        for outcome in ["committed", "rolled back"] {
            // Setting `postbox.wake` to 1 makes the relay look idle.
            let sql = format!(
                "SELECT setval('postbox.wake', 1);
                 BEGIN;
                 SELECT postbox.publish('a', '1', '{outcome}');
                 PREPARE TRANSACTION {}",
                name(outcome)
            );
            client.batch_execute(&sql).await.unwrap();
        }
        assert!(db.event_types().await.is_empty());

        client.batch_execute(&format!("COMMIT PREPARED {}", name("committed"))).await.unwrap();
        client.batch_execute(&format!("ROLLBACK PREPARED {}", name("rolled back"))).await.unwrap();
        assert_eq!(db.event_types().await, ["committed"]);
    }
}

#[tokio::test]
async fn ordered_takes_the_keys_lock_before_the_id() {
    for version in PgVersion::tested() {
        let db = Db::fresh(version).await;
        let outbox = Outbox::default();
        let mut first = db.client().await;
        let mut other = db.client().await;
        let pool = db.pool().await;
        let tx = first.transaction().await.unwrap();
        outbox.publish(&tx, &event("first").ordered()).await.unwrap();

        let waiting = tokio::spawn(async move {
            let mut tx = pool.begin().await.unwrap();
            Outbox::default().publish(&mut tx, &event("second").ordered()).await.unwrap();
            tx.commit().await.unwrap();
        });
        let observer = db.client().await;
        let is_blocked = "
            SELECT count(*) = 1
            FROM pg_locks
            WHERE locktype = 'advisory' AND NOT granted
              AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";
        wait_for(&observer, is_blocked).await;

        // The lock covers only one aggregate, so another order does not wait.
        let free = other.transaction().await.unwrap();
        outbox.publish(&free, &Event::new("order", "43", "neighbour").ordered()).await.unwrap();
        free.commit().await.unwrap();

        outbox.publish(&tx, &event("first again").ordered()).await.unwrap();
        tx.commit().await.unwrap();
        waiting.await.unwrap();

        // The list is in id order. Had "second" drawn its id before it waited, it would directly follow "first".
        assert_eq!(db.event_types().await, ["first", "neighbour", "first again", "second"]);
    }
}

/// The relay's reads depend on this order (decision 0001), however the writer inserts the event.
#[tokio::test]
async fn the_transaction_id_is_allocated_before_the_row_id() {
    let last_id = "(SELECT CASE WHEN is_called THEN last_value ELSE 0 END FROM postbox.outbox_id_seq)";
    // `witness` runs where the transaction id is allocated. Each earlier id has a row, so a sequence that is ahead of the
    // row count shows that this row's id was drawn already.
    let witness = format!(
        "CREATE FUNCTION witness() RETURNS xid8 LANGUAGE plpgsql AS $$ BEGIN
           IF {last_id} > (SELECT count(*) FROM postbox.outbox) THEN RAISE 'the id was drawn first'; END IF;
           RETURN pg_current_xact_id();
         END $$;
         ALTER TABLE postbox.outbox ALTER COLUMN txid SET DEFAULT witness()"
    );
    let columns = "(aggregate_type, aggregate_id, event_type)";
    let inserts = [
        format!("INSERT INTO postbox.outbox {columns} VALUES ('a', '1', 'values')"),
        format!("INSERT INTO postbox.outbox {columns} SELECT 'a', '1', 'select' ORDER BY 1"),
        format!("COPY postbox.outbox {columns} FROM PROGRAM 'printf \"a\\\\t1\\\\tcopy\\\\n\"'"),
        "SELECT postbox.publish('a', '1', 'publish')".to_owned(),
        "PREPARE p AS
           INSERT INTO postbox.outbox (event_type, aggregate_id, aggregate_type) VALUES ('prepared', '1', 'a');
         EXECUTE p"
            .to_owned(),
    ];

    for version in PgVersion::tested() {
        let db = Db::fresh(version).await;
        let client = db.client().await;
        client.batch_execute(&witness).await.unwrap();

        for insert in &inserts {
            client.batch_execute(insert).await.unwrap_or_else(|e| panic!("{insert}: {e:?}"));
        }
        assert_eq!(db.event_types().await, ["values", "select", "copy", "publish", "prepared"]);

        // With a larger cache, a session would reserve ids before the transactions that use them have begun.
        let cache = "SELECT seqcache FROM pg_sequence WHERE seqrelid = 'postbox.outbox_id_seq'::regclass";
        assert_eq!(client.query_one(cache, &[]).await.unwrap().get::<_, i64>(0), 1);
    }
}

#[tokio::test]
async fn a_deadlock_reaches_the_caller_with_its_sqlstate() {
    for version in PgVersion::tested() {
        let db = Db::fresh(version).await;
        let outbox = Outbox::default();
        let mut one = db.client().await;
        let mut two = db.client().await;
        let one = one.transaction().await.unwrap();
        let two = two.transaction().await.unwrap();

        let key = |id| Event::new("order", id, "x").ordered();
        outbox.publish(&one, &key("1")).await.unwrap();
        outbox.publish(&two, &key("2")).await.unwrap();

        let event_one = key("2");
        let event_two = key("1");
        let both = tokio::join!(
            async {
                let result = outbox.publish(&one, &event_one).await;
                one.rollback().await.unwrap();
                result
            },
            async {
                let result = outbox.publish(&two, &event_two).await;
                two.rollback().await.unwrap();
                result
            }
        );

        let errors: Vec<_> = [both.0, both.1].into_iter().filter_map(Result::err).collect();
        assert_eq!(errors.iter().map(|e| e.sqlstate()).collect::<Vec<_>>(), [Some("40P01")]);
    }
}
