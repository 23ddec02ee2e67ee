//! The inbox applies each event once despite duplicate, concurrent, late and out-of-order deliveries.

use crate::db::Db;
use postbox::{DatabaseError, Event, EventId, InOrder, Inbox};
use postbox_testkit::services::PgVersion;
use std::error::Error;
use std::time::Duration;
use tokio_postgres::{Client, IsolationLevel};

type Any = Box<dyn Error + Send + Sync>;

const ACCOUNT: &str =
    "CREATE TABLE account (id integer PRIMARY KEY, balance integer NOT NULL); INSERT INTO account VALUES (1, 0)";

fn event_id() -> EventId {
    Event::new("order", "42", "order.paid").id()
}

async fn one<T: for<'a> tokio_postgres::types::FromSql<'a>>(client: &Client, sql: &str) -> T {
    client.query_one(sql, &[]).await.unwrap_or_else(|e| panic!("{sql}: {e:?}")).get(0)
}

/// The event's effect, as often as the transaction must be begun. True: it happened here.
async fn deliver(client: &mut Client, inbox: &Inbox, id: EventId, level: IsolationLevel) -> bool {
    loop {
        let deliver = async {
            let mut tx = client.build_transaction().isolation_level(level).start().await?;
            let effect = async |tx: &mut tokio_postgres::Transaction<'_>| {
                tx.execute("UPDATE account SET balance = balance + 10", &[]).await?;
                Ok::<_, Any>(())
            };
            let happened = inbox.once(&mut tx, id, effect).await?.is_some();
            tx.commit().await?;
            Ok::<_, Any>(happened)
        };
        match deliver.await {
            Ok(happened) => return happened,
            Err(error) => {
                let ours = error.downcast_ref::<DatabaseError>().is_some_and(DatabaseError::is_conflict);
                let drivers = error.downcast_ref::<tokio_postgres::Error>().and_then(|e| e.code());
                assert!(ours || drivers.is_some_and(|code| code.code() == "40001"), "{error:?}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deliveries_at_the_same_instant_have_one_effect() {
    for version in PgVersion::tested() {
        let db = Db::fresh(version).await;
        let (client, inbox) = (db.client().await, Inbox::new("billing"));
        client.batch_execute(ACCOUNT).await.unwrap();
        for (round, level) in [IsolationLevel::ReadCommitted, IsolationLevel::Serializable].into_iter().enumerate() {
            let id = event_id();
            let mut deliveries = tokio::task::JoinSet::new();
            for _ in 0..8 {
                let (mut client, inbox) = (db.client().await, inbox.clone());
                deliveries.spawn(async move { deliver(&mut client, &inbox, id, level).await });
            }
            let happened = deliveries.join_all().await;
            assert_eq!(happened.iter().filter(|happened| **happened).count(), 1, "{level:?}");
            assert_eq!(one::<i32>(&client, "SELECT balance FROM account").await, 10 * (round as i32 + 1));
        }
        assert_eq!(inbox.count_of(InOrder::Duplicate), 14);
        let mail = Inbox::new("mail");
        assert!(
            deliver(&mut db.client().await, &mail, event_id(), IsolationLevel::ReadCommitted).await,
            "others know nothing of it"
        );
    }
}

/// As the guide has it for any language: by the function, and by an INSERT. All deliveries add to one row, which is new or changed since the
/// statement began.
#[tokio::test]
async fn the_statement_of_the_effect_asks_once() {
    const EVENTS: i32 = 50;
    let accept = "SELECT postbox.accept('billing', $1::text::uuid)";
    let insert = "INSERT INTO postbox.inbox (consumer, event_id) VALUES ('billing', $1::text::uuid) ON CONFLICT DO NOTHING RETURNING true";
    for (version, (before, asks)) in
        PgVersion::tested().flat_map(|version| [(version, ("", accept)), (version, (insert, "TABLE event"))])
    {
        let db = Db::fresh(version).await;
        let client = db.client().await;
        client.batch_execute("CREATE TABLE spent (customer text PRIMARY KEY, total integer)").await.unwrap();
        let with = if before.is_empty() { String::new() } else { format!("WITH event AS ({before}) ") };
        let effect = format!(
            "{with}INSERT INTO spent SELECT 'ann', 10 WHERE ({asks}) ON CONFLICT (customer) DO UPDATE SET total = spent.total + excluded.total"
        );
        let ids: Vec<String> = (0..EVENTS).map(|_| event_id().to_string()).collect();
        let mut deliveries = tokio::task::JoinSet::new();
        for _ in 0..8 {
            let (client, ids, effect) = (db.client().await, ids.clone(), effect.clone());
            deliveries.spawn(async move {
                let mut happened = 0;
                for id in &ids {
                    happened += client.execute(&effect, &[id]).await.unwrap();
                }
                happened
            });
        }
        assert_eq!(deliveries.join_all().await.iter().sum::<u64>(), EVENTS as u64);
        assert_eq!(one::<i32>(&client, "SELECT total FROM spent").await, 10 * EVENTS);
    }
}

#[tokio::test]
async fn an_effect_that_fails_leaves_the_event_new() {
    let db = Db::fresh(PgVersion::V18).await;
    let (pool, inbox, id) = (db.pool().await, Inbox::new("billing"), event_id());
    let mut tx = pool.begin().await.unwrap();
    let failing =
        async |_: &mut sqlx::Transaction<'_, sqlx::Postgres>| Err::<(), Any>("the mail server is away".into());
    let error = inbox.once(&mut tx, id, failing).await.unwrap_err();
    assert_eq!(error.to_string(), "the mail server is away");
    drop(tx);
    for first in [true, false] {
        let mut tx = pool.begin().await.unwrap();
        let effect = async |tx: &mut sqlx::Transaction<'_, sqlx::Postgres>| {
            sqlx::query("SELECT 1").execute(&mut **tx).await?;
            Ok::<_, Any>("done")
        };
        // What it returns can be awaited on any thread, as servers do.
        let spawned = {
            let inbox = inbox.clone();
            tokio::spawn(async move {
                let done = inbox.once(&mut tx, id, effect).await;
                tx.commit().await.map(|()| done)
            })
        };
        assert_eq!(spawned.await.unwrap().unwrap().unwrap(), first.then_some("done"));
    }
}

#[tokio::test]
async fn a_late_old_version_overwrites_nothing() {
    let db = Db::fresh(PgVersion::V14).await;
    let (mut client, inbox) = (db.client().await, Inbox::new("search"));
    let tx = client.transaction().await.unwrap();
    let mut applied = Vec::new();
    for version in [3, 5, 4, 5, 6] {
        applied.push(inbox.accept_newer(&tx, ("product", "7"), version).await.unwrap());
    }
    assert_eq!(applied, [true, true, false, false, true]);
}

#[tokio::test]
async fn events_with_numbers_are_applied_in_their_order_and_a_gap_is_told() {
    let db = Db::fresh(PgVersion::V18).await;
    let (mut client, inbox) = (db.client().await, Inbox::new("ledger"));
    let ids: Vec<EventId> = (0..10).map(|_| event_id()).collect();
    let tx = client.transaction().await.unwrap();
    let ask = async |seq: i64| inbox.accept_in_order(&tx, ("order", "42"), seq, ids[seq as usize]).await.unwrap();
    let mut told = Vec::new();
    for seq in [2, 1, 1, 3, 2, 3, 2, 5] {
        told.push(ask(seq).await);
    }
    use InOrder::{Apply, Duplicate, Gap};
    assert_eq!(told, [Gap, Apply, Duplicate, Gap, Apply, Apply, Duplicate, Gap]);
    // The state was fetched from its owner as of number 6: there the gap ends.
    assert!(inbox.accept_newer(&tx, ("order", "42"), 6).await.unwrap());
    assert_eq!([ask(5).await, ask(6).await, ask(7).await], [Duplicate, Duplicate, Apply]);
    assert_eq!([Apply, Duplicate, Gap].map(|what| inbox.count_of(what)), [5, 4, 3]);
    // The owner's rows may have no events yet.
    assert!(inbox.accept_newer(&tx, ("order", "43"), 0).await.unwrap());
    let mut begins = Vec::new();
    for seq in [2, 1, 1, 2] {
        begins.push(inbox.accept_in_order(&tx, ("order", "43"), seq, ids[seq as usize]).await.unwrap());
    }
    assert_eq!(begins, [Gap, Apply, Duplicate, Apply]);
    // Another event with the last number is none that was applied.
    let error = inbox.accept_in_order(&tx, ("order", "42"), 7, ids[0]).await.unwrap_err();
    assert_eq!(error.sqlstate(), Some("23505"), "{error}");
    assert!(error.to_string().contains("two events with the number 7"), "{error}");
}

/// Two who are given the next event at the same instant: one applies it.
#[tokio::test(flavor = "multi_thread")]
async fn the_next_number_is_applied_once() {
    let db = Db::fresh(PgVersion::installed()).await;
    let ids = [event_id(), event_id()];
    for (n, id) in ids.into_iter().enumerate() {
        let mut deliveries = tokio::task::JoinSet::new();
        for _ in 0..8 {
            let mut client = db.client().await;
            deliveries.spawn(async move {
                let tx = client.transaction().await.unwrap();
                let told = Inbox::new("ledger").accept_in_order(&tx, ("order", "42"), n as i64 + 1, id).await.unwrap();
                tx.commit().await.unwrap();
                told
            });
        }
        let told = deliveries.join_all().await;
        assert_eq!(told.iter().filter(|told| **told == InOrder::Apply).count(), 1, "{told:?}");
        assert!(!told.contains(&InOrder::Gap), "{told:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn many_events_are_accepted_at_once_each_once() {
    let db = Db::fresh(PgVersion::V18).await;
    let ids: Vec<EventId> = (0..1_000).map(|_| event_id()).collect();
    let mut batches = tokio::task::JoinSet::new();
    for from in [0, 300, 600] {
        let (mut client, mut ids) = (db.client().await, ids[from..from + 400].to_vec());
        batches.spawn(async move {
            ids.reverse();
            let tx = client.transaction().await.unwrap();
            let fresh = Inbox::new("billing").accept_all(&tx, &ids).await.unwrap();
            tx.commit().await.unwrap();
            fresh
        });
    }
    let mut fresh = batches.join_all().await.concat();
    fresh.sort_unstable();
    assert_eq!(fresh, ids);
    let tx = &db.client().await;
    assert_eq!(one::<i64>(tx, "SELECT count(*) FROM postbox.inbox").await, 1_000);
}

/// Whatever characters the consumer's name has, and whatever the session makes of them.
#[tokio::test]
async fn a_prepared_statement_accepts_an_event_once() {
    let db = Db::fresh(PgVersion::V18).await;
    let (client, id) = (db.client().await, event_id());
    client.batch_execute("SET standard_conforming_strings = off").await.unwrap();
    for name in ["billing", "it's \\' $1 ünï"] {
        let (statement, prepare) = Inbox::new(name).prepare_statement();
        client.batch_execute(&format!("{prepare}; EXECUTE {statement} ('{id}')")).await.unwrap();
        let again = client.batch_execute(&format!("EXECUTE {statement} ('{id}')")).await.unwrap_err();
        assert_eq!(again.code().map(|code| code.code()), Some("23505"), "{again:?}");
        let known: i64 =
            client.query_one("SELECT count(*) FROM postbox.inbox WHERE consumer = $1", &[&name]).await.unwrap().get(0);
        assert_eq!(known, 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_begins_with_its_event_once() {
    let db = Db::fresh(PgVersion::V14).await;
    let client = db.client().await;
    client.batch_execute(ACCOUNT).await.unwrap();
    let options = sqlx::postgres::PgPoolOptions::new().max_connections(4);
    let (pool, inbox) = (options.connect(&db.url).await.unwrap(), Inbox::new("it's \\' $1 ünï"));
    let (ids, mut deliveries) = ([(); 20].map(|()| event_id()), tokio::task::JoinSet::new());
    for id in ids.into_iter().cycle().take(100) {
        let (pool, inbox) = (pool.clone(), inbox.clone());
        deliveries.spawn(async move {
            let Some(mut tx) = inbox.begin(&pool, id).await.unwrap() else { return };
            sqlx::query("UPDATE account SET balance = balance + 10").execute(&mut *tx).await.unwrap();
            tx.commit().await.unwrap();
        });
    }
    deliveries.join_all().await;
    assert_eq!(one::<i32>(&client, "SELECT balance FROM account").await, 200);
    assert_eq!([InOrder::Apply, InOrder::Duplicate].map(|what| inbox.count_of(what)), [20, 80]);
    // What is not committed did not happen; what fails leaves nothing behind on its connection.
    let id = event_id();
    drop(inbox.begin(&pool, id).await.unwrap().unwrap());
    let error = Inbox::new("billing").schema("nowhere").begin(&pool, id).await.unwrap_err();
    assert!(error.to_string().contains("run `postbox migrate inbox`"), "{error}");
    assert!(inbox.begin(&pool, id).await.unwrap().is_some());
    // One event in a thousand looks for those that need not be known any more.
    let told = "CREATE OR REPLACE FUNCTION postbox.inbox_expire(alone boolean DEFAULT true) RETURNS timestamptz LANGUAGE sql RETURN 'no time'::text::timestamptz";
    client.batch_execute(told).await.unwrap();
    let [thousandth, next] = [5_000, 5_001].map(EventId::from_u128);
    assert!(inbox.begin(&pool, thousandth).await.is_err() && inbox.begin(&pool, next).await.unwrap().is_some());
}

/// As a handler whose client has gone: another transaction must not commit what it had begun.
#[tokio::test(flavor = "multi_thread")]
async fn who_is_dropped_while_a_transaction_begins_has_accepted_nothing() {
    let db = Db::fresh(PgVersion::V18).await;
    let (pool, inbox) = (db.pool().await, Inbox::new("billing"));
    for step in 0..400 {
        let id = event_id();
        let _ = tokio::time::timeout(Duration::from_micros(10 * step), inbox.begin(&pool, id)).await;
        for _ in 0..3 {
            pool.begin().await.unwrap().commit().await.unwrap(); // whoever has its connection next
        }
        assert!(inbox.begin(&pool, id).await.unwrap().is_some(), "dropped after {step} steps");
    }
}

/// The application's own handlers are dropped while the driver begins, too.
#[tokio::test]
async fn a_transaction_that_the_driver_has_left_open_is_ended_first() {
    let db = Db::fresh(PgVersion::V18).await;
    let options = sqlx::postgres::PgPoolOptions::new().max_connections(1);
    let (pool, inbox, id) = (options.connect(&db.url).await.unwrap(), Inbox::new("billing"), event_id());
    inbox.begin(&pool, id).await.unwrap().unwrap().commit().await.unwrap();
    for statement in ["BEGIN", "CREATE TABLE written ()"] {
        sqlx::raw_sql(statement).execute(&pool).await.unwrap();
    }
    assert!(inbox.begin(&pool, id).await.unwrap().is_none());
    assert!(inbox.begin(&pool, event_id()).await.unwrap().is_some(), "the connection can be used");
    assert!(one::<bool>(&db.client().await, "SELECT to_regclass('written') IS NOT NULL").await);
}

/// Time goes by: rows are told to be older than they are.
#[tokio::test]
async fn the_inbox_lets_go_what_is_older_than_its_retention_and_nothing_else() {
    for version in PgVersion::tested() {
        let db = Db::fresh(version).await;
        let client = db.client().await;
        // In half of the bins all are old; in the others, as with random ids, some are.
        let fill = "INSERT INTO postbox.inbox SELECT set_byte(uuid_send(gen_random_uuid()), 2, bin * 32)::text::uuid, 'billing',
              now() - CASE WHEN bin < 4 OR n % 4 = 0 THEN interval '31 days' ELSE interval '29 days' END
            FROM generate_series(0, 7) bin, generate_series(1, 1000) n";
        let fill = fill.replace(
            "set_byte(uuid_send(gen_random_uuid()), 2, bin * 32)::text::uuid",
            "encode(set_byte(uuid_send(gen_random_uuid()), 2, bin * 32), 'hex')::uuid",
        );
        client.batch_execute(&fill).await.unwrap();
        let young: i64 = 4 * 750;
        let file = "SELECT pg_relation_size('postbox.inbox_0')";
        assert!(one::<i64>(&client, file).await > 0);
        // accept() does this now and then.
        for _ in 0..200 {
            client.batch_execute("SELECT postbox.inbox_expire()").await.unwrap();
        }
        assert_eq!(one::<i64>(&client, "SELECT count(*) FROM postbox.inbox").await, young);
        assert_eq!(one::<i64>(&client, file).await, 0, "it was emptied whole");
        let kept = "SELECT count(*) FROM postbox.inbox WHERE accepted_at < now() - interval '30 days'";
        assert_eq!(one::<i64>(&client, kept).await, 0);
    }
}

/// Two events that were born around the instant at which the partition changes, and come again when the other one is the current one.
#[tokio::test]
async fn no_duplicate_passes_at_the_edge_of_two_partitions() {
    let db = Db::fresh(PgVersion::installed()).await;
    let client = db.client().await;
    for time in ["019a1fff-ffff", "019a2000-0000"] {
        let accept = format!("SELECT postbox.accept('billing', '{time}-7000-8000-000000000000')");
        assert!(one::<bool>(&client, &accept).await);
        for age in ["1 second", "6 days", "29 days"] {
            let age = format!("UPDATE postbox.inbox SET accepted_at = now() - interval '{age}'");
            client.batch_execute(&age).await.unwrap();
            client.batch_execute("SELECT postbox.inbox_expire() FROM generate_series(1, 50)").await.unwrap();
            assert!(!one::<bool>(&client, &accept).await);
        }
    }
    let bins = "SELECT count(DISTINCT tableoid) FROM postbox.inbox";
    assert_eq!(one::<i64>(&client, bins).await, 2);
}

/// Writers call it: with millions of young rows, a look at all of them would be most of what accepting costs.
#[tokio::test]
async fn a_look_for_what_may_go_reads_little() {
    let db = Db::fresh(PgVersion::installed()).await;
    let mut client = db.client().await;
    let fill = "INSERT INTO postbox.inbox (event_id, consumer) SELECT gen_random_uuid(), 'billing' FROM generate_series(1, 80000)";
    client.batch_execute(fill).await.unwrap();
    let tx = client.transaction().await.unwrap();
    let read = "SELECT sum(seq_tup_read + coalesce(idx_tup_fetch, 0))::bigint FROM pg_stat_xact_user_tables WHERE relname LIKE 'inbox%'";
    tx.batch_execute("SELECT postbox.inbox_expire(n % 2 = 0) FROM generate_series(1, 100) n").await.unwrap();
    let rows: i64 = tx.query_one(read, &[]).await.unwrap().get(0);
    assert!((1..40_000).contains(&rows), "{rows} rows were read: of each bin it is two pages, and not 10,000 rows");
}

/// A bin that somebody writes to is left alone, and nobody waits.
#[tokio::test]
async fn an_old_event_that_comes_again_is_kept_from_then_on() {
    let db = Db::fresh(PgVersion::V18).await;
    let (mut client, inbox) = (db.client().await, Inbox::new("billing"));
    let old: EventId = "01000000-0000-7000-8000-000000000000".parse().unwrap(); // of the year 2004
    let look = db.client().await;
    let tx = client.transaction().await.unwrap();
    assert!(inbox.accept(&tx, old).await.unwrap());
    for _ in 0..100 {
        look.batch_execute("SELECT postbox.inbox_expire()").await.unwrap();
    }
    tx.commit().await.unwrap();
    for _ in 0..100 {
        look.batch_execute("SELECT postbox.inbox_expire()").await.unwrap();
    }
    let tx = client.transaction().await.unwrap();
    assert!(!inbox.accept(&tx, old).await.unwrap(), "its retention counts from when it was accepted");
}

#[tokio::test]
async fn who_builds_anew_forgets_and_has_its_effects_again() {
    let db = Db::fresh(PgVersion::installed()).await;
    let (mut client, id) = (db.client().await, event_id());
    let tx = client.transaction().await.unwrap();
    for consumer in ["search", "billing"] {
        assert!(Inbox::new(consumer).accept(&tx, id).await.unwrap());
    }
    assert!(Inbox::new("search").accept_newer(&tx, ("order", "42"), 7).await.unwrap());
    assert_eq!(one::<i64>(tx.client(), "SELECT postbox.inbox_forget('search')").await, 1);
    assert!(Inbox::new("search").accept(&tx, id).await.unwrap());
    assert!(Inbox::new("search").accept_newer(&tx, ("order", "42"), 1).await.unwrap());
    assert!(!Inbox::new("billing").accept(&tx, id).await.unwrap());
}

#[tokio::test]
async fn without_the_tables_the_command_is_named() {
    let db = Db::fresh(PgVersion::V18).await;
    let mut client = db.client().await;
    let tx = client.transaction().await.unwrap();
    let error = Inbox::new("billing").schema("nowhere").accept(&tx, event_id()).await.unwrap_err();
    assert!(error.to_string().contains("run `postbox migrate inbox`"), "{error}");
}

/// As any write of the same row does: begin again.
#[tokio::test]
async fn under_serializable_the_second_of_two_deliveries_begins_again() {
    let db = Db::fresh(PgVersion::installed()).await;
    let (first, second, id) = (db.client().await, db.client().await, event_id());
    for (accept, again) in [
        (format!("accept('billing', '{id}')"), "false"),
        (format!("accept_in_order('billing', 'order', '42', 1, '{id}')"), "duplicate"),
        ("accept_newer('billing', 'order', '43', 7)".into(), "false"),
    ] {
        let accept = format!("SELECT postbox.{accept}::text");
        for client in [&first, &second] {
            let begin = "BEGIN ISOLATION LEVEL SERIALIZABLE; SELECT FROM postbox.inbox_position";
            client.batch_execute(begin).await.unwrap();
        }
        one::<String>(&first, &accept).await;
        first.batch_execute("COMMIT").await.unwrap();
        let refused = second.query_one(&accept, &[]).await.unwrap_err();
        assert_eq!(refused.code().map(|code| code.code()), Some("40001"), "{accept}: {refused:?}");
        second.batch_execute("ROLLBACK; BEGIN ISOLATION LEVEL SERIALIZABLE").await.unwrap();
        assert_eq!(one::<String>(&second, &accept).await, again);
        second.batch_execute("COMMIT").await.unwrap();
    }
}

/// A consumer that asks by number must not pass one that has not come.
#[tokio::test]
async fn an_event_behind_a_gap_cannot_be_given_up() {
    let db = Db::fresh(PgVersion::V18).await;
    let client = db.client().await;
    let [first, fourth] = [event_id(), event_id()];
    let accept = format!("SELECT postbox.accept_in_order('ledger', 'order', '42', 1, '{first}')");
    assert_eq!(one::<String>(&client, &accept).await, "apply");
    for (consumer, in_order) in [("ledger", true), ("mail", false)] {
        let delivery = format!(
            r#"{{"aggregate_type": "order", "aggregate_id": "42", "aggregate_seq": 4, "in_order": {in_order}}}"#
        );
        let bury = format!("SELECT postbox.inbox_bury('{consumer}', '{fourth}', '{delivery}', '', 'a gap', 1)");
        client.batch_execute(&bury).await.unwrap();
    }
    let discard = |consumer| format!("SELECT postbox.inbox_discard('{consumer}', '{fourth}')");
    let error = client.batch_execute(&discard("ledger")).await.unwrap_err();
    assert_eq!(error.code().unwrap().code(), "PB005");
    assert!(one::<bool>(&client, &discard("mail")).await, "it does not ask by number");
    one::<bool>(&client, "SELECT postbox.accept_newer('ledger', 'order', '42', 3)").await;
    assert!(one::<bool>(&client, &discard("ledger")).await);
    let next = format!("SELECT postbox.accept_in_order('ledger', 'order', '42', 5, '{}')", event_id());
    assert_eq!(one::<String>(&client, &next).await, "apply");
}
