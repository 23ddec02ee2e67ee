//! A program written against the release at commit a6feb5c: Rust API, SQL calls, configuration keys, flags, exit codes
//! and JSON fields. Never edit this file. If it stops compiling or passing, a change has broken users' programs.

#![allow(clippy::unwrap_used, deprecated)]

use postbox::schema::{Migration, Part};
use postbox::{Event, Inbox, Receipt};
use postbox_engine::{ClaimLimit, DeadPolicy, Group, Limits, Message, SendError, Sink, Stream};
use postbox_engine::{Envelope, RelayOptions, Retry, Route, Rule};
use postbox_relay::Stopped;
use postbox_relay::config::{Config, DeadName, RelaySection, SinkName, SourceSection};
use postbox_sources::admin::{Finding, Migrated};
use postbox_sources::{AnyAdmin, AnyGroup, AnySource, Databases, Location, SourceConfig, Told};
use postbox_testkit::services::{PgVersion, Postgres};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

const MINUTE: Duration = Duration::from_secs(60);

/// Struct literals and matches without a wildcard break when a field or a variant is added.
fn config(url: &str) -> Config {
    let Config { source: _, sources, relay: _, http, heartbeat, schemas, stream } = Config::default();
    let source = SourceSection {
        url: Some(url.into()),
        url_file: None,
        listen_url: None,
        password: None,
        password_file: None,
        schema: "postbox".into(),
        retention: 60 * MINUTE,
        archive: None,
        dead_retention: None,
    };
    let relay = RelaySection {
        name: None,
        lease: MINUTE,
        events_max: 100,
        bytes_max: 1 << 20,
        send_timeout: MINUTE,
        drain_timeout: MINUTE,
    };
    let (SinkName::Stdout | SinkName::Kafka | SinkName::Webhook) = stream["main"].sink;
    let (DeadName::Skip | DeadName::Block | DeadName::Halt) = stream["main"].dead;
    Config { source, sources, relay, http, heartbeat, schemas, stream }
}

fn location(url: &str) -> Location {
    Location { url: url.into(), listen_url: None, password: None, schema: "postbox".into() }
}

/// A user's own sink.
struct Channel(mpsc::UnboundedSender<Message>);

impl Sink for Channel {
    fn limits(&self) -> Limits {
        Limits { batch_max: 10, bytes_max: 1 << 20, in_flight_max: 1, keeps_key_order: true }
    }
    async fn send(&self, batch: &[Message]) -> Vec<Result<(), SendError>> {
        batch.iter().for_each(|message| self.0.send(message.clone()).unwrap());
        vec![Ok(()); batch.len()]
    }
    async fn check(&self) -> Result<(), SendError> {
        Ok(())
    }
}

/// Runs the engine until it has sent one event.
async fn relay_one(url: &str) -> Message {
    let source = SourceConfig {
        location: location(url),
        stream: "main".into(),
        relay: "released".into(),
        lease: MINUTE,
        retention: 60 * MINUTE,
        archive: None,
        dead_retention: None,
        begin: None,
        policy: DeadPolicy::Skip,
        letters: false,
        halts: false,
        told: Told::Print,
        shards: None,
    };
    let group = Databases::default().stream(&source).unwrap();
    let (AnyGroup::Undivided(_, _) | AnyGroup::Postgres(_, _, _)) = &group;
    let (AnySource::Memory(_) | AnySource::Postgres(_) | AnySource::Sqlite(_)) =
        group.source(0, 1, ClaimLimit { events_max: 1, bytes_max: 1 });
    let rule = Rule {
        aggregate_type: None,
        event_type: None,
        destination: None,
        topic: "shop.{aggregate_type}".into(),
        ignore: false,
        envelope: Envelope::Plain,
    };
    let options = RelayOptions {
        stream: "main".into(),
        events_max: 100,
        bytes_max: 1 << 20,
        retry: Retry { base: MINUTE, pause_max: MINUTE, attempts_max: 3, failing_max: None },
        halts: false,
        dead_topic: None,
        send_timeout: MINUTE,
        drain_timeout: MINUTE,
        seed: 1,
    };
    let ((sender, mut messages), mut first) = (mpsc::unbounded_channel(), None);
    let stream = Stream::new(group, Arc::new(Channel(sender)), Route::new(vec![rule]).unwrap(), options);
    let stop = async { first = tokio::time::timeout(3 * MINUTE, messages.recv()).await.unwrap() };
    let (Stopped::Clean | Stopped::LeaseKept | Stopped::Abandoned { in_flight: _ }) = stream.run(stop).await.unwrap();
    first.unwrap()
}

