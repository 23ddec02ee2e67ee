//! A program written against what the fifth release (commit cefd6d5) added to the Rust library and to the binary.
//! Never edit this file. If the program stops compiling or passing, a change has broken users' programs.

#![allow(clippy::unwrap_used, deprecated)]

use postbox::Event;
use postbox::worker::{Declaration, HandlerError, QueueDatabase, QueuedEvent, TestRelay, Worker};
use postbox_testkit::services::{MariaDb, PgVersion, Postgres};
use serde_json::{Value, json};
use sqlx::{PgPool, PgTransaction, Pool, Transaction};
use std::collections::BTreeSet;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tempfile::TempDir;
use tokio::sync::Notify;

/// Long enough for a busy machine.
const DEADLINE: Duration = Duration::from_secs(180);
const HOUR: Duration = Duration::from_secs(3600);

/// A folder with a `postbox.toml`, in which the binary runs.
struct Folder(TempDir);

impl Folder {
    fn new(config: &str) -> Folder {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("postbox.toml"), format!("relay.lease = '10m'\n{config}")).unwrap();
        Folder(folder)
    }

    /// Installs the outbox and the queue.
    fn migrated(url: &str, schema: &str) -> Folder {
        let folder = Folder::new(&format!("source = {{ url = '{url}', schema = '{schema}' }}"));
        folder.ok("migrate outbox queue");
        folder
    }

    /// Returns the command's stdout.
    fn ok(&self, line: &str) -> String {
        let mut postbox = Command::new(env!("CARGO_BIN_EXE_postbox"));
        postbox.env_clear().env("PATH", "/usr/bin:/bin").current_dir(self.0.path()).args(line.split(' '));

        let output = postbox.output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn rows(&self, line: &str) -> Vec<Value> {
        serde_json::from_str(&self.ok(&format!("{line} --json"))).unwrap()
    }

    fn row_of(&self, consumer: &str, line: &str) -> Value {
        self.rows(line).into_iter().find(|row| row["consumer"] == consumer).unwrap()
    }

    /// Publishes and relays events of order 1.
    fn deliver(&self, event_types: &[&str]) {
        for event_type in event_types {
            self.ok(&format!("publish order 1 {event_type} {{}}"));
        }
        self.ok("relay --once");
    }
}

fn postgres_database() -> String {
    Postgres::shared(PgVersion::installed()).create_database()
}

async fn unhandled<DB: QueueDatabase>(_: &mut Transaction<'_, DB>, event: &QueuedEvent) -> Result<(), HandlerError> {
    Err(HandlerError::unhandled(event))
}

/// Of three events, the first is dead after two attempts, the second is ignored, and the third is applied.
async fn declared_consumer<DB: QueueDatabase>(pool: Pool<DB>, url: &str, schema: &str) {
    let folder = Folder::migrated(url, schema);
    let attempts = Arc::new(Mutex::new(BTreeSet::new()));
    let finished = Notify::new();

    let seen = Arc::clone(&attempts);
    let confirm = move |event: QueuedEvent| async move {
        seen.lock().unwrap().insert(event.attempts);
        Err(HandlerError::from("the mail server is down".to_owned()))
    };
    let finish = async |_: &mut Transaction<'_, DB>, event: &QueuedEvent| {
        if event.event_type != "archived" {
            return Err(HandlerError::unhandled(event));
        }

        finished.notify_one();
        Ok(())
    };

    let declaration = Declaration::types(["archived"])
        .attempts_max(2)
        .backoff(Duration::from_millis(10))
        .backoff_max(HOUR)
        .dead_blocks(false);
    let worker = Worker::new(pool, "mail").schema(schema).declare(declaration).without_transaction("placed", confirm);

    // The first run declares the consumer before its events are published.
    tokio::time::timeout(DEADLINE, worker.run_until_empty(unhandled::<DB>)).await.unwrap().unwrap();
    folder.deliver(&["placed", "reminded", "archived"]);
    tokio::time::timeout(DEADLINE, worker.run(finished.notified(), finish)).await.unwrap().unwrap();

    assert_eq!(*attempts.lock().unwrap(), BTreeSet::from([0, 1]));
    assert_eq!(folder.row_of("mail", "status")["dead"], 1);
    assert_eq!(folder.rows("events list --consumer mail --error-pattern *mail*down*").len(), 1);
    assert_eq!(folder.rows("events list --consumer mail --error-pattern mail").len(), 0);

    folder.ok("events retry --error-pattern *mail*down* --yes");
    assert_eq!(folder.row_of("mail", "status")["dead"], 0);
}

