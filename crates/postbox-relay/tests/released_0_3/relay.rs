//! What the third release added to the relay and its schema: SQL calls, commands, flags, exit codes, JSON fields, metrics and
//! configuration keys. Never edit this file.

use super::{DEADLINE, EVENT_ID, postgres_database};
use serde_json::Value;
use sqlx::PgPool;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Command};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// A folder with a `postbox.toml`, in which the binary runs.
pub(super) struct Folder(TempDir);

impl Folder {
    pub(super) fn new(config: &str) -> Folder {
        let folder = Folder(tempfile::tempdir().unwrap());
        folder.write("postbox.toml", config);
        folder
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.0.path().join(name), text).unwrap();
    }

    fn command(&self, line: &str) -> Command {
        let mut postbox = Command::new(env!("CARGO_BIN_EXE_postbox"));
        postbox.env_clear().current_dir(self.0.path()).args(line.split(' '));
        postbox
    }

    /// Returns the command's stdout.
    fn exits_with(&self, code: i32, line: &str) -> String {
        let output = self.command(line).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    pub(super) fn ok(&self, line: &str) -> String {
        self.exits_with(0, line)
    }

    /// Runs the command with `--json`. The object at the JSON pointer must have these fields.
    fn prints(&self, line: &str, pointer: &str, fields: &str) {
        let json: Value = self.ok(&format!("{line} --json")).parse().unwrap();

        for field in fields.split(' ') {
            assert!(json.pointer(&format!("{pointer}/{field}")).is_some(), "{line}: no {field} in {json}");
        }
    }
}

/// An outbox and the consumer `billing` in one database. The queue has one event.
fn shop(url: &str) -> Folder {
    let folder = Folder::new(&format!(
        "source.url = '{url}'
         relay.lease = '10m'
         stream.main.sink = 'queue'
         receive.billing = {{ from = 'queue', lease = '10m', retry.attempts_max = 1 }}"
    ));

    folder.ok("migrate");
    folder.ok(&format!("publish order 1 order.placed {{}} --event-id {EVENT_ID}"));
    folder.ok("relay --once --timeout 3m");
    folder
}

const TAKE: &str = "
    SELECT lease::text, event_id, event_type, aggregate_type, aggregate_id, aggregate_seq, schema_version, content_type,
      headers, payload, topic, attempts, received_at
    FROM postbox.take(consumer => 'billing', max => 10)";

async fn take(pool: &PgPool) -> Option<String> {
    sqlx::query_scalar(TAKE).fetch_optional(pool).await.unwrap()
}

/// Takes the event, and runs a statement with its lease.
async fn handle(pool: &PgPool, statement: &'static str) {
    let lease = take(pool).await.unwrap();
    sqlx::query(statement).bind(lease).execute(pool).await.unwrap();
}

#[tokio::test]
async fn a_worker_in_sql() {
    let url = postgres_database();
    let folder = shop(&url);
    let pool = PgPool::connect(&url).await.unwrap();

    handle(&pool, "SELECT postbox.defer(lease => $1::uuid, seconds => 0, reason => 'an outage')").await;
    handle(&pool, "SELECT postbox.fail(lease => $1::uuid, error => 'a bug')").await;
    assert_eq!(take(&pool).await, None);

    folder.prints("events list --consumer billing --state dead --since yesterday", "/0", "event_id attempts error");
    folder.ok(&format!("events retry --consumer billing {EVENT_ID} -y"));
    handle(&pool, "SELECT postbox.complete(lease => $1::uuid)").await;
    assert_eq!(take(&pool).await, None);

    for (statement, sqlstate) in [
        ("SELECT postbox.complete(gen_random_uuid())", "PB009"),
        ("SELECT postbox.take('nobody')", "PB011"),
        ("SELECT postbox.take('billing', 0)", "PB012"),
    ] {
        let error = sqlx::query(statement).execute(&pool).await.unwrap_err();
        assert_eq!(error.as_database_error().unwrap().code().unwrap(), sqlstate);
    }
}

