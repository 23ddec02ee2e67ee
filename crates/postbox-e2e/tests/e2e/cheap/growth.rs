//! Counts the costs on PostgreSQL that must stay flat: with slow commits, beside an open snapshot, and with many consumers.

use crate::support::harness::{DEADLINE, until};
use crate::support::site::Site;
use postbox_testkit::services::{PgOptions, PgVersion, Postgres};
use sqlx::postgres::PgListener;
use sqlx::{Connection, Executor, PgConnection, raw_sql};

/// Resets the sequence `wake`, so that the writer takes its event for a lone one.
const PUBLISH_ALONE: &str = "SELECT setval('postbox.wake', 1); SELECT postbox.publish('order', '1', 'placed', '1')";

/// `apply` stores one event of a single aggregate and applies one, and returns the buffers that this has read.
const BUSY_LANE: &str = r#"
    SELECT postbox.declare_consumer('billing', '{"lease_ms": 3600000}');

    CREATE FUNCTION store() RETURNS integer
    RETURN postbox.queue_store(
      'billing', NULL, 1, ARRAY[gen_random_uuid()], ARRAY[md5('')::uuid], '{new}', NULL, '{order}', '{placed}', '{order}', '{1}',
      NULL, '{1}', '{application/json}', ARRAY[json '{}'], NULL, NULL);

    CREATE FUNCTION buffers() RETURNS bigint
    RETURN (SELECT sum(pg_stat_get_xact_blocks_fetched(oid)) FROM pg_class WHERE relnamespace = 'postbox'::regnamespace);

    CREATE FUNCTION apply() RETURNS bigint LANGUAGE plpgsql SET enable_seqscan = off SET enable_sort = off SET jit = off AS $$
    DECLARE
      before  bigint;
      lease   text;
      address tid;
    BEGIN
      -- This stands for a recent heartbeat, and keeps the machine's speed out of the count.
      UPDATE postbox.queue_worker
      SET seen_at = now(), due_from = (SELECT due_at FROM postbox.queue_lane);
      PERFORM setseed(0.5);

      before := buffers();
      PERFORM store();
      SELECT events::json -> 0 ->> 'lease' INTO lease
      FROM postbox.queue_serve('billing', md5('')::uuid, 'worker', 1, '{}', 1, 1, false, false);

      -- An old time keeps the lease out of the later calls' search for those that have just ended.
      UPDATE postbox.queue_lease s
      SET state = 'done', ended_at = now() - interval '1 minute'
      WHERE s.id = lease::uuid AND s.state = 'open'
      RETURNING s.ctid INTO address;

      PERFORM postbox.queue_close('billing', ARRAY[address]);
      RETURN buffers() - before;
    END $$;
"#;

fn site_with(settings: &[(&str, &str)]) -> Site {
    // Writers notify only without prepared transactions.
    let settings = settings.iter().chain(&[("max_prepared_transactions", "0"), ("autovacuum", "off")]);
    let extra = settings.map(|(name, value)| (name.to_string(), value.to_string())).collect();

    let server = Postgres::start_with(PgVersion::installed(), &PgOptions { extra, fsync: false }).unwrap();
    let site = Site::on_own_server(server).without_sink();
    site.folder.ok(&["setup"]);
    site
}

async fn connect(site: &Site, sql: &'static str) -> PgConnection {
    let mut connection = PgConnection::connect(&site.url).await.unwrap();
    raw_sql(sql).execute(&mut connection).await.unwrap();
    connection
}

#[tokio::test(flavor = "multi_thread")]
async fn writers_do_not_wait_for_the_commit_of_another_that_notifies() {
    const WRITERS: i64 = 8;

    // A commit with `synchronous_commit = on` waits for a standby that never comes.
    let site = site_with(&[("synchronous_standby_names", "absent"), ("synchronous_commit", "local")]);
    let mut writers = Vec::new();
    for _ in 0..WRITERS {
        writers.push(connect(&site, "SET synchronous_commit = on").await);
    }

    for sql in ["BEGIN", PUBLISH_ALONE] {
        for writer in &mut writers {
            raw_sql(sql).execute(writer).await.unwrap();
        }
    }
    let seconds = site.number(
        "SELECT count(DISTINCT xact_start::timestamptz(0)) FROM pg_stat_activity WHERE state = 'idle in transaction'",
    );

    for mut writer in writers {
        tokio::spawn(async move { writer.execute("COMMIT").await.map(drop) });
    }
    let waiting =
        |event: &str| site.number(&format!("SELECT count(*) FROM pg_stat_activity WHERE wait_event = '{event}'"));
    until("all commits wait", || waiting("SyncRep") + waiting("object") == WRITERS);

    // One transaction of each second may notify.
    assert_eq!(waiting("object"), seconds - 1);
}

#[tokio::test]
async fn a_long_transaction_does_not_silence_later_writers() {
    let site = site_with(&[]);
    let mut listener = PgListener::connect(&site.url).await.unwrap();
    listener.listen("postbox").await.unwrap();

    let mut long = connect(&site, "BEGIN").await;
    let has_aged = "SELECT count(*)
        FROM pg_stat_activity
        WHERE state = 'idle in transaction' AND xact_start < now() - interval '1 s'";
    site.wait_for_sql(has_aged, "1");
    raw_sql(PUBLISH_ALONE).execute(&mut long).await.unwrap();

    site.sql(PUBLISH_ALONE);
    assert_eq!(tokio::time::timeout(DEADLINE, listener.recv()).await.unwrap().unwrap().channel(), "postbox");
}

