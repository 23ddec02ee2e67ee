//! What the conformance suite cannot ask of the worker: shared pools, its defaults, and the particulars of sqlx.
//!
//! A *consumer* is a named reader of events. The tests fill its queue directly, in which a *lane* is one aggregate's events.
//! The SQLSTATE PB012 reports an invalid argument.

use crate::db::{Db, on_mariadb};
use futures_util::StreamExt;
use postbox::worker::{Consumer, HandlerError, NO_TIMEOUT, QueuedEvent};
use postbox_testkit::services::PgVersion;
use sqlx::mysql::{MySqlConnectOptions, MySqlPoolOptions};
use sqlx::postgres::PgPoolOptions;
use sqlx::{AssertSqlSafe, MySqlTransaction, PgPool, PgTransaction, raw_sql};
use std::cell::{Cell, RefCell};
use std::error::Error;
use std::fmt;
use std::time::Duration;
use tokio::sync::Notify;

pub(crate) const COLUMNS: &str =
    "consumer, lane, id, event_id, state, is_raw, received_at, topic, aggregate_type, aggregate_id,
    event_type, schema_version, content_type, headers";
/// In the worker's transaction, this error is not the event's fault. It is retried shortly, and uses no attempt.
const CONFLICT: &str = "DO 'BEGIN RAISE serialization_failure; END'";

pub(crate) async fn pool_of(connections: u32) -> PgPool {
    let db = Db::fresh(PgVersion::installed()).await;
    PgPoolOptions::new().max_connections(connections).connect_lazy(&db.url).unwrap()
}

/// Creates a consumer with events of the type `placed`, each of its own aggregate. A failure makes one dead.
/// The consumer's leases outlast the test.
pub(crate) async fn fill(pool: &PgPool, consumer: &str, events: usize) -> Consumer<sqlx::Postgres> {
    let sql = format!(
        "SELECT postbox.subscribe('{consumer}');

         UPDATE postbox.queue_consumer
         SET attempts_max = 1, lease_ms = 3600000;

         INSERT INTO postbox.queue ({COLUMNS})
         SELECT '{consumer}', gen_random_uuid(), n, gen_random_uuid(), 'new', false, now(), 'order', 'order', n,
           'placed', 1, 'text/plain', '{{}}'
         FROM generate_series(1, {events}) n;

         INSERT INTO postbox.queue_lane (consumer, lane, head, due_at)
         SELECT consumer, lane, id, now()
         FROM postbox.queue
         WHERE consumer = '{consumer}'"
    );
    raw_sql(AssertSqlSafe(sql)).execute(pool).await.unwrap();
    Consumer::new(pool.clone(), consumer, &["placed"])
}

/// The consumer, the state and the attempts of each event that is not applied.
pub(crate) async fn left(pool: &PgPool) -> Vec<String> {
    let sql = "
        SELECT concat_ws(' ', consumer, state, attempts)
        FROM postbox.queue_event
        WHERE state <> 'applied'
        ORDER BY 1";
    sqlx::query_scalar(sql).fetch_all(pool).await.unwrap()
}

async fn unhandled(_: &mut PgTransaction<'_>, event: &QueuedEvent) -> Result<(), HandlerError> {
    Err(HandlerError::unhandled(event))
}

#[tokio::test]
async fn the_workers_of_one_pool_leave_a_connection_for_reads() {
    let pool = pool_of(4).await;
    let billing = fill(&pool, "billing", 20).await.concurrency(3);
    let shipping = fill(&pool, "shipping", 20).await.concurrency(3);

    let running = Cell::new(0);
    let read = async |_: &mut PgTransaction<'_>, _: &QueuedEvent| {
        running.set(running.get() + 1);
        // Together the workers ask for six transactions. A fourth would take the connection that the next query needs.
        assert!(running.get() < 4);

        raw_sql("SELECT 1").execute(&pool).await?;
        running.set(running.get() - 1);
        Ok(())
    };
    tokio::try_join!(billing.run_until_empty(&read), shipping.run_until_empty(&read)).unwrap();
    assert_eq!(left(&pool).await, [""; 0]);
}

