//! A registry that has one Avro schema, and can be down, forget the schema or require a login.
//!
//! The relay encodes JSON payloads with that schema. A receiver (`postbox receive`) decodes them into the queue table of a
//! consumer, whose database is `Billing`.

use super::{Billing, publish};
use crate::monitoring::{not_ready, ready};
use crate::support::site::{Server, Site};
use axum::http::{HeaderMap, StatusCode, Uri};
use postbox_testkit::brokers::{self, Target};
use serde_json::json;
use std::sync::{Arc, Mutex};
use tokio::runtime::Runtime;

const SCHEMA: &str = r#"{"type": "record", "name": "Placed", "fields": [{"name": "total", "type": "long"}]}"#;

/// The authorization header for `relay:turnip`.
const LOGIN: &str = "Basic cmVsYXk6dHVybmlw";

/// How the registry answers every request while it misbehaves.
#[derive(Clone, Copy)]
enum Fault {
    /// An HTTP status, and the registry's own error code.
    Error { status: u16, code: u32 },
    /// The schema has an encryption rule.
    SchemaWithRule,
}

const OUTAGE: Fault = Fault::Error { status: 503, code: 50003 };
const SCHEMA_NOT_FOUND: Fault = Fault::Error { status: 404, code: 40403 };

/// An outbox on SQLite, whose stream sends to Redis and uses the scripted registry.
struct ScriptedRegistry {
    outbox: Site,
    stream: Box<dyn Target>,
    /// The keys of a `registry` table.
    registry: String,
    fault: Arc<Mutex<Option<Fault>>>,
    runtime: Runtime,
}

impl ScriptedRegistry {
    fn new(stream_keys: &str) -> ScriptedRegistry {
        let runtime = Runtime::new().unwrap();
        let fault = Arc::<Mutex<Option<Fault>>>::default();
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let registry =
            format!("url = 'http://{}'\nusername = 'relay'\npassword = 'turnip'", listener.local_addr().unwrap());

        let state = fault.clone();
        let answer = move |uri: Uri, headers: HeaderMap| {
            let is_authorized = headers.get("authorization").is_some_and(|login| login == LOGIN);
            let (status, body) = match *state.lock().unwrap() {
                _ if !is_authorized => (401, json!({})),
                Some(Fault::SchemaWithRule) => {
                    (200, json!({ "id": 7, "schema": SCHEMA, "ruleSet": { "domainRules": [{ "type": "ENCRYPT" }] } }))
                }
                Some(Fault::Error { status, code }) => (status, json!({ "error_code": code })),
                // The connection check lists the versions of a subject that need not exist. 40401 means "subject not found".
                None if uri.path().ends_with("/versions") => (404, json!({ "error_code": 40401 })),
                None => (200, json!({ "id": 7, "schema": SCHEMA })),
            };
            async move { (StatusCode::from_u16(status).unwrap(), body.to_string()) }
        };
        runtime.spawn(axum::serve(listener, axum::Router::new().fallback(answer)).into_future());

        let stream = runtime.block_on(brokers::target("redis")).unwrap();
        let outbox = Site::outbox(Server::Sqlite).with_short_lease();
        let setup = ScriptedRegistry { outbox, stream, registry, fault, runtime };
        std::fs::write(setup.outbox.folder.file("placed.avsc"), SCHEMA).unwrap();
        setup.outbox.write_config(&setup.configuration(stream_keys));
        setup
    }

    fn configuration(&self, stream_keys: &str) -> String {
        format!(
            "[stream.main]\nsink = 'redis'\nroutes = [{{ topic = '{}' }}]\n{stream_keys}\n[stream.main.redis]\n{}\n\
             [stream.main.registry]\n{}\nschemas = [{{ event_type = 'order.placed', file = 'placed.avsc' }}]\n",
            self.stream.topic(),
            self.stream.options(),
            self.registry
        )
    }

    fn set_fault(&self, fault: Option<Fault>) {
        *self.fault.lock().unwrap() = fault;
    }

    /// Publishes an event of order 1. Avro's zigzag encoding turns a small `total` into the single byte `2 * total`.
    fn publish(&self, total: u8) -> String {
        publish(&self.outbox, "1", "order.placed", &json!({ "total": total }).to_string())
    }

    fn bodies(&self) -> Vec<Option<Vec<u8>>> {
        self.runtime.block_on(self.stream.received()).unwrap().into_iter().map(|received| received.body).collect()
    }
}

/// The body in Confluent's wire format: a zero byte, the schema id 7 in four bytes, and the Avro data.
fn encoded(total: u8) -> Option<Vec<u8>> {
    Some(vec![0, 0, 0, 0, 7, 2 * total])
}