#[test]
fn a_writer_needs_no_privilege_on_advisory_locks() {
    let site = site_with(&[]);
    site.sql(
        "CREATE ROLE shop IN ROLE pg_read_all_data, pg_write_all_data;
         ALTER FUNCTION postbox.guard() OWNER TO shop;
         REVOKE EXECUTE ON FUNCTION pg_try_advisory_xact_lock(bigint) FROM PUBLIC",
    );

    site.sql(PUBLISH_ALONE);
    assert_eq!(site.number("SELECT count(*) FROM postbox.outbox"), 1);
}

/// `begin_lease` writes the outcome, and only a slow or unusual handler makes `finish_lease` write it again.
#[test]
fn a_lease_is_updated_once() {
    let site = site_with(&[]);
    site.sql(BUSY_LANE);

    for (handler, updates) in [("SELECT 1", 1), ("SET TRANSACTION READ ONLY", 1), ("RESET ALL", 2)] {
        site.sql("SELECT store()");
        let lease = site.value(
            "SELECT events::json -> 0 ->> 'lease'
             FROM postbox.queue_serve('billing', gen_random_uuid(), 'worker', 1, '{}', 1, 1, true, false)",
        );

        // A busy machine can make any handler slow.
        let counted = site.sql(&format!(
            "BEGIN;
             SELECT postbox.begin_lease('{lease}');
             SAVEPOINT handler;
             {handler};
             SELECT postbox.finish_lease('{lease}');
             SELECT pg_stat_get_xact_tuples_updated('postbox.queue_lease'::regclass) = {updates}
               OR clock_timestamp() >= now() + interval '100 ms';
             COMMIT"
        ));
        assert_eq!(counted.last().unwrap(), &["t"], "{handler}");
        assert_eq!(site.value("SELECT state FROM postbox.queue_lease"), "done");
    }
}

#[tokio::test]
async fn a_busy_aggregate_costs_no_more_beside_an_open_snapshot() {
    let site = site_with(&[]);
    site.sql(BUSY_LANE);
    site.sql("SELECT store(), postbox.queue_serve('billing', md5('')::uuid, 'worker', 1, '{}', 0, 1, false, false)");
    let _snapshot = connect(&site, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await;

    let mut worker = connect(&site, "SELECT 1").await;
    let mut buffers = Vec::new();
    for _ in 0..1_000 {
        buffers.push(sqlx::query_scalar::<_, i64>("SELECT apply()").fetch_one(&mut worker).await.unwrap());
    }

    // The indexes gain a level meanwhile, and the receiver's row spreads over more pages.
    let [first, last] = [&buffers[20..40], &buffers[980..]].map(|some| *some.iter().min().unwrap());
    assert!(last < 2 * first, "{first} buffers per event at first, and then {last}");
}

/// Declares the consumers `c1` and so on, each of which wants the type `placed` and one of its own name.
fn declare(site: &Site, consumers: usize) {
    site.sql(&format!(
        "SELECT postbox.declare_consumer('c' || n, json_build_object('event_types', ARRAY['placed', 'c' || n])::text)
         FROM generate_series(1, {consumers}) n"
    ));
    site.make_types_old(&["placed", "c1"]);
}

/// Delivers events one by one, each to this many consumers.
fn deliver(site: &Site, event_type: &str, events: i64, consumers: i64) {
    for _ in 0..events {
        let queued = site.number("SELECT count(*) FROM postbox.queue");
        site.sql(&format!("SELECT postbox.publish('order', '1', '{event_type}', '1')"));
        site.wait_for_sql("SELECT count(*) FROM postbox.queue", &(queued + consumers).to_string());
    }
}

#[test]
fn one_transaction_stores_an_event_for_all_consumers() {
    let site = site_with(&[]);
    declare(&site, 5);

    let _relay = site.folder.leading_relay();
    deliver(&site, "placed", 4, 5);

    assert_eq!(site.number("SELECT count(DISTINCT xmin::text) FROM postbox.queue"), 4);
}

#[test]
fn consumers_that_ignore_an_event_add_no_statement_and_no_row() {
    let costs = [6, 60].map(|consumers| {
        let site = site_with(&[("log_statement", "all")]);
        declare(&site, consumers);
        let _relay = site.folder.leading_relay();

        let cost = || {
            let log = std::fs::read_to_string(site.postgres().folder().join("log")).unwrap();
            let rows = "SELECT (SELECT count(*) FROM postbox.inbox) + (SELECT count(*) FROM postbox.queue_ignored)";
            [log.matches(".queue_store(").count() as i64, site.number(rows)]
        };

        // The first event of a type is recorded for each consumer.
        deliver(&site, "c1", 1, 1);
        let before = cost();
        deliver(&site, "c1", 10, 1);

        let after = cost();
        [after[0] - before[0], after[1] - before[1]]
    });

    assert_eq!(costs, [[10, 20]; 2]);
}

#[test]
fn status_reads_the_queue_a_fixed_number_of_times() {
    const EVENTS: i64 = 2_000;

    let reads = [2, 20].map(|consumers| {
        let site = site_with(&[]);
        declare(&site, consumers);
        site.sql(&format!(
            "SELECT postbox.publish('order', n, 'placed', json '1') FROM generate_series(1, {EVENTS} / {consumers}) n"
        ));
        site.folder.ok(&["relay", "--once"]);
        site.sql("ANALYZE");

        // A connection flushes its statistics when it ends.
        let scans = || {
            site.wait_for_sql("SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE 'postbox%'", "0");
            site.number("SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relname = 'queue'")
        };
        let before = scans();
        site.folder.run(&["status"]);
        scans() - before
    });

    assert!(reads.iter().all(|rows| (EVENTS..=3 * EVENTS).contains(rows)), "{reads:?}");
}