#[tokio::test]
async fn a_pool_of_one_and_unread_rows_work() {
    let pool = pool_of(1).await;
    // The handler leaves 999 rows unread on the connection that the worker needs for its commit.
    let read_one = async |tx: &mut PgTransaction<'_>, _: &QueuedEvent| {
        sqlx::query("SELECT generate_series(1, 1000)").fetch(&mut **tx).next().await.transpose()?;
        Ok(())
    };

    fill(&pool, "billing", 3).await.concurrency(2).run_until_empty(read_one).await.unwrap();
    assert_eq!(left(&pool).await, [""; 0]);
}

#[tokio::test]
async fn a_conflict_keeps_a_handlers_delay_and_is_not_free_without_a_transaction() {
    let pool = pool_of(2).await;
    let calls = Cell::new(0);
    let wait = async |tx: &mut PgTransaction<'_>, _: &QueuedEvent| {
        // A second call would mean that the short delay for conflicts has replaced the handler's hour.
        assert_eq!(calls.replace(1), 0);
        let conflict = raw_sql(CONFLICT).execute(&mut **tx).await.unwrap_err();
        Err(HandlerError::later(Duration::from_secs(3_600), conflict))
    };
    fill(&pool, "billing", 1).await.run_until_empty(wait).await.unwrap();

    // This conflict happens outside the worker's transaction, so it uses the event's only attempt.
    let own = pool.clone();
    let write = async move |_: QueuedEvent| Ok(raw_sql(CONFLICT).execute(&own).await.map(drop)?);
    fill(&pool, "mail", 1).await.without_transaction("placed", write).run_until_empty(unhandled).await.unwrap();

    assert_eq!(left(&pool).await, ["billing retry 0", "mail dead 1"]);
}

#[tokio::test]
async fn a_handler_without_a_transaction_is_declared_and_needs_no_batch() {
    let pool = pool_of(1).await;
    let (sender, mails) = std::sync::mpsc::channel();
    let send = async move |event: QueuedEvent| Ok(sender.send(event)?);
    drop(fill(&pool, "mail", 3).await);
    let worker = Consumer::new(pool.clone(), "mail", &["paid"]).without_transaction("placed", send);

    // A handler without a transaction needs a batch of 1.
    let worker = worker.batch(2);
    assert_eq!(worker.run_until_empty(unhandled).await.unwrap_err().sqlstate(), Some("PB012"));

    let worker = worker.batch(1);
    worker.run_until_empty(unhandled).await.unwrap();
    assert_eq!(mails.try_iter().count(), 3);
    assert_eq!(left(&pool).await, [""; 0]);

    let declared = sqlx::query_scalar("SELECT options::jsonb ->> 'event_types' FROM postbox.queue_declaration");
    let declared: String = declared.fetch_one(&pool).await.unwrap();
    assert_eq!(declared, r#"["paid", "placed"]"#);
}

#[tokio::test]
async fn without_timeouts_a_shutdown_waits_for_a_slow_handler() {
    let pool = pool_of(2).await;
    let started = Notify::new();
    let stopping = Notify::new();
    let stop = async {
        started.notified().await;
        stopping.notify_one();
    };

    let slow = async |_: &mut PgTransaction<'_>, _: &QueuedEvent| {
        started.notify_one();
        stopping.notified().await;

        tokio::time::pause();
        tokio::time::sleep(Duration::from_secs(120)).await; // the schedule, in virtual time
        tokio::time::resume();
        Ok(())
    };
    let billing = fill(&pool, "billing", 1).await.timeout(NO_TIMEOUT).shutdown_timeout(NO_TIMEOUT);
    billing.listen(false).run_until(stop, slow).await.unwrap();
    assert_eq!(left(&pool).await, [""; 0]);
}

#[tokio::test]
async fn a_failure_that_cannot_be_recorded_does_not_hold_up_the_shutdown() {
    let pool = pool_of(2).await;
    let failed = Notify::new();
    let fail = async |_: &mut PgTransaction<'_>, _: &QueuedEvent| {
        // The worker can no longer record the failure that follows.
        raw_sql("DROP PROCEDURE postbox.fail_lease").execute(&pool).await?;
        failed.notify_one();
        Err("it failed".into())
    };
    let stop = async {
        failed.notified().await;
        // The worker's waits and the timeout below now pass in virtual time.
        tokio::time::pause();
    };

    let worker = fill(&pool, "billing", 1).await.shutdown_timeout(NO_TIMEOUT).listen(false);
    let ended = tokio::time::timeout(Duration::from_secs(600), worker.run_until(stop, fail)).await;
    assert!(matches!(ended, Ok(Ok(()))), "{ended:?}");
}