fn order() -> Event {
    Event::new("order", "42", "order.placed")
        .json(&json!({ "total": 10 }))
        .unwrap()
        .header("tenant_id", "7")
        .aggregate_seq(1)
}

fn assert_is_the_order(message: &Message) {
    assert_eq!((&*message.destination, message.body()), ("shop.order", Some(&br#"{"total":10}"#[..])));
    for header in ["event_id", "event_type", "aggregate_type", "aggregate_seq", "tenant_id"] {
        assert!(message.headers.iter().any(|(name, _)| name == header), "{header}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn on_postgresql() {
    let url = Postgres::shared(PgVersion::V15).create_database();
    let admin = postbox_sources::admin(&location(&url), 60 * MINUTE).unwrap();
    let (AnyAdmin::Postgres { .. } | AnyAdmin::Sqlite { .. }) = &admin;
    for Part { name, steps } in postbox::schema::POSTGRES {
        let Migration { version, template: _ } = steps[steps.len() - 1];
        assert_eq!(admin.migrate(name).await.unwrap(), Migrated { from: 0, to: version, retention_changed: false });
    }
    assert!(admin.check().await.iter().all(|Finding { ok, what: _, remedy: _ }| *ok));

    let (mut client, connection) = tokio_postgres::connect(&url, tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    let (tx, receipt) = (client.transaction().await.unwrap(), Receipt::new("place", "k1", "h1"));
    assert_eq!(receipt.begin(&tx).await.unwrap(), None);
    assert_eq!(postbox::next_seq(&tx, "order", "42").await.unwrap(), 1);
    let id = postbox::publish(&tx, &order()).await.unwrap();
    assert!(Inbox::new("billing").accept(&tx, id).await.unwrap());
    receipt.finish(&tx, "42").await.unwrap();
    tx.commit().await.unwrap();
    assert_is_the_order(&relay_one(&url).await);

    for (sql, expected) in [
        ("SELECT postbox.accept('billing', 'ID')", "false"),
        ("SELECT postbox.accept_in_order('billing', 'order', '42', 2, 'ID')", "gap"),
        ("SELECT postbox.accept_newer('search', 'order', '42', 5)", "true"),
        ("SELECT response FROM postbox.begin_request('place', 'k1', 'h1')", "42"),
        ("SELECT count(*) FROM postbox.audit('order', '42', 'paid', '{}')", "1"),
        (
            "SELECT (stream, shard, state, attempts, error, published_at >= written_at) FROM postbox.trace('ID')",
            "(main,0,published,1,,t)",
        ),
        ("SELECT postbox.publish('order', '42', 'order.paid', '{}') IS NULL", "false"),
        (
            "SELECT postbox.publish('a', '1', 't', payload_binary => 'x', headers => '{}', ordered => true) IS NULL",
            "false",
        ),
        (
            "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('a', '1', 't', '1') RETURNING content_type",
            "application/json",
        ),
        ("SELECT (stream, pending, retry, waiting, delayed, dead, last_error) FROM postbox.lag", "(main,3,0,0,0,0,)"),
    ] {
        let sql = format!("WITH q (value) AS ({}) SELECT value::text FROM q", sql.replace("ID", &id.to_string()));
        assert_eq!(client.query_one(&sql, &[]).await.unwrap().get::<_, &str>(0), expected, "{sql}");
    }
    command_line(&url, &id.to_string());
}

#[tokio::test(flavor = "multi_thread")]
async fn on_sqlite() {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}/shop.db", folder.path().display());
    postbox_relay::migrate(&config(&url)).await.unwrap();
    assert_eq!(postbox_relay::run(&config(&url), async {}).await.unwrap(), Stopped::Clean);
    let mut file = rusqlite::Connection::open(folder.path().join("shop.db")).unwrap();
    let tx = file.transaction().unwrap();
    let id = postbox::rusqlite::publish(&tx, &order()).unwrap().to_string();
    tx.commit().unwrap();
    assert_is_the_order(&relay_one(&url).await);
    let sql = "SELECT state || pending FROM postbox_trace JOIN postbox_lag USING (stream) WHERE event_id = ?1";
    assert_eq!(file.query_row(sql, [&id], |row| row.get::<_, String>(0)).unwrap(), "published0");
    command_line(&url, &id);
}

const CONFIG: &str = r#"
source = { schema = "postbox", retention = "1h", dead_retention = "90d" }
relay = { name = "r", lease = "10s", events_max = 100, bytes_max = "8MB", send_timeout = "30s", drain_timeout = "10s" }
http = { listen = "off" }
[stream.main]
sink = "stdout"
dead = "block"
dead_topic = "dead"
begin = "oldest"
shards = 1
routes = [{ event_type = "audit.*", ignore = true }, { topic = "{aggregate_type}", envelope = "cloudevents-binary" }]
retry = { base = "200ms", pause_max = "5m", attempts_max = 17, failing_max = "1d" }
"#;

/// Each command with its exit code and the fields of its JSON.
const COMMANDS: &[(&str, i32, &str)] = &[
    ("migrate outbox inbox requests audit", 0, ""),
    ("migrate --print", 0, ""),
    ("config print", 0, ""),
    ("check --json", 0, "ok what remedy"),
    ("publish order 7 order.placed {} --header a=b --destination t --json", 0, "event_id"),
    (
        "status --json",
        0,
        "source stream shard owner oldest_unpublished_s oldest_pending_s pending pending_is_estimate retry waiting delayed \
         dead replay oldest_held_s oldest_dead_s last_settled_s oldest_bin_s retention_waits_s last_error",
    ),
    ("trace ID --json", 0, "stream state written_at sent_at published_at relay attempts error operator"),
    (
        "events list --stream main --state published --type order.* --aggregate order/42 --since 1h --limit 5 --json",
        0,
        "stream event_id event_type aggregate_type aggregate_id state attempts written_at error",
    ),
    (
        "events show ID --json",
        0,
        "event_id event_type aggregate_type aggregate_id aggregate_seq schema_version content_type headers destination \
         written_at payload payload_base64 streams",
    ),
    ("events replay ID --dry-run", 0, ""),
    ("events replay ID --rate 10/s --why test --yes", 0, ""),
    ("events discard --state replay --yes", 0, ""),
    ("events log --json", 0, "id at verb stream selection events who why"),
    ("rebase --yes", 0, ""),
    ("retire main --yes", 1, ""),
    ("trace nonsense", 2, ""),
    ("events retry --state dead --yes", 3, ""),
];

fn command_line(url: &str, id: &str) {
    let config = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&config, CONFIG).unwrap();
    for (line, code, fields) in COMMANDS {
        let mut postbox = std::process::Command::new(env!("CARGO_BIN_EXE_postbox"));
        postbox.env_clear().env("POSTBOX__SOURCE__URL", url).arg("--config").arg(config.path());
        let output = postbox.args(line.replace("ID", id).split(' ')).output().unwrap();
        assert_eq!(output.status.code(), Some(*code), "{line}: {output:?}");
        for field in fields.split_whitespace() {
            let printed: Value = serde_json::from_slice(&output.stdout).unwrap();
            assert!(printed.get(0).unwrap_or(&printed).get(field).is_some(), "{line}: no {field} in {printed}");
        }
    }
}
