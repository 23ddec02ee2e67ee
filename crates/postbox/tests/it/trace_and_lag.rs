//! The `trace` function and the `lag` view report what a relay recorded, and work while no relay runs.
//!
//! A *cursor* is a relay's saved position. It has passed the events that are visible in the snapshot `since`, and those up to
//! `last_id` that are visible in `until`. The table `held` tracks events that it passed before they were published. Each
//! *shard*, a subset of the aggregates, has a row in `lease`.

use crate::db::Db;
use postbox_testkit::services::PgVersion;
use tokio_postgres::Client;

async fn publish(client: &Client, event_type: &str) -> String {
    let sql = format!("SELECT postbox.publish('order', '42', '{event_type}')::text");
    client.query_one(&sql, &[]).await.unwrap().get(0)
}

/// A row of `postbox.trace`. These tests have only one stream, so an event has one row.
#[derive(Debug, PartialEq)]
struct Trace {
    state: String,
    relay: Option<String>,
    attempts: i32,
    has_published_at: bool,
}

async fn trace(client: &Client, event_id: &str) -> Trace {
    let sql = "SELECT state, relay, attempts, published_at IS NOT NULL FROM postbox.trace($1::text::uuid)";
    let row = client.query_one(sql, &[&event_id]).await.unwrap();
    Trace { state: row.get(0), relay: row.get(1), attempts: row.get(2), has_published_at: row.get(3) }
}

async fn last_error(client: &Client, event_id: &str) -> Option<String> {
    client.query_one("SELECT error FROM postbox.trace($1::text::uuid)", &[&event_id]).await.unwrap().get(0)
}

fn published(relay: &str) -> Trace {
    Trace { state: "published".into(), relay: Some(relay.into()), attempts: 1, has_published_at: true }
}

fn pending() -> Trace {
    Trace { state: "pending".into(), relay: None, attempts: 0, has_published_at: false }
}

/// Saves a cursor, as the named relay would after publishing.
/// `columns` and `values` give its position. The other numbers are the same placeholders in every cursor.
async fn settle(client: &Client, relay: &str, columns: &str, values: &str) {
    let sql = format!(
        "INSERT INTO postbox.cursor (stream, shard, epoch, events, relay, system_id, database, generation, {columns})
         VALUES ('main', 0, 1, 1, '{relay}', 0, 0, 0, {values})"
    );
    client.batch_execute(&sql).await.unwrap();
}

/// A row of `postbox.lag`.
#[derive(Debug, PartialEq)]
struct Lag {
    pending: i64,
    is_estimate: bool,
    has_oldest: bool,
}

impl Lag {
    fn exact(pending: i64) -> Lag {
        Lag { pending, is_estimate: false, has_oldest: pending > 0 }
    }
}

async fn lag(client: &Client) -> Lag {
    let sql = "SELECT pending, pending_is_estimate, oldest_unpublished IS NOT NULL FROM postbox.lag";
    let row = client.query_one(sql, &[]).await.unwrap();
    Lag { pending: row.get(0), is_estimate: row.get(1), has_oldest: row.get(2) }
}

async fn snapshot(client: &Client) -> String {
    client.query_one("SELECT pg_current_snapshot()::text", &[]).await.unwrap().get(0)
}

