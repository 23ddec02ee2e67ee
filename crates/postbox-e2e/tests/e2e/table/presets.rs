//! The tables of other libraries. Each has a file in `tests/fixtures/tables`, with sample rows and the expected messages.
//!
//! A preset is the built-in column mapping for one library's table. `check` asserts the exit code of `postbox check` (3 for
//! a problem) and words in its output. `relay_once(n)` runs a relay until it has printed n messages and no row is pending.

use super::{TableSite, messages};
use crate::support::site::Server;
use postbox_testkit::services::Kafka;
use serde::Deserialize;
use serde_json::Value;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PresetFile {
    #[serde(default)]
    is_event_store: bool,
    /// The keys that are needed besides `preset`.
    keys: String,
    /// A line of the sample message that `postbox check` prints if the sink is RabbitMQ.
    on_rabbitmq: Option<String>,
    sql: String,
    /// A JSON list. A message can have further members, except those that are null here.
    messages: String,
    /// A query and its result once the messages are sent.
    afterwards: Option<[String; 2]>,
    #[serde(skip)]
    preset: String,
}

impl PresetFile {
    fn install(site: &TableSite, preset: &str) -> PresetFile {
        let path = format!("{}/tests/fixtures/tables/{preset}.toml", env!("CARGO_MANIFEST_DIR"));
        let text = std::fs::read_to_string(path).unwrap();
        let file = PresetFile { preset: preset.into(), ..toml::from_str(&text).unwrap() };

        site.sql(&file.sql);
        file.configure(site, "", "sink = 'stdout'");
        site.folder.ok(&["migrate"]);
        file
    }

    fn configure(&self, site: &TableSite, keys: &str, stream: &str) {
        let kind = if self.is_event_store { "event_store" } else { "table" };
        let PresetFile { preset, keys: own_keys, .. } = self;

        site.write_config(&format!(
            "source.type = '{kind}'\n[source.{kind}]\npreset = '{preset}'\n{own_keys}\n{keys}\n[stream.main]\n{stream}"
        ));
    }
}

fn contains(actual: &Value, expected: &Value) -> bool {
    match expected {
        Value::Object(members) => members.iter().all(|(name, value)| contains(&actual[name], value)),
        _ => actual == expected,
    }
}

fn assert_delivers(site: &TableSite, preset: &str) {
    let file = PresetFile::install(site, preset);
    if let Some(line) = &file.on_rabbitmq {
        file.configure(site, "", &on_rabbitmq());
        let preview = site.folder.run(&["check"]).stdout;
        assert!(preview.contains(line), "{preview}");
        file.configure(site, "", "sink = 'stdout'");
    }

    site.folder.check(0, &[&format!("preset {preset}: "), "would become this message"]);
    let expected: Vec<Value> = serde_json::from_str(&file.messages).unwrap();
    let relay = site.folder.leading_relay();
    // `messages` waits for at least this many. The second call, once nothing is pending, also sees any surplus.
    messages(&relay, expected.len());
    site.wait_for_status("pending", 0);
    let sent = messages(&relay, expected.len());

    assert_eq!(sent.len(), expected.len(), "{sent:#?}");
    for message in &expected {
        assert!(sent.iter().any(|sent| contains(sent, message)), "{message} is not among {sent:#?}");
    }
    assert_eq!(site.folder.status()["dead"], 0);
    if let Some([sql, result]) = &file.afterwards {
        assert_eq!(site.sql(sql), *result);
    }
    relay.stop();
}

fn on_rabbitmq() -> String {
    use postbox_testkit::brokers::rabbitmq::{RabbitMq, url};
    format!("sink = 'rabbitmq'\nrabbitmq.url = '{}'", url(RabbitMq::shared().unwrap().port))
}

/// Defines one test for each preset, in the module `$module`.
macro_rules! presets {
    ($module:ident on $server:ident: $($name:ident)*) => {
        mod $module {
            $(
                #[test]
                fn $name() {
                    let site = super::TableSite::new(super::Server::$server);
                    super::assert_delivers(&site, &stringify!($name).replace('_', "-"));
                }
            )*
        }
    };
}