#[test]
fn commands() {
    let url = postgres_database();
    let folder = shop(&url);

    folder.prints("status", "/0", "stall early_takeover standby_waits");
    folder.prints("status", "/1", "source consumer from receiver backlog lag_s last_applied_s stall paused");
    folder.prints("status", "/1", "pending waiting retry early dead received duplicates");
    folder.prints(&format!("trace {EVENT_ID}"), "/1", "consumer state received_at applied_at attempts error");
    folder.prints("pause billing", "", "stream paused record");
    folder.prints("resume billing", "", "stream paused record");
    folder.exits_with(3, "events retry --consumer billing --state early -y");

    let reconcile = "reconcile --since 1h --until 0s --stream main --topic order --consumer billing";
    folder.prints(reconcile, "/streams/0", "stream result expected found missing not_verifiable reasons excluded");
    folder.prints(&format!("{reconcile} --inbox {url} --inbox-schema postbox --resend -y"), "", "result missing");

    let erase = "events erase --aggregate order/1 --why test";
    let place = "source kind events unpublished archived record out_of_reach";
    folder.prints(&format!("{erase} --dry-run"), "/places/1", place);
    folder.exits_with(1, &format!("{erase} -y"));
    folder.prints(&format!("{erase} --discard -y"), "", "erased");

    folder.ok("migrate queue --print --roles billing");
    folder.ok("receive billing --help");
    folder.ok("schema register --stream main --type order.placed --topic orders --dry-run --json --help");
}

#[test]
fn a_single_run_that_leaves_an_event() {
    let folder = Folder::new("stream.main = { sink = 'stdout', routes = [{ event_type = 'good', topic = 't' }] }");
    folder.ok("migrate");
    folder.ok("publish order 1 unrouted {}");

    folder.exits_with(3, "relay --once");
}

const METRICS: [&str; 8] = [
    "postbox_consumer_lag_seconds",
    "postbox_consumer_pending_events",
    "postbox_consumer_waiting_events",
    "postbox_consumer_retry_events",
    "postbox_consumer_early_events",
    "postbox_consumer_dead_events",
    "postbox_consumer_received_events_total",
    "postbox_consumer_duplicate_events_total",
];

/// A running binary, which is killed when the test ends.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn scrape(address: SocketAddr) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(DEADLINE))?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;

    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