#[tokio::test]
async fn trace_and_lag_follow_the_cursor_exactly() {
    for version in PgVersion::tested() {
        let db = Db::fresh(version).await;
        let client = db.client().await;
        let open = db.client().await;

        let early = publish(&client, "early").await;
        assert_eq!(trace(&client, &early).await, pending(), "no relay has ever run");

        client.batch_execute("INSERT INTO postbox.lease (stream, shard) VALUES ('main', 0)").await.unwrap();
        assert_eq!(trace(&client, &early).await, pending());
        assert_eq!(lag(&client).await, Lag::exact(1));

        // The late event is written before the cursor's snapshot, and commits after it.
        open.batch_execute("BEGIN").await.unwrap();
        let late = publish(&open, "late").await;
        let beside = publish(&client, "beside").await;
        let since = snapshot(&client).await;
        settle(&client, "one", "since", &format!("'{since}'")).await;
        assert_eq!(lag(&client).await, Lag::exact(0));

        open.batch_execute("COMMIT").await.unwrap();
        assert_eq!(lag(&client).await, Lag::exact(1));
        assert_eq!(trace(&client, &late).await, pending());
        for event in [&early, &beside] {
            assert_eq!(trace(&client, event).await, published("one"));
        }

        // Of the events that committed between two snapshots, the relay has read only the late one.
        let next = publish(&client, "next").await;
        let until = snapshot(&client).await;
        let after = publish(&client, "after").await;
        let paged = "(SELECT id FROM postbox.outbox WHERE event_type = 'late')";
        settle(&client, "two", "since, until, last_id", &format!("'{since}', '{until}', {paged}")).await;
        assert_eq!(trace(&client, &late).await, published("two"));
        assert_eq!(trace(&client, &next).await, pending());
        assert_eq!(trace(&client, &after).await, pending());
        assert_eq!(trace(&client, &beside).await, published("one"), "the first cursor past the event names the relay");
        assert_eq!(lag(&client).await, Lag::exact(2));

        settle(&client, "three", "since", &format!("'{until}'")).await;
        assert_eq!(trace(&client, &next).await, published("three"));
        assert_eq!(trace(&client, &after).await, pending());
        assert_eq!(lag(&client).await, Lag::exact(1));
    }
}

#[tokio::test]
async fn trace_and_lag_report_held_events() {
    for version in PgVersion::tested() {
        let db = Db::fresh(version).await;
        let client = db.client().await;
        let event = publish(&client, "x").await;
        let expired_lease = "
            INSERT INTO postbox.lease (stream, shard, owner, until)
            VALUES ('main', 0, 'gone', now() - interval '1 s')";
        client.batch_execute(expired_lease).await.unwrap();
        settle(&client, "one", "since", "pg_current_snapshot()").await;

        let hold = "
            INSERT INTO postbox.held (stream, id, shard, key, aggregate_type, aggregate_id, event_id, event_type,
              event_created_at, state, attempts, error, relay)
            SELECT 'main', id, 0, -1, aggregate_type, aggregate_id, event_id, event_type,
              created_at, 'retry', 2, 'refused', 'one'
            FROM postbox.outbox";
        client.batch_execute(hold).await.unwrap();
        let held = |state: &str, attempts| Trace {
            state: state.into(),
            relay: Some("one".into()),
            attempts,
            has_published_at: false,
        };
        assert_eq!(trace(&client, &event).await, held("retry", 2));

        for state in ["waiting", "delayed", "replay", "dead"] {
            client.execute("UPDATE postbox.held SET state = $1", &[&state]).await.unwrap();
            assert_eq!(trace(&client, &event).await, held(state, 2));
        }
        assert_eq!(last_error(&client, &event).await.as_deref(), Some("refused"));

        let sql = "
            SELECT owner IS NULL, dead, retry, oldest_dead > interval '0', oldest_held IS NULL,
              last_settled > interval '0', pending
            FROM postbox.lag";
        let row = client.query_one(sql, &[]).await.unwrap();
        assert!(row.get::<_, bool>(0), "an expired lease has no owner");
        assert_eq!(row.get::<_, i64>("dead"), 1);
        assert_eq!(row.get::<_, i64>("retry"), 0);
        assert_eq!(row.get::<_, i64>("pending"), 0);
        assert!(row.get::<_, bool>(3), "oldest_dead is positive");
        assert!(row.get::<_, bool>(4), "oldest_held ignores dead events");
        assert!(row.get::<_, bool>(5), "last_settled is positive");

        // `done` marks a held event as published. The successful attempt counts in addition to the two failed ones.
        client.batch_execute("UPDATE postbox.held SET state = 'done'").await.unwrap();
        assert_eq!(trace(&client, &event).await, Trace { attempts: 3, ..published("one") });
        assert_eq!(last_error(&client, &event).await, None, "an earlier attempt's error is not shown");

        let error = client.batch_execute("UPDATE postbox.held SET state = 'lost'").await.expect_err("no such state");
        // 23514 is a check violation.
        assert_eq!(error.code().map(|c| c.code()), Some("23514"));
    }
}

