//! What release 0.2.0 added to the relay and its schema: embedding, SQL calls, configuration keys, commands, flags, exit
//! codes, JSON fields, routes, metrics and headers. Never edit this file.

use super::{DEADLINE, EVT_1, MINUTE, ROW, TABLE, connect, location};
use postbox_relay::config::Settings;
use postbox_relay::{Runner, Stopped};
use postbox_sources::table::{Table, WalOptions};
use postbox_testkit::services::{PgVersion, Postgres};
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// A folder with a `postbox.toml`, in which the binary runs.
struct Folder(TempDir);

impl Folder {
    fn new(config: &str) -> Folder {
        let folder = Folder(tempfile::tempdir().unwrap());
        std::fs::write(folder.path().join("postbox.toml"), config).unwrap();
        folder
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    fn settings(&self) -> Settings {
        Settings::load(Some(&self.path().join("postbox.toml")), &BTreeMap::new()).unwrap()
    }

    fn command(&self, line: &str) -> Command {
        let mut postbox = Command::new(env!("CARGO_BIN_EXE_postbox"));
        postbox.env_clear().current_dir(self.path()).args(line.split(' '));
        postbox
    }

    /// Asserts each command's exit code and the fields of its JSON.
    fn run(&self, commands: &[(&str, i32, &str)]) {
        for (line, code, fields) in commands {
            let output = self.command(line).output().unwrap();
            assert_eq!(output.status.code(), Some(*code), "{line}: {output:?}");
            assert_fields(&output.stdout, fields);
        }
    }
}

/// A field is a JSON pointer without its first slash.
fn assert_fields(json: &[u8], fields: &str) {
    for field in fields.split_whitespace() {
        let value: Value = serde_json::from_slice(json).unwrap();
        assert!(value.pointer(&format!("/{field}")).is_some(), "no {field} in {value}");
    }
}

fn wait_for<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + DEADLINE;
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(50)); // the step of a wait
    }
}

/// Runs the embedded relay until a condition on its source holds.
async fn run_until(settings: &Settings, is_done: impl AsyncFn() -> bool) {
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let wait = async move {
        while !is_done().await {
            tokio::time::sleep(Duration::from_millis(50)).await; // the step of a wait
        }
        drop(stop);
    };
    let relay = Box::pin(postbox_relay::run_with(settings, async { _ = stopped.await }));
    let (stopped, waited) = tokio::join!(relay, tokio::time::timeout(DEADLINE, wait));
    assert_eq!((stopped.unwrap(), waited), (Stopped::Clean, Ok(())));
}

const DEAD: &str = "019a2b3c-4d5e-7f60-8a9b-0c1d2e3f4a5b";