#[tokio::test]
async fn a_declared_consumer_on_postgres() {
    let url = postgres_database();
    declared_consumer(PgPool::connect(&url).await.unwrap(), &url, "postbox").await;
}

#[tokio::test]
async fn a_declared_consumer_on_mysql() {
    let database = MariaDb::shared().create_database();
    let url = MariaDb::shared().url(&database);
    declared_consumer(sqlx::MySqlPool::connect(&url).await.unwrap(), &url, &database).await;
}

#[tokio::test]
async fn a_strict_worker_refuses_a_commit() {
    let url = postgres_database();
    let pool = PgPool::connect(&url).await.unwrap();
    let folder = Folder::migrated(&url, "postbox");

    sqlx::query("CREATE TABLE effects (note text)").execute(&pool).await.unwrap();
    let declare = r#"SELECT postbox.declare_consumer(consumer => 'billing', options => '{"lease_ms": 600000}')"#;
    sqlx::query(declare).execute(&pool).await.unwrap();
    folder.deliver(&["placed"]);

    let commit = async |tx: &mut PgTransaction<'_>, _: &QueuedEvent| -> Result<(), HandlerError> {
        sqlx::query("INSERT INTO effects VALUES ('committed')").execute(&mut **tx).await?;
        sqlx::query("COMMIT").execute(&mut **tx).await?;
        Ok(())
    };
    let worker = Worker::new(pool.clone(), "billing").declare(Declaration::all_types().attempts_max(1)).strict(true);
    tokio::time::timeout(DEADLINE, worker.run_until_empty(commit)).await.unwrap().unwrap();

    assert!(sqlx::query("SELECT note FROM effects").fetch_all(&pool).await.unwrap().is_empty());
    assert_eq!(folder.row_of("billing", "status")["dead"], 1);
}

/// One worker's handler publishes a delayed event for the other.
#[tokio::test]
async fn a_relay_in_a_test() {
    let url = postgres_database();
    let pool = PgPool::connect(&url).await.unwrap();
    Folder::migrated(&url, "postbox");

    let reminded = Mutex::new(Vec::new());
    let schedule = async |tx: &mut PgTransaction<'_>, _: &QueuedEvent| -> Result<(), HandlerError> {
        postbox::publish(tx, &Event::new("order", "7", "reminded").available_after(HOUR)).await?;
        Ok(())
    };
    let remind = async |_: &mut PgTransaction<'_>, event: &QueuedEvent| -> Result<(), HandlerError> {
        reminded.lock().unwrap().push(event.aggregate_id.clone());
        Ok(())
    };
    let shop = Worker::new(pool.clone(), "shop").declare(Declaration::types(["placed"]));
    let mail = Worker::new(pool.clone(), "mail").declare(Declaration::types(["reminded"]));
    let types_of = |events: Vec<QueuedEvent>| Vec::from_iter(events.into_iter().map(|event| event.event_type));

    let mut tx = pool.begin().await.unwrap();
    let relay: TestRelay<'_, sqlx::Postgres> = TestRelay::new(shop, schedule, &mut tx).await.unwrap();
    let mut relay = relay.worker(mail, remind);

    postbox::publish(&mut tx, &Event::new("order", "7", "placed")).await.unwrap();
    assert_eq!(types_of(relay.drain(&mut tx).await.unwrap()), ["placed"]);

    relay.advance(&mut tx, HOUR).await.unwrap();
    assert_eq!(types_of(relay.drain(&mut tx).await.unwrap()), ["reminded"]);
    assert_eq!(*reminded.lock().unwrap(), ["7"]);
}