/// 'infinity' is a valid `available_at`, but the view cannot compute an age from it.
#[tokio::test]
async fn an_event_that_is_never_available_is_pending_and_has_no_age() {
    for version in PgVersion::tested() {
        let db = Db::fresh(version).await;
        let client = db.client().await;
        let never = "
            INSERT INTO postbox.lease (stream, shard) VALUES ('main', 0);
            SELECT postbox.publish('a', '1', 'x', available_at => 'infinity')";
        client.batch_execute(never).await.unwrap();

        let sql = "SELECT pending, oldest_unpublished = interval '0' FROM postbox.lag";
        let row = client.query_one(sql, &[]).await.unwrap();
        assert_eq!((row.get::<_, i64>(0), row.get::<_, bool>(1)), (1, true));
    }
}

/// The view counts up to 10,000 pending events, and estimates beyond that. The shards divide that limit among them.
#[tokio::test]
async fn lag_stops_counting_and_estimates() {
    for version in PgVersion::tested() {
        let db = Db::fresh(version).await;
        let client = db.client().await;

        let fill = "INSERT INTO postbox.lease (stream, shard) VALUES ('main', 0);
            INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type)
            SELECT 'a', g::text, 'x'
            FROM generate_series(1, 10000) g";
        client.batch_execute(fill).await.unwrap();
        assert_eq!(lag(&client).await, Lag::exact(10_000));

        let fill = "
            INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type)
            SELECT 'a', g::text, 'x'
            FROM generate_series(1, 5000) g";
        client.batch_execute(fill).await.unwrap();
        assert_eq!(lag(&client).await, Lag { pending: 15_000, is_estimate: true, has_oldest: true });

        // Each of two shards reports its own share of the events.
        let add_shard = "
            UPDATE postbox.lease SET shards = 2;
            INSERT INTO postbox.lease (stream, shard, shards) VALUES ('main', 1, 2)";
        client.batch_execute(add_shard).await.unwrap();
        let sql = "SELECT count(*), sum(pending)::bigint, bool_or(pending_is_estimate) FROM postbox.lag";
        let row = client.query_one(sql, &[]).await.unwrap();
        assert_eq!((row.get::<_, i64>(0), row.get::<_, i64>(1), row.get::<_, bool>(2)), (2, 15_000, true));
    }
}

#[tokio::test]
async fn uuid7_is_unique_and_starts_with_the_time() {
    for version in PgVersion::tested() {
        let db = Db::fresh(version).await;
        let sql = "
            SELECT bool_and(substr(u, 15, 1) = '7' AND substr(u, 20, 1) IN ('8', '9', 'a', 'b')),
              count(DISTINCT u),
              bool_and(('x' || translate(left(u, 13), '-', ''))::bit(48)::bigint
                BETWEEN floor(extract(epoch FROM now()) * 1000) AND ceil(extract(epoch FROM clock_timestamp()) * 1000))
            FROM (SELECT postbox.uuid7()::text AS u FROM generate_series(1, 10000)) t";

        let row = db.client().await.query_one(sql, &[]).await.unwrap();
        assert!(row.get::<_, bool>(0), "the version and the variant are set");
        assert!(row.get::<_, bool>(2), "the first 48 bits are the current time");
        assert_eq!(row.get::<_, i64>(1), 10_000);
    }
}