#[test]
fn neither_an_outage_nor_a_missing_schema_uses_an_attempt() {
    // With this limit, the first failure that used an attempt would make the event dead.
    let setup = ScriptedRegistry::new("retry.attempts_max = 1");
    let outbox = &setup.outbox;
    let first = setup.publish(1);
    setup.publish(2);

    for (fault, words) in [
        (OUTAGE, "answered 503"),
        (Fault::Error { status: 403, code: 40301 }, "access to the subject"),
        (Fault::SchemaWithRule, "has rules"),
        // A registry's own codes for something missing have five digits, such as 40403.
        (Fault::Error { status: 404, code: 404 }, "not as a registry does"),
        (SCHEMA_NOT_FOUND, "postbox schema register"),
    ] {
        setup.set_fault(Some(fault));
        outbox.check_reports(&[words]);
    }

    setup.set_fault(Some(OUTAGE));
    let relay = outbox.folder.leading_relay();
    relay.stderr.wait_for("answered 503");

    setup.set_fault(Some(SCHEMA_NOT_FOUND));
    // `postbox status` counts one event in `retry`. The second event waits behind it.
    outbox.wait_for_status("retry", 1);
    assert!(setup.bodies().is_empty());
    assert_eq!(outbox.folder.json(&["trace", &first, "--json"])[0]["attempts"], 0);

    setup.set_fault(None);
    outbox.wait_for_status("retry", 0);
    outbox.wait_for_status("waiting", 0);
    assert_eq!(setup.bodies(), [encoded(1), encoded(2)]);
}

#[test]
fn an_invalid_event_is_dead_and_blocks_its_aggregate() {
    let setup = ScriptedRegistry::new("dead = 'block'");
    let outbox = &setup.outbox;
    let folder = &outbox.folder;
    setup.publish(1);
    let invalid = publish(outbox, "1", "order.placed", r#"{"total": 2, "note": "SECRET"}"#);
    setup.publish(3);
    publish(outbox, "2", "order.unlisted", "{}");
    outbox.sql(
        "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '3', 'order.deleted')",
    );

    outbox.check_reports(&[
        &format!("{invalid} would be dead"),
        "$.note is not in the schema",
        "\"order.unlisted\" has no schema",
    ]);

    // The invalid and the unlisted event are dead, and the total 3 waits behind the invalid one. `order.deleted` has no
    // payload, so it needs no schema.
    let run = folder.run(&["relay", "--once"]);
    run.failed_with(3, &["1 waiting, 2 dead", "$.note is not in the schema"]);
    assert!(!run.stderr.contains("SECRET"));

    let mut bodies = setup.bodies();
    bodies.sort();
    assert_eq!(bodies, [None, encoded(1)], "a tombstone has no prefix");
}

#[test]
fn a_receiver_keeps_its_batch_during_an_outage_and_decodes_again_on_request() {
    let setup = ScriptedRegistry::new("");
    let billing = Billing::new();
    let folder = &setup.outbox.folder;
    let broker = format!(
        "from = 'redis'\ntopics = ['{}']\n[receive.billing.redis]\n{}",
        setup.stream.topic(),
        setup.stream.options()
    );
    let both = setup.configuration("") + &billing.configuration(&broker, &setup.registry);
    setup.outbox.write_config(&format!("source.url = 'sqlite:postbox.db'\n{both}"));
    folder.ok(&["migrate"]);

    setup.publish(21);
    folder.ok(&["relay", "--once"]);

    setup.set_fault(Some(OUTAGE));
    let receiver = folder.start(&["receive"]);
    not_ready(&receiver, "broker", &["answered 503"]);

    // Unlike an outage, an unknown schema makes the message a dead event. `wait_for` returns each event's state, type, media
    // type and payload.
    setup.set_fault(Some(SCHEMA_NOT_FOUND));
    assert_eq!(billing.wait_for(1)[0][0], "dead");

    setup.set_fault(None);
    folder.ok(&["events", "retry", "--consumer", "billing", "--yes"]);
    let decoded = ["pending", "order.placed", "application/json", r#"{"total":21}"#];
    crate::support::harness::until("the event is decoded", || billing.wait_for(1) == [decoded]);
    ready(&receiver);
}

#[test]
fn mistakes_in_the_table_are_named_before_anything_runs() {
    let setup = ScriptedRegistry::new("");
    let valid = setup.configuration("");

    // `postbox check` exits with 2 for an invalid configuration, and with 3 for a problem that it finds on connecting.
    for (from, to, code, words) in [
        ("turnip", "wrong", 3, "check the credentials"),
        ("placed.avsc'", "missing.avsc'", 2, "cannot read the schema missing.avsc"),
        ("placed.avsc'", "placed.txt'", 2, "unknown format"),
        ("file = ", "version = 1, file = ", 2, "both `file` and `version`"),
        // The structured envelope is JSON, which the registry cannot encode, so the hint names the binary one.
        (
            "' }]\n\n[stream.main.redis]",
            "', envelope = 'cloudevents-structured' }]\n[stream.main.redis]",
            2,
            "cloudevents-binary",
        ),
    ] {
        setup.outbox.write_config(&valid.replace(from, to));
        setup.outbox.folder.check(code, &[words]);
    }

    setup.outbox.write_config(&valid);
    assert!(!setup.outbox.folder.ok(&["config", "print"]).stdout.contains("turnip"));
}