/// The new commands on postbox's own outbox, where an event of any type but `good` is dead.
async fn own_outbox(url: &str) {
    let folder = Folder::new(&format!(
        "source.url = '{url}'\nrelay.lease = '1m'
         [stream.main]\nsink = 'stdout'\nroutes = [{{ event_type = 'good', topic = 't' }}]"
    ));
    let settings = folder.settings();
    postbox_relay::migrate_with(&settings).await.unwrap();
    assert_eq!(Runner::from_settings(&settings).unwrap().counters().len(), 1);
    folder.run(&[(&format!("publish order 1 bad {{}} --header tenant=7 --event-id {DEAD}"), 0, "")]);
    let admin = postbox_sources::open_admin(&location(url), 7 * 24 * 60 * MINUTE).unwrap();
    run_until(&settings, async || admin.status().await.unwrap().iter().any(|status| status.dead == 1)).await;
    let failures =
        "failures/0/stream failures/0/at failures/0/attempts failures/0/state failures/0/relay failures/0/error";
    folder.run(&[
        (&format!("events show {DEAD} --json"), 0, failures),
        ("events list --header tenant=7 --state dead --json", 0, "0/event_id"),
        ("events retry --header tenant=7 --dry-run", 0, ""),
        ("events discard --error no-such-error --yes", 3, ""),
        ("events index create --aggregate --header tenant", 0, ""),
        ("events index list --json", 0, "1"),
        ("events index drop --aggregate --header tenant", 0, ""),
        ("pause main --why test --json", 0, "stream paused record"),
        ("status --json", 0, "0/paused/since 0/paused/who 0/paused/why 0/slot"),
        ("resume main --why test --json", 0, "stream paused record"),
        ("pause no-such-stream", 1, ""),
        ("repair --yes", 0, ""),
        ("migrate --yes", 0, ""),
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn on_postgresql() {
    let url = Postgres::shared(PgVersion::V15).create_database();
    own_outbox(&url).await;
    Folder::new(&format!("source.url = '{url}'")).run(&[("migrate inbox requests audit", 0, "")]);
    let client = connect(&url).await;
    for (sql, expected) in [
        ("SELECT postbox.to_event_id('evt_1')", EVT_1),
        ("SELECT postbox.accept_any('billing', 42)", "true"),
        ("SELECT postbox.accept('billing', postbox.to_event_id('42'))", "false"),
        ("SELECT postbox.accept_in_order('billing', 'order', 42, 1, gen_random_uuid())", "apply"),
        ("SELECT postbox.accept_newer('search', 'order', gen_random_uuid(), 5)", "true"),
        ("SELECT postbox.next_seq('order', 42::bigint)", "1"),
        (
            "SELECT postbox.publish('order', 42, 't', '{}'::jsonb, headers => '{\"n\": 7, \"x\": null}') IS NULL",
            "false",
        ),
        ("SELECT count(*) FROM postbox.audit('order', 42, 'paid', '{}'::jsonb)", "1"),
        (
            "SELECT count(*) FROM postbox.begin_request('a', 'k', 'h') b, postbox.finish_request('a', 'k', to_jsonb(b))",
            "1",
        ),
        ("SELECT count(history) FROM postbox.held", "1"),
    ] {
        let sql = format!("WITH q (value) AS ({sql}) SELECT value::text FROM q");
        assert_eq!(client.query_one(&sql, &[]).await.unwrap().get::<_, &str>(0), expected, "{sql}");
    }
    // The id must not compress, or it would fit into the index.
    let long_id = "SELECT postbox.next_seq('order', string_agg(md5(n::text), '')) FROM generate_series(1, 100) n";
    let error = client.batch_execute(long_id).await.unwrap_err();
    assert_eq!(error.code().unwrap().code(), "PB008");
}

#[tokio::test(flavor = "multi_thread")]
async fn on_sqlite() {
    let folder = tempfile::tempdir().unwrap();
    own_outbox(&format!("sqlite:{}/shop.db", folder.path().display())).await;
}

const CONNECTOR: &str = "connector.class=io.debezium.connector.postgresql.PostgresConnector
database.hostname=localhost\ndatabase.user=relay\ndatabase.dbname=shop\nplugin.name=pgoutput\ntopic.prefix=shop
table.include.list=public.outbox\ntransforms=outbox\ntransforms.outbox.type=io.debezium.transforms.outbox.EventRouter";
const WORKER: &str = "bootstrap.servers=localhost:9092\nkey.converter=org.apache.kafka.connect.storage.StringConverter
value.converter=org.apache.kafka.connect.storage.StringConverter";

#[test]
fn commands_without_a_server() {
    let folder = Folder::new("source.url = 'sqlite:shop.db'\nstream.main.sink = 'stdout'");
    std::fs::write(folder.path().join("connector.properties"), CONNECTOR).unwrap();
    std::fs::write(folder.path().join("worker.properties"), WORKER).unwrap();
    let report = "outcome stream database destination checks/0/name checks/0/claim checks/0/outcome checks/0/detail \
                  checks/0/seconds";
    folder.run(&[
        ("completions bash", 0, ""),
        ("man pages", 0, ""),
        ("import debezium connector.properties worker.properties", 0, ""),
        ("init shop --sink rabbitmq --database postgres --existing outbox-table --events OrderPlaced", 0, ""),
        ("migrate --print --dialect postgres --no-transaction", 0, ""),
        ("migrate inbox --print --dialect mysql --from 1", 0, ""),
        ("migrate --print --dialect sqlite --from 1", 0, ""),
        ("migrate", 0, ""),
        ("verify --stream main --timeout 3m --format json --yes", 4, report),
        ("verify --format junit --destination live-topic --yes", 2, ""),
        ("dashboard --listen nonsense", 2, ""),
    ]);
}

/// Valid configurations with the new keys. No command connects to their addresses.
const CONFIGS: &[&str] = &[
    "log = { format = 'json' }
     otlp = { url = 'http://localhost:4318', headers = { authorization = 'secret' }, service_name = 'shop' }
     [notify]
     slack_webhook = 'https://example.com/slack'
     pagerduty_key_file = 'secret'
     pagerduty_url = 'https://example.com/enqueue'
     lag_max = '5 minutes'
     [dashboard]
     listen = '0.0.0.0:7677'
     token_file = 'secret'
     read_token = 'token-for-reading'
     hosts = ['postbox.example.com']
     payloads = true
     query_timeout = '15s'
     [stream.main]
     sink = 'kafka'
     event_bytes_max = '16MiB'
     concurrency = 4
     rate_max = 0.5
     consumer_groups = ['billing']
     [stream.main.kafka]
     brokers = ['a:9092', 'b:9092']
     security = 'sasl_ssl'
     oidc = { token_url = 'https://example.com/token', client_id = 'relay', client_secret_file = 'secret', scope = 's' }
     [stream.msk]
     sink = 'kafka'
     kafka = { brokers = 'a:9098', security = 'sasl_ssl', msk_iam = { region = 'eu-west-1' } }",
    "notify.pagerduty_key = '0123456789abcdef0123456789abcdef'
     dashboard = { token = 'token-for-changes', read_token_file = 'secret' }
     source = { url = 'mysql://relay@localhost/shop', type = 'log' }",
    "stream.main.sink = 'stdout'
     source.url = 'postgres://relay@localhost/shop'
     source.type = 'table'
     [source.table]
     name = 'outbox'
     key = 'key'
     event_id = 'event_id'
     aggregate_type = 'aggregate_type'
     aggregate_id = 'aggregate_id'
     aggregate_seq = 'aggregate_seq'
     event_type = 'event_type'
     schema_version = 'schema_version'
     payload = 'payload'
     content_type = 'content_type'
     headers = 'headers'
     destination = 'destination'
     created_at = 'created_at'
     available_at = 'available_at'
     order = 'order'
     attempts = 'attempts'
     last_error = 'last_error'
     done = 'status'
     done_value = 'sent'
     pending_values = ['new']
     pending = 'status = 0'
     done_set = 'status = 1'
     delete_after = '7d'
     id_header = 'id'
     time_zone = 'UTC'
     poll_interval = '100ms'",
    "stream.main.sink = 'stdout'
     source.url = 'postgres://relay@localhost/shop'
     source.type = 'event_store'
     source.event_store = { name = 'events', position = 'number', sequence = 'numbers', payload = 'data' }",
    "stream.main.sink = 'stdout'
     source.url = 'postgres://relay@localhost/shop'
     source.type = 'wal'
     source.wal = { table = 't', message_prefix = 'm', slot = 's', publication = 'p', pending = 'true', order = 'id' }",
    "stream.main = { sink = 'kafka', kafka = { brokers = 'localhost:9092' } }
     [source]
     url = 'postgres://relay@localhost/shop'
     type = 'wal'
     [source.wal]
     table = 'outbox'
     wal_bytes_max = '1GB'
     spool_bytes_max = '2GB'
     [source.wal.debezium]
     key_converter = 'binary'
     value_converter = 'binary'
     header_converter = 'json_with_schemas'
     key_delegate = 'string'
     value_delegate = 'json'
     id_column = 'id'
     key_column = 'aggregateid'
     payload_column = 'payload'
     route_by_column = 'aggregatetype'
     timestamp_column = 'created_at'
     schema_version_column = 'version'
     additional_fields = ['type:header:eventType']
     ignore_missing_fields = true
     expand_json_payload = true
     keep_payload_nulls = true
     keep_message_nulls = true
     tombstone_on_empty_payload = true
     topic_regex = '(?<routedByValue>.*)'
     topic_replacement = 'outbox.$1'
     topic_prefix = 'shop'",
    "stream.main.sink = 'stdout'
     source.type = 'dynamodb'
     [source.dynamodb]
     table = 'outbox'
     state_table = 'state'
     region = 'eu-central-1'
     profile = 'relay'
     endpoint = 'http://localhost:8000'
     streams_endpoint = 'http://localhost:8001'
     poll_interval = '250ms'",
    "[stream.main]
     sink = 'webhook'
     [stream.main.webhook]
     url = 'https://example.com/hook'
     sign = false
     header_files = { Authorization = 'secret' }
     proxy = 'http://proxy.example.com:3128'
     endpoints.crm = { url = 'https://example.com/crm', sign = false, headers = { X-Tenant = 'acme' } }",
];

/// The new sinks, each with valid keys of its table.
const SINKS: &[(&str, &str)] = &[
    ("sqs", "region = 'eu-central-1', endpoint = 'http://localhost:4566', profile = 'relay'"),
    (
        "sns",
        "region = 'eu-central-1', endpoint = 'http://localhost:4566', profile = 'relay', message_bytes_max = '256KB'",
    ),
    ("eventbridge", "region = 'eu-central-1', source = 'shop', include_data = false"),
    ("rabbitmq", "url = 'amqps://relay@localhost/shop', password = 'p', exchange = 'e', message_bytes_max = '1MB'"),
    ("rabbitmq", "url = 'amqps://localhost', ca_file = 'secret', certificate_file = 'secret', key_file = 'secret'"),
    (
        "nats",
        "url = 'tls://localhost', token = 't', ca_file = 'secret', certificate_file = 'secret', key_file = 'secret'",
    ),
    ("nats", "url = 'nats://relay@localhost', password_file = 'secret'"),
    ("nats", "url = 'nats://localhost', credentials_file = 'secret'"),
    (
        "redis",
        "url = 'rediss://localhost', password = 'p', ca_file = 'secret', certificate_file = 'secret', key_file = 'secret'",
    ),
    ("redis", "url = 'redis://localhost', create_streams = true, length_max = 1000, message_bytes_max = '1MB'"),
    ("redis", "url = 'redis://localhost', wait_aof = true, wait_aof_replicas = 1"),
    ("postgres", "url = 'postgres://relay@localhost/reports', password_file = 'secret', table = 'received'"),
    ("postgres", "url_file = 'postgres.url', password = 'p', table = 'received'"),
    ("rabbitmq", "url_file = 'amqp.url', password_file = 'secret'"),
    ("nats", "url_file = 'nats.url', password = 'p'"),
    ("nats", "url = 'nats://localhost', token_file = 'secret'"),
    ("redis", "url_file = 'redis.url', password_file = 'secret'"),
];

#[test]
fn configuration_keys() {
    let sinks = SINKS.iter().map(|(sink, keys)| format!("[stream.main]\nsink = '{sink}'\n{sink} = {{ {keys} }}"));
    for config in CONFIGS.iter().map(ToString::to_string).chain(sinks) {
        let folder = Folder::new(&config);
        std::fs::write(folder.path().join("secret"), "0123456789abcdef0123456789abcdef").unwrap();
        for scheme in ["amqp", "nats", "postgres", "redis"] {
            std::fs::write(folder.path().join(format!("{scheme}.url")), format!("{scheme}://relay@localhost")).unwrap();
        }
        folder.run(&[("config print", 0, "")]);
    }
}

/// A running binary, which is killed when the test ends.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Listens on a loopback address that only this process uses, so that no other test takes a port that it gives up.
fn listen() -> TcpListener {
    TcpListener::bind((Ipv4Addr::from(0x7f80_0000 | std::process::id()), 0)).unwrap()
}

/// Returns the status and the body, or `None` if nothing listens yet.
fn http(address: SocketAddr, request: &str, token: &str, body: &str) -> Option<(u16, String)> {
    let (mut stream, mut response) = (TcpStream::connect(address).ok()?, String::new());
    let headers = format!("host: {address}\r\nauthorization: Bearer {token}\r\ncontent-type: application/json");
    let request = format!("{request} HTTP/1.0\r\n{headers}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    stream.read_to_string(&mut response).unwrap();
    Some((response[9..12].parse().unwrap(), response.split_once("\r\n\r\n").unwrap().1.into()))
}

const TOKEN: &str = "token-for-changes";
const READ_TOKEN: &str = "token-for-reading";

/// Each request with its body, its status and the fields of its response. The source has one dead event.
const ROUTES: &[(&str, &str, u16, &str)] = &[
    ("GET openapi.json", "", 200, "openapi"),
    ("GET session", "", 200, "version can_change has_token shows_payloads lists_only_stored_events streams"),
    ("GET overview", "", 200, "at health problems streams"),
    ("GET series?after=0", "", 200, "points"),
    ("GET events?type=*&aggregate=order&state=dead&stream=main&since=1h&limit=5", "", 200, "events/0 has_more errors"),
    ("GET events?error_pattern=*&header=tenant_id%3D7&until=2200-01-01T00:00:00Z", "", 200, "events/0/event_id"),
    (
        "GET events/ID",
        "",
        200,
        "event_id event_type aggregate_type aggregate_id written_at aggregate_seq schema_version content_type headers \
         destination payload payload_base64 payload_bytes payload_hidden streams failures",
    ),
    ("GET dead-letters", "", 200, "groups/0 is_truncated errors"),
    ("GET operations/retry?id=ID", "", 200, "total affected/dead unaffected"),
    ("GET operations/replay?id=ID&to=main&rate=10", "", 200, "total"),
    ("POST streams/main/pause", "{}", 200, "stream paused record"),
    ("POST streams/main/resume", r#"{"operator": "ada", "reason": "test"}"#, 200, "stream paused record"),
    ("POST operations/retry?state=dead", r#"{"expected": 0}"#, 409, "error hint"),
    ("POST operations/discard?state=dead", r#"{"expected": 1}"#, 200, "is_finished changed record"),
    ("GET operations?limit=5", "", 200, "operations/0 errors"),
    ("GET events?nonsense=1", "", 400, "error hint"),
    ("GET nonsense", "", 404, "error hint"),
];

const METRICS: &[&str] = &[
    "postbox_deliveries_total{",
    "postbox_delivery_attempts_bucket{",
    "postbox_paused_streams{",
    "postbox_slot_retained_bytes{",
    "postbox_lost_slots{",
    "postbox_spool_bytes{",
    r#"event_type="order.placed""#,
    r#"result="published""#,
    r#"result="dead""#,
    r#"destination=""#,
];

/// Answers one webhook request, and returns its head.
fn receive(receiver: &TcpListener) -> String {
    receiver.set_nonblocking(true).unwrap();
    let (mut stream, mut request) = (wait_for("a webhook request", || receiver.accept().ok()).0, Vec::new());
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    while !request.ends_with(b"\r\n\r\n{}") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        request.push(byte[0]);
    }
    stream.write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n").unwrap();
    String::from_utf8(request).unwrap().to_lowercase()
}

fn dashboard(address: SocketAddr) {
    let call = |request: &str, token: &str, body: &str| {
        wait_for("the dashboard", || http(address, &request.replace(' ', " /api/v1/"), token, body))
    };
    let id = wait_for("a dead event", || {
        let page: Value = call("GET events?state=dead", READ_TOKEN, "").1.parse().unwrap();
        page["events"][0]["event_id"].as_str().map(String::from)
    });
    assert_eq!(call("GET session", "wrong", "").0, 401);
    for (request, body, status, fields) in ROUTES {
        let response = call(&request.replace("ID", &id), TOKEN, body);
        assert_eq!(response.0, *status, "{request}: {}", response.1);
        assert_fields(response.1.as_bytes(), fields);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_on_the_wal() {
    let url = Postgres::shared(PgVersion::V15).create_database();
    let client = connect(&url).await;
    client.batch_execute(TABLE).await.unwrap();
    let source = format!(
        "relay.lease = '1m'
         source = {{ url = '{url}', type = 'wal', wal = {{ table = 'outbox', allow_unbounded_wal = true }} }}"
    );
    let settings = Folder::new(&format!("{source}\nstream.main.sink = 'stdout'")).settings();
    postbox_relay::migrate_with(&settings).await.unwrap();
    let mut options = WalOptions::new("outbox");
    options.allow_unbounded_wal = true;
    let admin = postbox_sources::open_table_admin(&Table::wal(&location(&url), options, MINUTE).unwrap());
    run_until(&settings, async || !admin.slots().await.unwrap().is_empty()).await;
    client.batch_execute(&format!("{ROW}; {}", ROW.replace("order.placed", "unrouted"))).await.unwrap();

    let listeners = [listen(), listen(), listen()];
    let [hook, metrics, api] = listeners.each_ref().map(|listener| listener.local_addr().unwrap());
    let [receiver, _, _] = { listeners };
    let folder = Folder::new(&format!(
        "{source}\nlog.format = 'json'\nhttp.listen = '{metrics}'
         dashboard = {{ listen = '{api}', token = '{TOKEN}', read_token = '{READ_TOKEN}' }}
         [stream.main]\nsink = 'webhook'\nroutes = [{{ event_type = 'order.*', topic = 'orders' }}]
         webhook = {{ url = 'http://{hook}/', allow_private = true, sign = false, headers = {{ X-Tenant = 'acme' }} }}"
    ));
    let log = folder.path().join("log");
    let _relay = Running(folder.command("relay").stderr(std::fs::File::create(&log).unwrap()).spawn().unwrap());
    let head = receive(&receiver);
    for header in ["aggregate-id: a%20b", "x-tenant: acme", "outbox_id: 1", "tenant_id: 7"] {
        assert!(head.contains(header), "no {header} in {head}");
    }
    dashboard(api);
    for metric in METRICS {
        wait_for(metric, || http(metrics, "GET /metrics", "", "").filter(|(_, text)| text.contains(metric)));
    }
    let slot = "0/slot/name 0/slot/created_by_postbox 0/slot/lost 0/slot/retained_bytes 0/slot/unconfirmed_bytes \
                0/slot/safe_bytes 0/slot/spool_bytes";
    folder.run(&[
        ("status --json", 0, slot),
        ("recover main --since 1h --yes", 0, ""),
        ("recover main --no-resend --yes", 0, ""),
    ]);
    let line = wait_for("the dead event in the log", || {
        let lines = std::fs::read_to_string(&log).unwrap();
        lines.lines().filter_map(|line| line.parse::<Value>().ok()).find(|line| line["event_id"].is_string())
    });
    assert_fields(line.to_string().as_bytes(), "timestamp level message stream aggregate error");
}
