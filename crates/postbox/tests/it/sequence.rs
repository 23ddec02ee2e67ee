//! Concurrent writers of one aggregate get sequence numbers without gaps or duplicates.

use crate::db::Db;
use postbox::{Event, next_seq, publish};
use postbox_testkit::services::PgVersion;

fn event(seq: i64) -> Event {
    Event::new("order", "42", "order.moved").aggregate_seq(seq)
}

#[tokio::test(flavor = "multi_thread")]
async fn numbers_follow_commit_order_without_gaps_despite_rollbacks() {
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
                    // Every fourth transaction rolls back, which frees its number.
                    if (writer + n) % 4 != 0 {
                        tx.commit().await.unwrap();
                    }
                }
            });
        }
        writers.join_all().await;

        let rows = db.client().await.query("SELECT aggregate_seq FROM postbox.outbox ORDER BY id", &[]).await.unwrap();
        let seqs: Vec<i64> = rows.iter().map(|row| row.get(0)).collect();
        // Each of the 8 writers commits 15 of its 20 transactions.
        assert_eq!(seqs, (1..=120).collect::<Vec<_>>());
    }
}

/// The writers use the guide's statement for optimistic locking, each with the version that it has read.
#[tokio::test(flavor = "multi_thread")]
async fn a_row_version_numbers_the_events_of_concurrent_writers() {
    let guide =
        postbox_testkit::page("docs/consume/inbox.md").split("```sql\n").find(|sql| sql.contains("WITH changed"));
    let change = guide.unwrap().split(';').next().unwrap().replace("version = 6", "version = $1");

    let db = Db::fresh(PgVersion::V18).await;
    let table =
        "CREATE TABLE orders (id integer, state text, version bigint); INSERT INTO orders VALUES (42, 'new', 0)";
    db.client().await.batch_execute(table).await.unwrap();

    let mut writers = tokio::task::JoinSet::new();
    for _ in 0..8 {
        let client = db.client().await;
        let change = change.clone();
        writers.spawn(async move {
            let mut done: usize = 0;
            let mut conflicts: usize = 0;
            while done < 10 {
                let version: i64 = client.query_one("SELECT version FROM orders", &[]).await.unwrap().get(0);
                // The statement returns one row if it has published, and none if another writer changed the version first.
                let rows = client.query(&change, &[&version]).await.unwrap().len();
                done += rows;
                conflicts += 1 - rows;
            }
            conflicts
        });
    }
    assert!(writers.join_all().await.iter().sum::<usize>() > 0, "the writers never conflicted");

    let rows =
        db.client().await.query("SELECT aggregate_seq FROM postbox.outbox ORDER BY aggregate_seq", &[]).await.unwrap();
    assert_eq!(rows.iter().map(|row| row.get(0)).collect::<Vec<i64>>(), (1..=80).collect::<Vec<_>>());
}

/// The sequence number is allocated before the row id, even if the INSERT itself calls `next_seq`.
#[tokio::test]
async fn an_insert_waits_for_its_number_before_it_gets_an_id() {
    let db = Db::fresh(PgVersion::V18).await;
    let mut first = db.client().await;
    let second = db.client().await;
    let insert = "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, aggregate_seq)
        VALUES ('order', '42', 'order.moved', postbox.next_seq('order', '42'))";

    let tx = first.transaction().await.unwrap();
    next_seq(&tx, "order", "42").await.unwrap();
    let waiting = tokio::spawn(async move { second.batch_execute(insert).await });
    let observer = db.client().await;
    crate::db::wait_for(&observer, "SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted)").await;

    // If the blocked INSERT already had its id, this event would get a higher one, and the order would be [2, 1].
    publish(&tx, &event(1)).await.unwrap();
    tx.commit().await.unwrap();
    waiting.await.unwrap().unwrap();

    let rows = observer.query("SELECT aggregate_seq FROM postbox.outbox ORDER BY id", &[]).await.unwrap();
    assert_eq!(rows.iter().map(|row| row.get(0)).collect::<Vec<i64>>(), [1, 2]);
}

/// Each writer reads max + 1 before the other commits.
#[tokio::test]
async fn the_second_writer_of_a_number_fails() {
    for version in PgVersion::tested() {
        let db = Db::fresh(version).await;
        let mut first = db.client().await;
        let mut second = db.client().await;
        let one = first.transaction().await.unwrap();
        let two = second.transaction().await.unwrap();

        let newest = "SELECT coalesce(max(aggregate_seq), 0) + 1 FROM postbox.outbox";
        let a: i64 = one.query_one(newest, &[]).await.unwrap().get(0);
        let b: i64 = two.query_one(newest, &[]).await.unwrap().get(0);
        assert_eq!((a, b), (1, 1));

        publish(&one, &event(a)).await.unwrap();
        let (waiting, ()) =
            tokio::join!(async { publish(&two, &event(b)).await }, async { one.commit().await.unwrap() });
        let error = waiting.unwrap_err();
        assert_eq!(error.sqlstate(), Some("23505"), "{error}");
        assert!(error.to_string().contains("order/42 has had an event with aggregate_seq 1"), "{error}");
        drop(two);

        // A writer that fails leaves its number to the other.
        let one = first.transaction().await.unwrap();
        let two = second.transaction().await.unwrap();
        publish(&one, &event(2)).await.unwrap();
        let (waiting, ()) =
            tokio::join!(async { publish(&two, &event(2)).await }, async { one.rollback().await.unwrap() });
        waiting.unwrap();
        two.commit().await.unwrap();
        assert_eq!(db.event_types().await.len(), 2);
    }
}

#[tokio::test]
async fn deadlocks_and_serialization_failures_reach_the_caller() {
    let db = Db::fresh(PgVersion::V18).await;
    let mut first = db.client().await;
    let mut second = db.client().await;

    let one = first.transaction().await.unwrap();
    let two = second.transaction().await.unwrap();
    next_seq(&one, "order", "1").await.unwrap();
    next_seq(&two, "order", "2").await.unwrap();

    let (a, b) = tokio::join!(next_seq(&one, "order", "2"), async {
        let locked = next_seq(&two, "order", "1").await;
        // Roll back at once, so that `one` cannot be left waiting for a lock of `two`.
        drop(two);
        locked
    });
    // PostgreSQL may abort either transaction.
    let deadlock = [a, b].into_iter().find_map(Result::err).unwrap();
    assert!(deadlock.sqlstate() == Some("40P01") && deadlock.is_conflict(), "{deadlock}");
    drop(one);

    let level = tokio_postgres::IsolationLevel::Serializable;
    let one = first.build_transaction().isolation_level(level).start().await.unwrap();
    one.batch_execute("SELECT count(*) FROM postbox.sequence").await.unwrap(); // takes the snapshot
    let two = second.transaction().await.unwrap();
    next_seq(&two, "order", "3").await.unwrap();
    two.commit().await.unwrap();

    let error = next_seq(&one, "order", "3").await.unwrap_err();
    assert!(error.sqlstate() == Some("40001") && error.is_conflict(), "{error}");
}
