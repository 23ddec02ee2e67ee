//! JSON goes into the outbox, and Confluent's own deserializers read it from Kafka. The reverse goes through a receiver.
//!
//! Apicurio is the schema registry. A receiver moves a broker's messages into a consumer's queue table. `Billing` is that
//! consumer's database.

use super::{Billing, fixture, publish};
use crate::support::site::{Server, Site};
use postbox_testkit::brokers::apicurio;
use postbox_testkit::services::Kafka;
use serde_json::{Value, json};

/// One event type for each schema format, with its payload. The id, 2^53 + 1, and the total would both lose digits in a
/// conversion to `f64`. `mark` is the bytes 0 and 255 in base64.
const EVENTS: [(&str, &str); 3] = [
    (
        "avro",
        r#"{"id": 9007199254740993, "total": 12345678901234567890.10, "at": "2026-01-31T09:30:00.123Z", "state": "PAID",
            "lines": [{"sku": "Zoë", "count": 2}], "notes": {"b": "1", "a": null}, "mark": "AP8="}"#,
    ),
    ("json", r#"{"id": 9007199254740993}"#),
    (
        "protobuf",
        r#"{"id": 9007199254740993, "at": "2026-01-31T09:30:00.123Z", "state": "PAID", "lines": [{"sku": "Zoë", "count": 2}],
            "notes": {"b": "1", "a": ""}, "price": 19.5}"#,
    ),
];

/// An outbox on SQLite, a new Kafka topic, and the registry's URL.
struct Apicurio {
    outbox: Site,
    topic: String,
    url: String,
}

impl Apicurio {
    fn new() -> Apicurio {
        let topic = crate::kafka::topic_name();
        Kafka::shared().create_topic(&topic, 1, &[]).unwrap();
        Apicurio { outbox: Site::outbox(Server::Sqlite), topic, url: apicurio::url().unwrap() }
    }

    /// `registry` has the keys besides the URL.
    fn stream(&self, registry: &str) -> String {
        format!(
            "source.url = 'sqlite:postbox.db'\n\
             [stream.main]\nsink = 'kafka'\nroutes = [{{ topic = '{}' }}]\nkafka.brokers = '{}'\n\
             [stream.main.registry]\nurl = '{}'\n{registry}\n",
            self.topic,
            Kafka::shared().bootstrap(),
            self.url
        )
    }

    fn consumer(&self, billing: &Billing) -> String {
        let broker = format!(
            "from = 'kafka'\ntopics = ['{0}']\ngroup = '{0}'\nkafka.brokers = '{1}'",
            self.topic,
            Kafka::shared().bootstrap()
        );
        billing.configuration(&broker, &format!("url = '{}'", self.url))
    }

    /// Runs `confluent.py`, and returns its lines of JSON. `read` takes a number of messages, and `write` the events.
    fn python(&self, verb: &str, argument: &str) -> Vec<Value> {
        let mut python = std::process::Command::new(apicurio::confluent_python().unwrap());
        let brokers = Kafka::shared().bootstrap();
        python.arg(fixture("confluent.py")).args([verb, &brokers, &self.url, &self.topic, argument]);

        let output = python.current_dir(self.outbox.folder.path()).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap().lines().map(|line| line.parse().unwrap()).collect()
    }
}

/// The registry's keys for the three event types. `subjects` is the strategy for naming their subjects.
fn all_formats(subjects: &str) -> String {
    format!(
        "subjects = '{subjects}'\nschemas = [{{ event_type = 'avro', file = {:?} }}, {{ event_type = 'json', file = {:?} }},\n\
         {{ event_type = 'protobuf', file = {:?}, record = 'Order' }}]",
        fixture("order.avsc"),
        fixture("order.json"),
        fixture("order.proto")
    )
}

fn assert_received_as_published(billing: &Billing) {
    for ([state, event_type, media_type, payload], (name, published)) in billing.wait_for(3).into_iter().zip(EVENTS) {
        // No worker runs, so a decoded event stays pending.
        assert_eq!([state, event_type, media_type], ["pending", name, "application/json"]);
        assert!(name != "avro" || payload.contains("12345678901234567890.10"), "{payload}");
        // The query uses PostgreSQL's `escape` encoding, which prints non-ASCII bytes in octal.
        let payload = payload.replace(r"\303\253", "ë");
        assert_eq!(payload.parse::<Value>().unwrap(), published.parse::<Value>().unwrap());
    }
}