#[tokio::test]
async fn an_emoji_passes_a_mysql_connection_with_a_narrow_character_set() {
    let (database, url) = on_mariadb();
    let options = url.parse::<MySqlConnectOptions>().unwrap().charset("utf8mb3");
    let pool = MySqlPoolOptions::new().max_connections(1).connect_lazy_with(options);

    // The aggregate id is 🦀, written in hex because `utf8mb3` cannot carry its four bytes.
    let fill = format!(
        "CALL subscribe('billing');

         INSERT INTO queue ({COLUMNS})
         VALUES ('billing', repeat('1', 16), 1, repeat('1', 16), 'new', false, now(), 'order', 'order',
           _utf8mb4 X'F09FA680', 'placed', 1, 'text/plain', '{{}}');

         INSERT INTO queue_lane (consumer, lane, head, due_at)
         VALUES ('billing', repeat('1', 16), 1, '2000-01-01')"
    );
    raw_sql(AssertSqlSafe(fill)).execute(&pool).await.unwrap();

    let seen = RefCell::new(Vec::new());
    let note = async |tx: &mut MySqlTransaction<'_>, event: &QueuedEvent| {
        let charset: String = sqlx::query_scalar("SELECT @@character_set_results").fetch_one(&mut **tx).await?;
        seen.borrow_mut().extend([event.aggregate_id.clone(), charset]);
        Ok(())
    };
    Consumer::new(pool, "billing", &["placed"]).schema(&database).run_until_empty(note).await.unwrap();
    // The worker switches to `utf8mb4` for its own read, and must switch back before the handler runs.
    assert_eq!(seen.take(), ["🦀", "utf8mb3"]);
}

/// An error whose own methods fail.
#[derive(Clone, Copy, Debug)]
enum Broken {
    DisplayPanics,
    DisplayFails,
    SourcePanics,
    /// It is its own source, and its message includes that of its source.
    Cycle,
}

impl fmt::Display for Broken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Broken::DisplayPanics => panic!("no message"),
            Broken::DisplayFails => Err(fmt::Error),
            Broken::SourcePanics => f.write_str("out of stock"),
            Broken::Cycle => write!(f, "out of stock: {}", self.source().unwrap()),
        }
    }
}

impl Error for Broken {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self {
            Broken::SourcePanics => panic!("no source"),
            Broken::Cycle => Some(self),
            _ => None,
        }
    }
}

#[tokio::test]
async fn an_error_whose_methods_fail_only_fails_its_event() {
    let pool = pool_of(2).await;
    let cases = [
        (Broken::DisplayPanics, "an error of type it::worker::Broken"),
        (Broken::DisplayFails, "an error of type it::worker::Broken"),
        (Broken::SourcePanics, "out of stock"),
        (Broken::Cycle, "out of stock: out of stock"),
    ];

    for (error, expected) in cases {
        let inside = fill(&pool, &format!("inside{error:?}"), 1).await;
        inside.run_until_empty(async |_, _| Err(error.into())).await.unwrap();

        let fail = async move |_: QueuedEvent| Err(HandlerError::permanent(error));
        let outside = fill(&pool, &format!("outside{error:?}"), 1).await.without_transaction("placed", fail);
        outside.run_until_empty(unhandled).await.unwrap();

        let sql = "
            SELECT error
            FROM postbox.queue_event
            WHERE consumer LIKE $1 AND state = 'dead' AND attempts = 1";
        let reasons: Vec<String> = sqlx::query_scalar(sql).bind(format!("%{error:?}")).fetch_all(&pool).await.unwrap();
        assert_eq!(reasons.len(), 2, "{error:?}");
        assert!(reasons.iter().all(|reason| reason.starts_with(expected)), "{reasons:?}");
    }
}