presets!(postgres on Postgres: axon brighter cap django_outbox_pattern eventuate_tram marten masstransit message_db
    namastack pg_transactional_outbox sbmt_outbox spring_modulith symfony_messenger watermill);
presets!(mysql on MySql: brighter cap django_outbox_pattern eventuate_tram masstransit namastack sbmt_outbox
    spring_modulith symfony_messenger);

#[test]
fn a_library_table_is_not_read_by_its_names_alone() {
    let site = TableSite::new(Server::Postgres);
    let file = PresetFile::install(&site, "pg-transactional-outbox");

    // Without a preset or a mapping, the table is refused, because the library's rows follow rules of their own.
    site.configure("", "");
    site.folder.check(3, &["has the columns of pg-transactional-outbox", "preset = \"pg-transactional-outbox\""]);
    site.folder.run_relay(&[]).failed_with(1, &["has the columns of"]);

    // A mapping by hand reduces that to a warning, which `preset = 'none'` silences.
    site.configure("payload = 'payload'", "");
    site.folder.check(0, &["WARN  the table has the columns of"]);

    site.configure("preset = 'none'", "");
    assert!(
        !site.folder.check(0, &["1 row (up to ", "would not, because of abandoned_at"]).contains("has the columns of")
    );

    // Explicit keys override the preset. The fixture's pending row is sent and deleted, but its abandoned row must stay.
    file.configure(&site, "payload = 'payload'\ndone = 'delete'\npending = 'processed_at IS NULL'", "sink = 'stdout'");
    assert_eq!(site.relay_once(1)[0]["payload"]["no"], 1);
    assert_eq!(site.sql("SELECT count(*) || ' ' || count(abandoned_at) FROM outbox"), "1 1");
}

#[test]
fn a_preset_that_does_not_fit_is_refused() {
    let site = TableSite::new(Server::Postgres);
    site.install("", "");

    // A typo, an event store's preset and an unsupported library are configuration errors, with exit code 2. `cap` is
    // valid, but this table lacks its columns.
    for (preset, code, words) in [
        ("kap", 2, "use one of axon"),
        ("marten", 2, "type = \"event_store\""),
        ("wolverine", 2, "own binary format"),
        ("cap", 3, "which the table of CAP has"),
    ] {
        site.configure(&format!("preset = '{preset}'"), "");
        site.folder.check(code, &[words]);
    }
}

#[test]
fn tables_that_hold_no_messages_are_refused_with_the_reason() {
    let site = TableSite::new(Server::Postgres);
    site.install("", "");

    // These are the columns of Wolverine, NServiceBus and Gruelbox's transaction-outbox.
    for (columns, reason) in [
        (
            "owner_id int, destination text, deliver_by timestamptz, body bytea, message_type text",
            "Wolverine's own binary format",
        ),
        (
            r#""MessageId" text, "Dispatched" bool, "PersistenceVersion" text, "Operations" jsonb"#,
            "one incoming message",
        ),
        ("invocation text, nextattempttime timestamp, processed bool, topic text", "a Java method call"),
    ] {
        site.sql(&format!("DROP TABLE outbox; CREATE TABLE outbox (id uuid PRIMARY KEY, {columns})"));
        site.configure("done = 'delete'\npending = 'true'", "");
        site.folder.check(3, &["cannot relay", reason]);
    }
}

#[test]
fn the_printed_grants_cover_large_objects_and_sequences() {
    let mut site = TableSite::new(Server::Postgres);
    // Axon's table keeps its payloads in large objects, and takes its positions from a sequence.
    PresetFile::install(&site, "axon");

    let role = format!("relay_{}", site.database);
    site.sql(&format!("CREATE ROLE {role} LOGIN PASSWORD 'secret'"));
    site.sql(&site.folder.ok(&["migrate", "--print", "--roles", &role]).stdout);

    let port = site.postgres().port();
    let url = format!("postgres://{role}:secret@127.0.0.1:{port}/{}", site.database);
    site.folder.set_env("DATABASE_URL", &url);

    assert!(!site.folder.check(0, &["body: {\"no\":1}"]).contains("may not read"));
    assert_eq!(site.relay_once(2).len(), 2);
}

