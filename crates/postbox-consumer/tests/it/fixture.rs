//! Test fixture: a topic, a database with an inbox, and a handler that keeps running totals.

use postbox::EventId;
use postbox_consumer::{Consumer, Delivery, Error, Handler, Reject, Tx};
use postbox_testkit::services::{Kafka, PgVersion, Postgres};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{FutureProducer, FutureRecord};
use sqlx::PgPool;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// An event to send. `n` determines its id and is its payload, `key` is its aggregate, and `seq` its `aggregate_seq`.
pub(crate) struct Sent {
    pub(crate) n: i64,
    pub(crate) key: i64,
    pub(crate) seq: i64,
    id: EventId,
}

pub(crate) fn event(n: i64, key: i64, seq: i64) -> Sent {
    let mut id = [7; 16];
    id[8..].copy_from_slice(&n.to_be_bytes());
    Sent { n, key, seq, id: EventId::from_bytes(id) }
}

impl Sent {
    pub(crate) fn id(&self) -> String {
        self.id.to_string()
    }
}

pub(crate) struct Fixture {
    pub(crate) pool: PgPool,
    pub(crate) url: String,
    topic: String,
    group: String,
    producer: FutureProducer,
}

const TABLES: &str = "CREATE TABLE applied (id bigint GENERATED ALWAYS AS IDENTITY, key text, seq bigint, n bigint);
    CREATE TABLE total (key text PRIMARY KEY, events bigint NOT NULL)";

fn header<'a>(key: &'a str, value: &'a str) -> Header<'a, &'a str> {
    Header { key, value: Some(value) }
}

impl Fixture {
    pub(crate) async fn new() -> Fixture {
        Fixture::with_topic_settings(&[]).await
    }

    pub(crate) async fn with_topic_settings(settings: &[(&str, &str)]) -> Fixture {
        Fixture::on(Kafka::shared(), Kafka::shared().bootstrap(), settings).await
    }

    /// A fixture on another broker. `bootstrap` is a listener that needs no authentication.
    pub(crate) async fn on(kafka: &Kafka, bootstrap: String, settings: &[(&str, &str)]) -> Fixture {
        let name = postbox_testkit::unique_name("consumer");
        kafka.create_topic(&name, 6, settings).unwrap();

        let url = Postgres::shared(PgVersion::V18).create_database();
        let pool = PgPool::connect(&url).await.unwrap();
        sqlx::raw_sql("CREATE SCHEMA postbox").execute(&pool).await.unwrap();
        // The schema's second part is the inbox, and its steps are its migrations.
        for step in postbox::schema::POSTGRES[1].steps {
            sqlx::raw_sql(sqlx::AssertSqlSafe(step.sql("postbox"))).execute(&pool).await.unwrap();
        }
        sqlx::raw_sql(TABLES).execute(&pool).await.unwrap();

        let mut producer = postbox_auth::internal::kafka_client_config();
        producer.set("bootstrap.servers", bootstrap).set("linger.ms", "0");
        // Without idempotence, retries against a new topic could reorder the events.
        let producer = producer.set("enable.idempotence", "true").create().unwrap();

        Fixture { pool, url, topic: name.clone(), group: name, producer }
    }

    pub(crate) fn consumer(&self) -> Consumer {
        let consumer = Consumer::new(&Kafka::shared().bootstrap(), &self.group, &[&self.topic]);
        // A short backoff and few attempts let a failing event use up its retries quickly.
        consumer.pause(Duration::from_millis(10)).attempts_max(3)
    }

    pub(crate) async fn send(&self, event: &Sent) {
        let id = event.id();
        let seq = event.seq.to_string();
        let headers = OwnedHeaders::new().insert(header("event_id", &id)).insert(header("aggregate_type", "order"));
        let headers = headers.insert(header("event_type", "order.moved")).insert(header("aggregate_seq", &seq));

        let key = event.key.to_string();
        let payload = event.n.to_string();
        let record = FutureRecord::to(&self.topic).key(&key).payload(&payload).headers(headers);
        self.producer.send_result(record).map_err(|(error, _)| error).unwrap(); // does not wait for the broker
    }

    pub(crate) fn topic(&self) -> &str {
        &self.topic
    }

    /// The consumer's name.
    pub(crate) fn group(&self) -> &str {
        &self.group
    }

    pub(crate) fn run(&self, consumer: Consumer, handler: impl Handler) -> Running {
        self.run_on(self.pool.clone(), consumer, handler)
    }

    pub(crate) fn run_on(&self, pool: PgPool, consumer: Consumer, handler: impl Handler) -> Running {
        let (stop, stopped) = oneshot::channel::<()>();
        let running = tokio::spawn(async move {
            let stopped = async { _ = stopped.await };
            consumer.run(pool, handler, stopped).await.unwrap();
        });
        Running { stop, running }
    }