#[test]
fn an_independent_client_reads_what_was_published_as_json() {
    let setup = Apicurio::new();
    let billing = Billing::new();
    let outbox = &setup.outbox;
    let folder = &outbox.folder;
    outbox.write_config(&(setup.stream(&all_formats("topic-record")) + &setup.consumer(&billing)));
    folder.ok(&["migrate"]);
    for (event_type, payload) in EVENTS {
        publish(outbox, "1", event_type, payload);
    }

    // The schemas are not registered yet, so nothing can be sent. The dry run must not change that.
    folder.run(&["relay", "--once"]).failed_with(3, &["postbox schema register"]);
    let preview = folder.ok(&["schema", "register", "--dry-run"]).stdout;
    assert!(preview.contains(&format!("subject {}-shop.v1.Order", setup.topic)));
    outbox.check_reports(&["is not registered"]);

    assert_eq!(folder.ok(&["schema", "register"]).stdout.matches("registered as schema").count(), 3);
    assert_eq!(folder.ok(&["schema", "register"]).stdout.matches("already has it").count(), 3);
    assert!(folder.ok(&["check"]).stdout.contains("recent events that fit their schemas: 3"));

    folder.ok(&["events", "retry", "--stream", "main", "--yes"]);
    folder.ok(&["relay", "--once"]);
    folder.ok(&["events", "replay", "--since", "1h", "--yes"]);
    folder.ok(&["relay", "--once"]);

    let read = setup.python("read", "6");
    assert_eq!(read[..3], read[3..], "a replay has the same bytes");
    let lines = json!([{ "sku": "Zoë", "count": 2 }]);
    // These are Python's forms: `str()` of a decimal, a time and bytes, and Protobuf's JSON with 64-bit integers as strings.
    let avro = json!({ "id": 9007199254740993u64, "total": "12345678901234567890.10", "at": "2026-01-31 09:30:00.123000+00:00",
        "state": "PAID", "lines": lines, "notes": { "b": "1", "a": null }, "mark": r"b'\x00\xff'" });
    let protobuf = json!({ "id": "9007199254740993", "at": "2026-01-31T09:30:00.123Z", "state": "PAID", "lines": lines,
        "notes": { "b": "1", "a": "" }, "price": 19.5 });
    assert_eq!([0, 1, 2].map(|n| &read[n]["value"]), [&avro, &json!({ "id": 9007199254740993u64 }), &protobuf]);

    let _receiver = folder.start(&["receive"]);
    assert_received_as_published(&billing);
}

#[test]
fn a_receiver_decodes_what_an_independent_client_has_written() {
    let setup = Apicurio::new();
    let billing = Billing::new();
    setup.python("write", &json!(EVENTS).to_string());
    setup.outbox.write_config(&setup.consumer(&billing));
    setup.outbox.folder.ok(&["migrate"]);

    // The script also encodes the key `Zoë` with Avro. A binary number can look the same, so without `encoded_keys` the
    // receiver does not guess, and stores the events as dead.
    let receiver = setup.outbox.folder.start(&["receive"]);
    receiver.stderr.wait_for("set registry.encoded_keys");
    billing.wait_for(3);
    receiver.stop();

    setup.outbox.write_config(&(setup.consumer(&billing) + "encoded_keys = true"));
    setup.outbox.folder.ok(&["events", "retry", "--consumer", "billing", "--yes"]);
    let _receiver = setup.outbox.folder.start(&["receive"]);
    let sql = "SELECT DISTINCT aggregate_id FROM postbox.queue_event";
    let keys = || billing.site.sql(sql);
    crate::support::harness::until("the keys are decoded", || keys() == [["Zoë"]]);
    assert_received_as_published(&billing);
}

#[test]
fn a_version_or_a_reference_names_a_schema_of_another_team() {
    let setup = Apicurio::new();
    let outbox = &setup.outbox;
    let folder = &outbox.folder;
    let topic = &setup.topic;

    std::fs::write(folder.file("text.avsc"), r#"["null", "string"]"#).unwrap();
    let list = r#"{"type": "record", "name": "List", "fields": [{"name": "line", "type": "shop.Line"}]}"#;
    std::fs::write(folder.file("list.avsc"), list).unwrap();
    let line = r#"{"type": "record", "name": "shop.Line",
        "fields": [{"name": "sku", "type": "string"}, {"name": "count", "type": "int"}]}"#;
    std::fs::write(folder.file("line.avsc"), line).unwrap();

    // This configuration plays the other team. It only registers the schemas, so its event types do not matter.
    let reference = format!("{{ name = 'shop.Line', subject = '{topic}-line', version = 1 }}");
    outbox.write_config(&setup.stream(&format!(
        "schemas = [{{ event_type = 'a', file = 'text.avsc' }}, \
         {{ event_type = 'b', file = 'line.avsc', subject = '{topic}-line' }},\n\
         {{ event_type = 'c', file = 'list.avsc', subject = '{topic}-list', references = [{reference}] }}]"
    )));
    folder.ok(&["schema", "register"]);

    // This one has no schema files, and names registered versions instead. `as_text` sends the payload as one Avro string,
    // so the double space and the trailing zero must survive.
    outbox.write_config(&setup.stream(&format!(
        "schemas = [{{ event_type = '*', version = 1, as_text = true }}, \
         {{ event_type = 'avro.list', subject = '{topic}-list', version = 1 }}]"
    )));
    publish(outbox, "1", "avro.text", r#"{"total":  1.10}"#);
    publish(outbox, "1", "avro.list", r#"{"line": {"sku": "a", "count": 1}}"#);
    folder.ok(&["relay", "--once"]);

    let read = setup.python("read", "2");
    assert_eq!(read[0]["value"], r#"{"total":  1.10}"#);
    assert_eq!(read[1]["value"], json!({ "line": { "sku": "a", "count": 1 } }));
}
