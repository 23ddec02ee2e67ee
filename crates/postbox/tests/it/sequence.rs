//! Concurrent writers of one aggregate get sequence numbers without gaps or duplicates.

use crate::db::Db;
use postbox::{Event, next_seq, publish};
use postbox_testkit::services::PgVersion;

fn event(seq: i64) -> Event {
    Event::new("order", "42", "order.moved").aggregate_seq(seq)
}

#[tokio::test(flavor = "multi_thread")]
async fn numbers_have_no_gap_and_are_in_commit_order_whoever_fails() {
    for version in PgVersion::tested() {
        let db = Db::fresh(version).await;
        let mut writers = tokio::task::JoinSet::new();
        for writer in 0..8 {
            let mut client = db.client().await;
            writers.spawn(async move {
                for n in 0..20 {
                    let tx = client.transaction().await.unwrap();
                    let seq = next_seq(&tx, "order", "42").await.unwrap();
                    publish(&tx, &event(seq)).await.unwrap();
                    if (writer + n) % 4 != 0 {
                        tx.commit().await.unwrap(); // else it is rolled back, and its number is another's
                    }
                }
            });
        }
        writers.join_all().await;
        let rows = db.client().await.query("SELECT aggregate_seq FROM postbox.outbox ORDER BY id", &[]).await.unwrap();
        let seqs: Vec<i64> = rows.iter().map(|row| row.get(0)).collect();
        assert_eq!(seqs, (1..=120).collect::<Vec<_>>());
    }
}

/// By the guide's own statement, with the version that each has read.
#[tokio::test(flavor = "multi_thread")]
async fn the_version_of_a_row_numbers_its_events_whoever_is_faster() {
    let guide =
        postbox_testkit::page("docs/consume/inbox.md").split("```sql\n").find(|sql| sql.contains("WITH changed"));
    let change = guide.unwrap().split(';').next().unwrap().replace("version = 6", "version = $1");
    let db = Db::fresh(PgVersion::V18).await;
    let table =
        "CREATE TABLE orders (id integer, state text, version bigint); INSERT INTO orders VALUES (42, 'new', 0)";
    db.client().await.batch_execute(table).await.unwrap();
    let mut writers = tokio::task::JoinSet::new();
    for _ in 0..8 {
        let (client, change) = (db.client().await, change.clone());
        writers.spawn(async move {
            let (mut done, mut slower) = (0, 0);
            while done < 10 {
                let version: i64 = client.query_one("SELECT version FROM orders", &[]).await.unwrap().get(0);
                let rows = client.query(&change, &[&version]).await.unwrap().len();
                (done, slower) = (done + rows, slower + 1 - rows);
            }
            slower
        });
    }
    assert!(writers.join_all().await.iter().sum::<usize>() > 0, "nobody was in another's way");
    let rows =
        db.client().await.query("SELECT aggregate_seq FROM postbox.outbox ORDER BY aggregate_seq", &[]).await.unwrap();
    assert_eq!(rows.iter().map(|row| row.get(0)).collect::<Vec<i64>>(), (1..=80).collect::<Vec<_>>());
}

/// The number is drawn before the row's own id is, also where the INSERT itself asks for it.
#[tokio::test]
async fn an_insert_that_asks_for_its_number_waits_before_it_has_a_place() {
    let db = Db::fresh(PgVersion::V18).await;
    let (mut first, second) = (db.client().await, db.client().await);
    let insert = "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, aggregate_seq)
        VALUES ('order', '42', 'order.moved', postbox.next_seq('order', '42'))";
    let tx = first.transaction().await.unwrap();
    next_seq(&tx, "order", "42").await.unwrap();
    let waiting = tokio::spawn(async move { second.batch_execute(insert).await });
    let look = db.client().await;
    crate::db::wait_for(&look, "SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted)").await;
    publish(&tx, &event(1)).await.unwrap();
    tx.commit().await.unwrap();
    waiting.await.unwrap().unwrap();
    let rows = look.query("SELECT aggregate_seq FROM postbox.outbox ORDER BY id", &[]).await.unwrap();
    assert_eq!(rows.iter().map(|row| row.get(0)).collect::<Vec<i64>>(), [1, 2]);
}

/// Each reads max + 1 before the other commits.
#[tokio::test]
async fn two_writers_that_take_the_same_number_are_told() {
    for version in PgVersion::tested() {
        let db = Db::fresh(version).await;
        let (mut first, mut second) = (db.client().await, db.client().await);
        let (one, two) = (first.transaction().await.unwrap(), second.transaction().await.unwrap());
        let newest = "SELECT coalesce(max(aggregate_seq), 0) + 1 FROM postbox.outbox";
        let [a, b]: [i64; 2] =
            [one.query_one(newest, &[]).await.unwrap().get(0), two.query_one(newest, &[]).await.unwrap().get(0)];
        assert_eq!((a, b), (1, 1));
        publish(&one, &event(a)).await.unwrap();
        let (waiting, ()) =
            tokio::join!(async { publish(&two, &event(b)).await }, async { one.commit().await.unwrap() });
        let error = waiting.unwrap_err();
        assert_eq!(error.sqlstate(), Some("23505"), "{error}");
        assert!(error.to_string().contains("order/42 has had an event with aggregate_seq 1"), "{error}");
        drop(two);
        // A writer that fails leaves its number to the other.
        let (one, two) = (first.transaction().await.unwrap(), second.transaction().await.unwrap());
        publish(&one, &event(2)).await.unwrap();
        let (waiting, ()) =
            tokio::join!(async { publish(&two, &event(2)).await }, async { one.rollback().await.unwrap() });
        waiting.unwrap();
        two.commit().await.unwrap();
        assert_eq!(db.event_types().await.len(), 2);
    }
}

/// Two transactions that wait for each other, and two that see different snapshots.
#[tokio::test]
async fn conflicts_are_the_callers_to_repeat() {
    let db = Db::fresh(PgVersion::V18).await;
    let (mut first, mut second) = (db.client().await, db.client().await);
    let (one, two) = (first.transaction().await.unwrap(), second.transaction().await.unwrap());
    next_seq(&one, "order", "1").await.unwrap();
    next_seq(&two, "order", "2").await.unwrap();
    let (a, b) = tokio::join!(next_seq(&one, "order", "2"), async {
        let locked = next_seq(&two, "order", "1").await;
        drop(two);
        locked
    });
    let deadlock = [a, b].into_iter().find_map(Result::err).unwrap();
    assert!(deadlock.sqlstate() == Some("40P01") && deadlock.is_conflict(), "{deadlock}");
    drop(one);
    let level = tokio_postgres::IsolationLevel::Serializable;
    let one = first.build_transaction().isolation_level(level).start().await.unwrap();
    one.batch_execute("SELECT count(*) FROM postbox.sequence").await.unwrap(); // its snapshot
    let two = second.transaction().await.unwrap();
    next_seq(&two, "order", "3").await.unwrap();
    two.commit().await.unwrap();
    let error = next_seq(&one, "order", "3").await.unwrap_err();
    assert!(error.sqlstate() == Some("40001") && error.is_conflict(), "{error}");
}