    pub(crate) async fn applied(&self) -> i64 {
        sqlx::query_scalar("SELECT count(*) FROM applied").fetch_one(&self.pool).await.unwrap()
    }

    pub(crate) async fn until(&self, what: &str, condition: impl AsyncFn() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while !condition().await {
            assert!(Instant::now() < deadline, "not within a minute: {what}");
            postbox_testkit::poll_pause().await;
        }
    }

    pub(crate) async fn until_applied(&self, events: i64) {
        self.until(&format!("{events} events are applied"), async || self.applied().await >= events).await;
    }

    /// Asserts that each event was applied once, and in order within its key.
    pub(crate) async fn check_order(&self) {
        let wrong: Vec<(String, i64)> = sqlx::query_as(
            "SELECT key, seq
             FROM (SELECT key, seq, row_number() OVER (PARTITION BY key ORDER BY id) AS expected FROM applied) a
             WHERE seq <> expected",
        )
        .fetch_all(&self.pool)
        .await
        .unwrap();
        assert_eq!(wrong, []);

        let totals =
            "SELECT count(*) FROM total t WHERE events <> (SELECT count(*) FROM applied a WHERE a.key = t.key)";
        assert_eq!(sqlx::query_scalar::<_, i64>(totals).fetch_one(&self.pool).await.unwrap(), 0);
    }
}

pub(crate) struct Running {
    stop: oneshot::Sender<()>,
    running: JoinHandle<()>,
}

impl Running {
    pub(crate) async fn stop(self) {
        self.stop.send(()).unwrap();
        self.running.await.unwrap();
    }
}

/// Counts the events of each key in `total`, and records each event in `applied`. The lists select events by their `n`.
#[derive(Clone, Default)]
pub(crate) struct Totals {
    /// How long the handler sleeps after its writes, with the transaction still open.
    pub(crate) pause: Duration,
    /// Set before that sleep, so that a test can act while a handler is running.
    pub(crate) begun: Arc<AtomicBool>,
    /// Events that fail as long as `fixed` is false.
    pub(crate) failing: Vec<i64>,
    pub(crate) fixed: Arc<AtomicBool>,
    /// Events that the handler rejects.
    pub(crate) rejected: Vec<i64>,
    /// Events at whose first attempt the handler ignores a database error.
    pub(crate) ignoring_errors: Vec<i64>,
    /// Events that terminate their database session at every attempt.
    pub(crate) disconnecting: Vec<i64>,
    /// Events at whose first attempt the handler panics.
    pub(crate) panicking: Vec<i64>,
}

impl Handler for Totals {
    async fn apply(&self, tx: &mut Tx<'_>, event: &Delivery) -> Result<(), Error> {
        let n: i64 = event.json()?;
        let upsert = "INSERT INTO total VALUES ($1, 1) ON CONFLICT (key) DO UPDATE SET events = total.events + 1";
        sqlx::query(upsert).bind(&event.aggregate_id).execute(&mut **tx).await?;
        let insert = "INSERT INTO applied (key, seq, n) VALUES ($1, $2, $3)";
        sqlx::query(insert).bind(&event.aggregate_id).bind(event.aggregate_seq).bind(n).execute(&mut **tx).await?;

        self.begun.store(true, SeqCst);
        tokio::time::sleep(self.pause).await; // the schedule: a slow handler

        // The failures come after the writes, so a missing rollback would show in the tables.
        if self.failing.contains(&n) && !self.fixed.load(SeqCst) {
            return Err(format!("{n} fails").into());
        }
        if self.ignoring_errors.contains(&n) && event.attempts == 0 {
            let _ = sqlx::query("SELECT 1 / 0").execute(&mut **tx).await;
        }
        if self.disconnecting.contains(&n) {
            sqlx::query("SELECT pg_terminate_backend(pg_backend_pid())").execute(&mut **tx).await?;
        }
        assert!(!self.panicking.contains(&n) || event.attempts > 0, "{n} is too much");
        if self.rejected.contains(&n) {
            return Err(Reject(format!("{n} is nonsense")).into());
        }
        Ok(())
    }

    /// Under `Gap::Fetch`, the consumer calls this if earlier events are missing. It pretends to fetch the aggregate's
    /// state just before this event, and returns that state's `aggregate_seq`.
    async fn fetch(&self, tx: &mut Tx<'_>, event: &Delivery) -> Result<i64, Error> {
        let before = event.aggregate_seq.unwrap_or_default() - 1;
        let replace = "INSERT INTO total VALUES ($1, $2) ON CONFLICT (key) DO UPDATE SET events = $2";
        sqlx::query(replace).bind(&event.aggregate_id).bind(before).execute(&mut **tx).await?;
        Ok(before)
    }
}