#[test]
fn consumer_commands() {
    let folder = Folder::migrated(&postgres_database(), "postbox");
    let pending = |consumer: &str| folder.row_of(consumer, "status")["pending"].clone();

    folder.ok("consumers add billing --type placed --topic order --why test --source default --yes");
    folder.deliver(&["placed", "shipped"]);

    let billing = folder.row_of("billing", "consumers");
    assert_eq!(billing["state"], "stopped");
    assert_eq!(billing["from"], "queue");
    assert_eq!(billing["topics"], json!(["order"]));
    assert_eq!(billing["event_types"], json!(["placed"]));
    assert_eq!(billing["policy"]["attempts_max"], 10);
    assert_eq!(billing.get("source"), Some(&Value::Null));
    for field in ["kind", "is_live", "event_types", "topics"] {
        assert!(billing["declarations"][0].get(field).is_some(), "{field} in {billing}");
    }

    assert_eq!(pending("billing"), 1);
    folder.ok("consumers add billing --type placed --type shipped --yes");
    folder.ok("consumers backfill billing --ignored --yes");
    assert_eq!(pending("billing"), 2);

    folder.ok("consumers add search --since 1h --stream main --yes");
    folder.ok("consumers backfill search --since 1h --allow-late --dry-run");
    assert_eq!(pending("search"), 2);

    folder.ok("consumers rename billing invoicing --yes");
    assert_eq!(folder.row_of("billing", "consumers list")["renamed_to"], "invoicing");
    assert_eq!(pending("invoicing"), 2);

    folder.ok("consumers remove search --yes");
    assert!(folder.rows("consumers list").iter().all(|row| row["consumer"] != "search"));
}

#[test]
fn a_trace_and_a_reset_copy() {
    let url = postgres_database();
    let folder = Folder::migrated(&url, "postbox");
    folder.ok("consumers add billing --yes");
    folder.deliver(&["placed"]);

    let events = folder.rows("events list --stream main --state published");
    let trace = folder.rows(&format!("trace {}", events[0]["event_id"].as_str().unwrap()));
    assert!(trace[0]["sent_to"].is_string(), "{trace:?}");
    assert_eq!(folder.row_of("billing", "status")["is_copy"], false);

    let database = url.rsplit('/').next().unwrap();
    folder.ok(&format!("reset-copy {database} --unverified --dry-run"));
    assert_eq!(folder.row_of("billing", "status")["pending"], 1);

    folder.ok(&format!("reset-copy {database} --unverified --why test --yes"));
    assert_eq!(folder.row_of("billing", "status")["pending"], 0);
}

#[tokio::test]
async fn commit_order() {
    let url = postgres_database();
    Folder::new(&format!("source = {{ url = '{url}', commit_order = true }}")).ok("migrate");

    let pool = PgPool::connect(&url).await.unwrap();
    let has_changed: bool =
        sqlx::query_scalar("SELECT postbox.set_commit_order(false)").fetch_one(&pool).await.unwrap();
    assert!(has_changed);
}

/// Neither printing a configuration nor the help opens a connection.
#[test]
fn configuration_keys_and_flags() {
    let folder = Folder::new(
        "source.url = 'postgres://relay@localhost/shop'
         stream.main = { sink = 'redis', redis = { url = 'redis://localhost', read_retention = '7d' } }",
    );

    folder.ok("config print");
    folder.ok("migrate --stop-archiving --help");
    folder.ok("consumers take-back --source default --dry-run --why test --yes --help");
    folder.ok("events replay --since 90d --consumer search --allow-repeats --error-pattern *down --help");
    folder.ok("events discard --error-pattern *down --help");
}

#[allow(dead_code, reason = "it only has to compile")]
fn strict_receipts(pool: PgPool) -> postbox::axum::Receipts {
    postbox::axum::Receipts::new(pool, "order.place").strict(true)
}