#[test]
fn a_row_names_its_exchange_and_an_integer_header_stays_one() {
    use lapin::types::AMQPValue;
    let site = TableSite::new(Server::Postgres);
    let exchange = format!("Axon.{}", site.database);
    // `destination` is an SQL expression, so a constant needs the inner quotes.
    let keys = format!("destination = \"'/exchanges/{exchange}'\"");
    PresetFile::install(&site, "axon").configure(&site, &keys, &on_rabbitmq());
    site.folder.check(3, &[&format!("the exchange \"{exchange}\" does not exist")]);

    postbox_testkit::run_rule(async {
        let queue = postbox_testkit::brokers::rabbitmq::Queue::shared().await.unwrap();
        let channel = &queue.channel;
        let name = queue.name.as_str();
        let kind = lapin::ExchangeKind::Fanout;
        channel.exchange_declare(exchange.as_str().into(), kind, Default::default(), Default::default()).await.unwrap();
        channel
            .queue_bind(name.into(), exchange.as_str().into(), "".into(), Default::default(), Default::default())
            .await
            .unwrap();

        // A relay that sends to a broker prints no messages.
        site.relay_once(0);
        let mut numbers = Vec::new();
        while let Some(message) = channel.basic_get(name.into(), Default::default()).await.unwrap() {
            let headers = message.properties.headers().clone().unwrap();
            numbers.extend(headers.inner().get("axon-message-aggregate-seq").cloned());
        }
        // The fixture's first event has the sequence number 4. Its second belongs to no aggregate, and lacks the header.
        assert_eq!(numbers, [AMQPValue::LongLongInt(4)]);
    });
}

#[test]
fn kafka_gets_an_integer_header_as_eight_bytes() {
    use rdkafka::consumer::{BaseConsumer, Consumer};
    use rdkafka::message::{Headers, Message};

    let site = TableSite::new(Server::Postgres);
    let kafka = Kafka::shared();
    kafka.create_topic(&site.database, 1, &[]).unwrap();
    let stream = format!("sink = 'kafka'\nkafka.brokers = '{}'", kafka.bootstrap());
    let keys = format!("destination = \"'{}'\"\nfilter = 'global_index = 1'", site.database);

    let file = PresetFile::install(&site, "axon");
    // The preset's messages depend on the sink, so one source cannot serve both Kafka and stdout.
    file.configure(&site, &keys, &format!("{stream}\n[stream.other]\nsink = 'stdout'"));
    site.folder.check(3, &["other messages for each kind of broker"]);

    file.configure(&site, &keys, &stream);
    site.relay_once(0);

    let mut client = rdkafka::ClientConfig::new();
    let consumer: BaseConsumer =
        client.set("bootstrap.servers", kafka.bootstrap()).set("group.id", "none").create().unwrap();
    let mut partitions = rdkafka::TopicPartitionList::new();
    partitions.add_partition_offset(&site.database, 0, rdkafka::Offset::Beginning).unwrap();
    consumer.assign(&partitions).unwrap();

    let record = consumer.poll(crate::support::harness::DEADLINE).unwrap().unwrap();
    let header = |name| record.headers().unwrap().iter().find(|header| header.key == name).unwrap().value.unwrap();
    // The fixture's first row has the sequence number 4, and the time 2026-01-02T03:04:05.678Z.
    assert_eq!(header("axon-message-aggregate-seq"), 4_i64.to_be_bytes());
    assert_eq!(header("axon-message-timestamp"), 1_767_323_045_678_i64.to_be_bytes());
}

on_both_servers!(djangos_routing_key_can_have_a_slash);

fn djangos_routing_key_can_have_a_slash(site: &TableSite) {
    let file = PresetFile::install(site, "django-outbox-pattern");
    site.sql("UPDATE published SET destination = '/exchange/a%2Fb/c%2Fd'");
    file.configure(site, "", "sink = 'rabbitmq'\nrabbitmq.url = 'amqp://127.0.0.1:1'");

    // The library stores STOMP destinations, which escape every slash in a name. postbox escapes only those of the exchange.
    // The check fails because no broker listens, but it still prints the sample message.
    site.folder.check(3, &["destination: /exchanges/a%2Fb/c/d"]);
}
