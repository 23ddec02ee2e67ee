//! A program written against what the third release (commit 53b560c) added. This file uses the libraries, and its module
//! `relay` the binary. Never edit either file. If the program stops compiling or passing, a change has broken users'
//! programs.

#![allow(clippy::unwrap_used, deprecated)]

#[path = "released_0_3/relay.rs"]
mod relay;

use postbox::worker::{HandlerError, QueueDatabase, QueuedEvent, Worker};
use postbox::{DatabaseError, Event, EventId, TypedEvent};
use postbox_engine::{Sink, SourceError, SourceErrorKind};
use postbox_sinks::connector::SinkOptions;
use postbox_sinks::registry::SinkType;
use postbox_sinks::{BuildError, amqp, pubsub};
use postbox_sources::table::{TableOptions, WalOptions};
use postbox_testkit::services::{MariaDb, PgVersion, Postgres};
use relay::Folder;
use serde::{Deserialize, Serialize};
use sqlx::{Pool, Transaction};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// Long enough for a busy machine.
const DEADLINE: Duration = Duration::from_secs(180);
const MOMENT: Duration = Duration::from_millis(10);
const EVENT_ID: &str = "019a2b3c-4d5e-7f60-8a9b-0c1d2e3f4a5b";

const CREATE_EFFECTS: &str = "CREATE TABLE effects (id serial PRIMARY KEY, note text)";
const SELECT_EFFECTS: &str = "SELECT note FROM effects ORDER BY id";
const EFFECTS: [&str; 3] = ["billed 10, attempts 1", "reminded by mail, attempts 0", "skipped order.archived"];

#[derive(Deserialize, Serialize)]
struct OrderPlaced {
    id: i64,
    total: i64,
}

impl TypedEvent for OrderPlaced {
    const TYPE: &str = "order.placed";
    const AGGREGATE: &str = "order";

    fn aggregate_id(&self) -> String {
        self.id.to_string()
    }
}

fn postgres_database() -> String {
    Postgres::shared(PgVersion::installed()).create_database()
}