#[test]
fn metrics() {
    // Only this process uses this loopback address, so no other test takes the port before the relay does.
    let own_address = Ipv4Addr::from(0x7f80_0000 | std::process::id());
    let address = TcpListener::bind((own_address, 0)).unwrap().local_addr().unwrap();

    let folder = shop(&postgres_database());
    let _relay = Running(folder.command("relay").env("POSTBOX__HTTP__LISTEN", address.to_string()).spawn().unwrap());

    let deadline = Instant::now() + DEADLINE;
    for name in METRICS {
        let is_sample = |line: &str| line.starts_with(&format!("{name}{{")) && line.contains(r#"consumer="billing""#);
        while !scrape(address).unwrap_or_default().lines().any(is_sample) {
            assert!(Instant::now() < deadline, "timed out waiting for {name}");
            std::thread::sleep(Duration::from_millis(50)); // the step of a wait
        }
    }
}

/// Asserts that a configuration is valid. Printing it opens no connection.
fn accepts(config: &str) {
    let folder = Folder::new(config);
    folder.write("secret", "0123456789abcdef0123456789abcdef");
    folder.write("amqp.url", "amqp://relay@localhost");
    folder.write("order.avsc", r#"{"type": "record", "name": "Order", "fields": []}"#);

    folder.ok("config print");
}

const SOURCE: &str = "source.url = 'postgres://relay@localhost/shop'";
const TLS: &str = "ca_file = 'secret', certificate_file = 'secret', key_file = 'secret'";

#[test]
fn configuration_of_consumers() {
    accepts(
        "[sources.billing]
         url = 'postgres://billing@localhost/billing'

         [receive.billing]
         from = 'kafka'
         topics = ['order']
         source = 'billing'
         group = 'invoices'
         begin = 'now'
         order = 'sequence'
         dead = 'skip'
         lease = '5s'
         events_max = 1000
         event_bytes_max = '1MB'
         batch_max = 100
         retry = { base = '1s', pause_max = '5m', attempts_max = 10 }
         kafka.brokers = 'localhost:9092'
         registry = { url = 'https://localhost', token_file = 'secret' }

         [receive.billing.fields]
         event_id = 'position'
         event_type = 'header:kind'
         aggregate_type = 'topic'
         aggregate_id = 'key'
         aggregate_seq = 'json:order.version'
         schema_version = 'header:version'
         payload = 'json:data'",
    );

    for (broker, keys) in [
        ("amqp", "url = 'amqp://localhost', sessions = true"),
        ("nats", "url = 'nats://localhost'"),
        ("pubsub", "project = 'shop-prod'"),
        ("rabbitmq", "url = 'amqp://localhost'"),
        ("redis", "url = 'redis://localhost'"),
        ("sqs", "region = 'eu-central-1'"),
    ] {
        accepts(&format!(
            "{SOURCE}\n[receive.billing]\nfrom = '{broker}'\ntopics = ['order']\n{broker} = {{ {keys} }}"
        ));
    }
}

#[test]
fn configuration_of_sinks() {
    for (sink, keys) in [
        ("amqp", "url_file = 'amqp.url', password_file = 'secret', virtual_host = 'shop', address_type = 'topic'"),
        ("amqp", &format!("url = 'amqps://relay@localhost', password = 'p', message_bytes_max = '1MB', {TLS}")),
        ("amqp", "connection_string = 'Endpoint=sb://localhost/;SharedAccessKeyName=relay;SharedAccessKey=k'"),
        ("nats", "url = 'nats://localhost', domain = 'hub'"),
        ("pubsub", "project = 'shop-prod', region = 'europe-west3', credentials_file = 'secret'"),
        ("pubsub", "project = 'shop-prod', endpoint = 'https://localhost', ca_file = 'secret'"),
    ] {
        accepts(&format!("[stream.main]\nsink = '{sink}'\nrate_max = '100/s'\n{sink} = {{ {keys} }}"));
    }

    let schemas = "schemas = [{ event_type = 'order.placed', schema_version = 2, file = 'order.avsc' }]";
    for keys in [
        "subjects = 'topic', username = 'relay', password = 'p'",
        "subjects = 'record', username = 'relay', password_file = 'secret'",
        "subjects = 'topic-record', token = 't'",
        TLS,
    ] {
        accepts(&format!(
            "[stream.main]
             sink = 'kafka'
             kafka.brokers = 'localhost:9092'
             registry = {{ url = 'https://localhost', {schemas}, {keys} }}"
        ));
    }
}

#[test]
fn configuration_of_sources() {
    accepts(
        "[source]
         url = 'mongodb://localhost/?replicaSet=rs0'

         [source.mongodb]
         database = 'shop'
         collection = 'events'
         event_id = 'eventId'
         aggregate_type = 'entity'
         aggregate_id = 'order.id'
         aggregate_seq = 'order.version'
         event_type = 'kind'
         schema_version = 'revision'
         payload = 'details'
         content_type = 'format'
         headers = 'meta'
         destination = 'channel'
         created_at = 'at'
         available_at = 'due'",
    );

    let accepts_source = |kind: &str, keys: &str| {
        accepts(&format!(
            "{SOURCE}\nsource.type = '{kind}'\nsource.{kind} = {{ {keys} }}\nstream.main.sink = 'stdout'"
        ));
    };
    accepts_source("table", "name = 'outbox', filter = 'tenant = 7'");
    accepts_source("wal", "table = 'outbox', other_tables = ['billing'], ignore_tables = ['rejected']");
    accepts_source("wal", "table = 'outbox', replaces_slot = 'debezium', allow_row_filter = true");

    for (kind, presets) in [
        ("table", "brighter cap django-outbox-pattern eventuate-tram masstransit namastack"),
        ("table", "pg-transactional-outbox sbmt-outbox spring-modulith symfony-messenger"),
        ("event_store", "axon marten message-db watermill"),
    ] {
        for preset in presets.split(' ') {
            accepts_source(kind, &format!("name = 'outbox', preset = '{preset}'"));
        }
    }
}
