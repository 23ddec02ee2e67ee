//! The tables of other libraries. Each has a file in `tests/fixtures/tables`, with sample rows and the expected messages.
//!
//! A preset is the built-in column mapping for one library's table. `check` asserts the exit code of `postbox check` (3 for
//! a problem) and words in its output. `relay_once(n)` runs a relay until it has printed n messages and no row is pending.

use super::{Shop, messages};
use postbox_testkit::services::{Kafka, PgVersion, Postgres};
use serde::Deserialize;
use serde_json::Value;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Fixture {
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

impl Fixture {
    fn install(shop: &Shop, preset: &str) -> Fixture {
        let path = format!("{}/tests/fixtures/tables/{preset}.toml", env!("CARGO_MANIFEST_DIR"));
        let text = std::fs::read_to_string(path).unwrap();
        let fixture = Fixture { preset: preset.into(), ..toml::from_str(&text).unwrap() };

        shop.sql(&fixture.sql);
        fixture.configure(shop, "", "sink = 'stdout'");
        shop.folder.ok(&["migrate"]);
        fixture
    }

    fn configure(&self, shop: &Shop, keys: &str, stream: &str) {
        let kind = if self.is_event_store { "event_store" } else { "table" };
        let Fixture { preset, keys: own_keys, .. } = self;

        shop.write_config(&format!(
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

fn assert_delivers(shop: &Shop, preset: &str) {
    let fixture = Fixture::install(shop, preset);
    if let Some(line) = &fixture.on_rabbitmq {
        fixture.configure(shop, "", &on_rabbitmq());
        let preview = shop.folder.run(&["check"]).stdout;
        assert!(preview.contains(line), "{preview}");
        fixture.configure(shop, "", "sink = 'stdout'");
    }

    shop.check(0, &[&format!("preset {preset}: "), "would become this message"]);
    let expected: Vec<Value> = serde_json::from_str(&fixture.messages).unwrap();
    let relay = shop.folder.leading_relay();
    // `messages` waits for at least this many. The second call, once nothing is pending, also sees any surplus.
    messages(&relay, expected.len());
    shop.wait_for_status("pending", 0);
    let sent = messages(&relay, expected.len());

    assert_eq!(sent.len(), expected.len(), "{sent:#?}");
    for message in &expected {
        assert!(sent.iter().any(|sent| contains(sent, message)), "{message} is not among {sent:#?}");
    }
    assert_eq!(shop.folder.json(&["status", "--json"])[0]["dead"], 0);
    if let Some([sql, result]) = &fixture.afterwards {
        assert_eq!(shop.sql(sql), *result);
    }
    relay.stop();
}

fn on_rabbitmq() -> String {
    use postbox_testkit::brokers::rabbitmq::{RabbitMq, url};
    format!("sink = 'rabbitmq'\nrabbitmq.url = '{}'", url(RabbitMq::shared().unwrap().port))
}

/// Defines one test for each preset, on the server that `Shop::$server` starts.
macro_rules! presets {
    ($server:ident: $($name:ident)*) => {
        mod $server {
            $(
                #[test]
                fn $name() {
                    super::assert_delivers(&super::Shop::$server(), &stringify!($name).replace('_', "-"));
                }
            )*
        }
    };
}

presets!(postgres: axon brighter cap django_outbox_pattern eventuate_tram marten masstransit message_db namastack
    pg_transactional_outbox sbmt_outbox spring_modulith symfony_messenger watermill);
presets!(mysql: brighter cap django_outbox_pattern eventuate_tram masstransit namastack sbmt_outbox spring_modulith
    symfony_messenger);

#[test]
fn a_library_table_is_not_read_by_its_names_alone() {
    let shop = Shop::postgres();
    let fixture = Fixture::install(&shop, "pg-transactional-outbox");

    // Without a preset or a mapping, the table is refused, because the library's rows follow rules of their own.
    shop.configure("", "");
    shop.check(3, &["has the columns of pg-transactional-outbox", "preset = \"pg-transactional-outbox\""]);
    shop.folder.run_relay(&[]).failed_with(1, &["has the columns of"]);

    // A mapping by hand reduces that to a warning, which `preset = 'none'` silences.
    shop.configure("payload = 'payload'", "");
    shop.check(0, &["warning: the table has the columns of"]);

    shop.configure("preset = 'none'", "");
    assert!(!shop.check(0, &["1 row (up to ", "would not, because of abandoned_at"]).contains("has the columns of"));

    // Explicit keys override the preset. The fixture's pending row is sent and deleted, but its abandoned row must stay.
    fixture.configure(
        &shop,
        "payload = 'payload'\ndone = 'delete'\npending = 'processed_at IS NULL'",
        "sink = 'stdout'",
    );
    assert_eq!(shop.relay_once(1)[0]["payload"]["no"], 1);
    assert_eq!(shop.sql("SELECT count(*) || ' ' || count(abandoned_at) FROM outbox"), "1 1");
}

#[test]
fn a_preset_that_does_not_fit_is_refused() {
    let shop = Shop::postgres();
    shop.install("", "");

    // A typo, an event store's preset and an unsupported library are configuration errors, with exit code 2. `cap` is
    // valid, but this table lacks its columns.
    for (preset, code, words) in [
        ("kap", 2, "use one of axon"),
        ("marten", 2, "type = \"event_store\""),
        ("wolverine", 2, "own binary format"),
        ("cap", 3, "which the table of CAP has"),
    ] {
        shop.configure(&format!("preset = '{preset}'"), "");
        shop.check(code, &[words]);
    }
}

#[test]
fn tables_that_hold_no_messages_are_refused_with_the_reason() {
    let shop = Shop::postgres();
    shop.install("", "");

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
        shop.sql(&format!("DROP TABLE outbox; CREATE TABLE outbox (id uuid PRIMARY KEY, {columns})"));
        shop.configure("done = 'delete'\npending = 'true'", "");
        shop.check(3, &["cannot relay", reason]);
    }
}

#[test]
fn the_printed_grants_cover_large_objects_and_sequences() {
    let shop = Shop::postgres();
    // Axon's table keeps its payloads in large objects, and takes its positions from a sequence.
    Fixture::install(&shop, "axon");

    let role = format!("relay_{}", shop.database);
    shop.sql(&format!("CREATE ROLE {role} LOGIN PASSWORD 'secret'"));
    shop.sql(&shop.folder.ok(&["migrate", "--print", "--roles", &role]).stdout);

    let port = Postgres::shared(PgVersion::installed()).port();
    let url = format!("postgres://{role}:secret@127.0.0.1:{port}/{}", shop.database);
    let shop = Shop { folder: shop.folder.env("DATABASE_URL", &url), ..shop };

    assert!(!shop.check(0, &["body: {\"no\":1}"]).contains("may not read"));
    assert_eq!(shop.relay_once(2).len(), 2);
}

#[test]
fn a_row_names_its_exchange_and_an_integer_header_stays_one() {
    use lapin::types::AMQPValue;
    let shop = Shop::postgres();
    let exchange = format!("Axon.{}", shop.database);
    // `destination` is an SQL expression, so a constant needs the inner quotes.
    let keys = format!("destination = \"'/exchanges/{exchange}'\"");
    Fixture::install(&shop, "axon").configure(&shop, &keys, &on_rabbitmq());
    shop.check(3, &[&format!("the exchange \"{exchange}\" does not exist")]);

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
        shop.relay_once(0);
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

    let shop = Shop::postgres();
    let kafka = Kafka::shared();
    kafka.create_topic(&shop.database, 1, &[]).unwrap();
    let stream = format!("sink = 'kafka'\nkafka.brokers = '{}'", kafka.bootstrap());
    let keys = format!("destination = \"'{}'\"\nfilter = 'global_index = 1'", shop.database);

    let fixture = Fixture::install(&shop, "axon");
    // The preset's messages depend on the sink, so one source cannot serve both Kafka and stdout.
    fixture.configure(&shop, &keys, &format!("{stream}\n[stream.other]\nsink = 'stdout'"));
    shop.check(3, &["other messages for each kind of broker"]);

    fixture.configure(&shop, &keys, &stream);
    shop.relay_once(0);

    let mut client = rdkafka::ClientConfig::new();
    let consumer: BaseConsumer =
        client.set("bootstrap.servers", kafka.bootstrap()).set("group.id", "none").create().unwrap();
    let mut partitions = rdkafka::TopicPartitionList::new();
    partitions.add_partition_offset(&shop.database, 0, rdkafka::Offset::Beginning).unwrap();
    consumer.assign(&partitions).unwrap();

    let record = consumer.poll(crate::support::harness::DEADLINE).unwrap().unwrap();
    let header = |name| record.headers().unwrap().iter().find(|header| header.key == name).unwrap().value.unwrap();
    // The fixture's first row has the sequence number 4, and the time 2026-01-02T03:04:05.678Z.
    assert_eq!(header("axon-message-aggregate-seq"), 4_i64.to_be_bytes());
    assert_eq!(header("axon-message-timestamp"), 1_767_323_045_678_i64.to_be_bytes());
}

on_both_servers!(djangos_routing_key_can_have_a_slash);

fn djangos_routing_key_can_have_a_slash(shop: &Shop) {
    let fixture = Fixture::install(shop, "django-outbox-pattern");
    shop.sql("UPDATE published SET destination = '/exchange/a%2Fb/c%2Fd'");
    fixture.configure(shop, "", "sink = 'rabbitmq'\nrabbitmq.url = 'amqp://127.0.0.1:1'");

    // The library stores STOMP destinations, which escape every slash in a name. postbox escapes only those of the exchange.
    // The check fails because no broker listens, but it still prints the sample message.
    shop.check(3, &["destination: /exchanges/a%2Fb/c/d"]);
}