/// Delivers three events of order 1 to the consumer `billing`.
fn fill_queue(url: &str, schema: &str) {
    let folder = Folder::new(&format!(
        "source.url = 'sqlite:shop.db'
         sources.billing = {{ url = '{url}', schema = '{schema}' }}
         relay.lease = '10m'
         stream.main.sink = 'queue'
         receive.billing = {{ from = 'queue', source = 'billing', lease = '10m', retry.base = '10ms' }}"
    ));

    folder.ok("migrate");
    folder
        .ok(&format!(r#"publish order 1 order.placed {{"id":1,"total":10}} --event-id {EVENT_ID} --header tenant=7"#));
    folder.ok(r#"publish order 1 order.reminded "mail""#);
    folder.ok("publish order 1 order.archived {}");
    folder.ok("relay --once");
}

fn assert_is_first_event(event: &QueuedEvent) {
    let headers: &BTreeMap<String, String> = &event.headers;

    assert_eq!(event.event_id, EVENT_ID.parse::<EventId>().unwrap());
    assert_eq!([&event.topic, &event.aggregate_type, &event.aggregate_id], ["order", "order", "1"]);
    assert_eq!(event.aggregate_seq, None::<i64>);
    assert_eq!(event.schema_version, 1_i32);
    assert_eq!(event.content_type, "application/json");
    assert_eq!(event.payload, Some(br#"{"id":1,"total":10}"#.to_vec()));
    assert_eq!(headers["tenant"], "7");
}

/// Applies the three events. The first fails once, and the second is deferred once. `record` inserts an effect.
async fn work<DB: QueueDatabase>(
    pool: Pool<DB>,
    schema: &str,
    record: impl AsyncFn(&mut Transaction<'_, DB>, String) -> sqlx::Result<DB::QueryResult>,
) -> Result<(), DatabaseError> {
    let was_deferred = AtomicBool::new(false);
    let archived = Notify::new();

    let handler = async |tx: &mut Transaction<'_, DB>, event: &QueuedEvent| {
        let attempts: u32 = event.attempts;

        if let Some(order) = event.typed::<OrderPlaced>()? {
            assert_is_first_event(event);
            record(tx, format!("billed {}, attempts {attempts}", order.total)).await?;
            if attempts == 0 {
                return Err(std::io::Error::other("the first attempt fails on purpose").into());
            }
        } else if event.event_type == "order.reminded" {
            record(tx, format!("reminded by {}, attempts {attempts}", event.json::<String>()?)).await?;
            if !was_deferred.swap(true, Ordering::SeqCst) {
                return Err(HandlerError::later(MOMENT, "the mail server is down"));
            }
        } else {
            record(tx, format!("skipped {}", event.event_type)).await?;
            archived.notify_one();
        }
        Ok(())
    };

    let worker = Worker::new(pool, "billing").schema(schema).concurrency(2).batch(1).poll_interval(MOMENT).listen(true);
    tokio::time::timeout(DEADLINE, Box::pin(worker.run(archived.notified(), handler))).await.unwrap()
}

#[tokio::test]
async fn a_worker_on_postgres() {
    let url = postgres_database();
    let pool = sqlx::PgPool::connect(&url).await.unwrap();
    sqlx::query(CREATE_EFFECTS).execute(&pool).await.unwrap();

    let record = async |tx: &mut Transaction<'_, sqlx::Postgres>, note: String| {
        sqlx::query("INSERT INTO effects (note) VALUES ($1)").bind(note).execute(&mut **tx).await
    };
    work(pool.clone(), "postbox", record).await.expect_err("the queue is not installed");

    fill_queue(&url, "postbox");
    work(pool.clone(), "postbox", record).await.unwrap();

    let effects: Vec<String> = sqlx::query_scalar(SELECT_EFFECTS).fetch_all(&pool).await.unwrap();
    assert_eq!(effects, EFFECTS);
}

#[tokio::test]
async fn a_worker_on_mysql() {
    let database = MariaDb::shared().create_database();
    let url = MariaDb::shared().url(&database);
    let pool = sqlx::MySqlPool::connect(&url).await.unwrap();
    sqlx::query(CREATE_EFFECTS).execute(&pool).await.unwrap();

    let record = async |tx: &mut Transaction<'_, sqlx::MySql>, note: String| {
        sqlx::query("INSERT INTO effects (note) VALUES (?)").bind(note).execute(&mut **tx).await
    };
    fill_queue(&url, &database);
    work(pool.clone(), &database, record).await.unwrap();

    let effects: Vec<String> = sqlx::query_scalar(SELECT_EFFECTS).fetch_all(&pool).await.unwrap();
    assert_eq!(effects, EFFECTS);
}

#[tokio::test]
async fn the_outbox_and_the_inbox_on_mongodb() {
    use postbox::mongodb::{Error, Inbox, Outbox};

    let url = postbox_testkit::brokers::mongodb::shared_database().unwrap();
    let folder = Folder::new(&format!(
        "source = {{ url = '{url}', mongodb.collection = 'events' }}
         relay.lease = '10m'
         stream.main.sink = 'stdout'"
    ));
    folder.ok("migrate outbox inbox");

    let client = mongodb::Client::with_uri_str(&url).await.unwrap();
    let database = client.default_database().unwrap();
    let mut session = client.start_session().await.unwrap();
    let outbox = Outbox::new(&database).collection("events").payload_bytes_max(100);
    let inbox = Inbox::new(&database, "billing").collection("postbox_inbox");

    let placed = Event::of(&OrderPlaced { id: 1, total: 10 }).unwrap();
    let batch = [Event::new("order", "1", "order.paid"), Event::new("order", "1", "order.archived")];
    let oversized = Event::new("order", "1", "order.scanned").binary([0; 101]);
    assert!(matches!(outbox.publish(&mut session, &placed).await, Err(Error::NoTransaction)));

    let place = async |session: &mut mongodb::ClientSession| {
        assert!(matches!(outbox.publish(session, &oversized).await, Err(Error::Event(_))));
        let id = outbox.publish(session, &placed).await?;
        outbox.publish_all(session, &batch).await?;
        Ok([inbox.accept(session, id).await?, inbox.accept(session, id).await?])
    };
    let transaction = session
        .start_transaction()
        .write_concern(mongodb::options::WriteConcern::majority())
        .and_run2(async |session| place(session).await.map_err(Error::into_driver_error));
    assert_eq!(Box::pin(transaction).await.unwrap(), [true, false]);

    let sent = folder.ok("relay --once");
    let ids = Vec::from_iter(sent.lines().map(|line| line.parse::<serde_json::Value>().unwrap()["id"].take()));
    assert_eq!(ids, [&placed, &batch[0], &batch[1]].map(|event| event.id().to_string()));
}

#[test]
fn errors_and_sink_names() {
    assert_eq!(HandlerError::later(MOMENT, "an outage").delay(), Some(MOMENT));
    assert_eq!(HandlerError::from(std::io::Error::other("a bug")).delay(), None);

    let error = SourceError::new(SourceErrorKind::Refused, "the table is missing; hint: create it");
    assert_eq!(error.problem(), "the table is missing");
    assert_eq!(error.hint(), Some("create it"));

    for name in ["amqp", "pubsub", "queue"] {
        assert!(SinkType::named(name).unwrap().is_built(), "{name}");
    }
}

#[allow(dead_code, reason = "it only has to compile")]
fn new_types_and_fields(table: TableOptions, wal: WalOptions, error: mongodb::error::Error) {
    fn is_a_sink<O: SinkOptions + serde::de::DeserializeOwned, S: Sink>(_new: fn(&O) -> Result<S, BuildError>) {}
    is_a_sink::<amqp::AmqpConfig, _>(amqp::AmqpSink::new);
    is_a_sink::<pubsub::PubSubConfig, _>(pubsub::PubSubSink::new);

    let _: [Option<String>; 3] = [table.preset, table.filter, wal.replaces_slot];
    let _: [Vec<String>; 3] = [table.sinks, wal.other_tables, wal.ignore_tables];
    let _: bool = wal.allow_row_filter;
    let _ = postbox::mongodb::Error::Database(error);
}

#[allow(dead_code, reason = "it only has to compile")]
fn a_worker_in_a_task(pool: sqlx::PgPool) -> tokio::task::JoinHandle<Result<(), DatabaseError>> {
    async fn skip(_: &mut Transaction<'_, sqlx::Postgres>, _: &QueuedEvent) -> Result<(), HandlerError> {
        Ok(())
    }

    tokio::spawn(async move { Worker::new(pool, "billing").run(std::future::pending(), skip).await })
}
