//! A registry that has one Avro schema, and can be down, forget the schema or require a login.

use super::{Billing, publish};
use crate::monitoring::{not_ready, ready};
use crate::support::outbox::Outbox;
use axum::http::{HeaderMap, StatusCode, Uri};
use postbox_testkit::brokers::{self, Target};
use serde_json::json;
use std::sync::{Arc, Mutex};
use tokio::runtime::Runtime;

const SCHEMA: &str = r#"{"type": "record", "name": "Placed", "fields": [{"name": "total", "type": "long"}]}"#;
/// relay:turnip
const LOGIN: &str = "Basic cmVsYXk6dHVybmlw";

struct Scene {
    outbox: Outbox,
    stream: Box<dyn Target>,
    /// The keys of a `registry` table.
    registry: String,
    /// The status and error code of every reply, instead of the schema. With status 200, the schema has a rule.
    fault: Arc<Mutex<Option<(u16, u32)>>>,
    runtime: Runtime,
}

impl Scene {
    fn new(stream_keys: &str) -> Scene {
        let (runtime, fault) = (Runtime::new().unwrap(), Arc::<Mutex<Option<(u16, u32)>>>::default());
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let registry =
            format!("url = 'http://{}'\nusername = 'relay'\npassword = 'turnip'", listener.local_addr().unwrap());
        let state = fault.clone();
        let answer = move |uri: Uri, headers: HeaderMap| {
            let is_known = headers.get("authorization").is_some_and(|login| login == LOGIN);
            let (status, body) = match *state.lock().unwrap() {
                _ if !is_known => (401, json!({})),
                Some((200, _)) => {
                    (200, json!({ "id": 7, "schema": SCHEMA, "ruleSet": { "domainRules": [{ "type": "ENCRYPT" }] } }))
                }
                Some((status, code)) => (status, json!({ "error_code": code })),
                None if uri.path().ends_with("/versions") => (404, json!({ "error_code": 40401 })),
                None => (200, json!({ "id": 7, "schema": SCHEMA })),
            };
            async move { (StatusCode::from_u16(status).unwrap(), body.to_string()) }
        };
        runtime.spawn(axum::serve(listener, axum::Router::new().fallback(answer)).into_future());
        let stream = runtime.block_on(brokers::target("redis")).unwrap();
        let scene = Scene { outbox: Outbox::sqlite().with_short_lease(), stream, registry, fault, runtime };
        std::fs::write(scene.outbox.folder.file("placed.avsc"), SCHEMA).unwrap();
        scene.outbox.configure(&scene.configuration(stream_keys));
        scene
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

    fn fail(&self, fault: Option<(u16, u32)>) {
        *self.fault.lock().unwrap() = fault;
    }

    /// Publishes an event whose Avro data is the byte `2 * total`.
    fn publish(&self, total: u8) -> String {
        publish(&self.outbox, "1", "order.placed", &json!({ "total": total }).to_string())
    }

    fn bodies(&self) -> Vec<Option<Vec<u8>>> {
        self.runtime.block_on(self.stream.received()).unwrap().into_iter().map(|received| received.body).collect()
    }
}

fn encoded(total: u8) -> Option<Vec<u8>> {
    Some(vec![0, 0, 0, 0, 7, 2 * total])
}

#[test]
fn neither_an_outage_nor_a_missing_schema_uses_an_attempt() {
    let scene = Scene::new("retry.attempts_max = 1");
    let (outbox, first) = (&scene.outbox, scene.publish(1));
    scene.publish(2);
    for (fault, words) in [
        ((503, 50003), "answered 503"),
        ((403, 40301), "access to the subject"),
        ((200, 0), "has rules"),
        ((404, 404), "not as a registry does"),
        ((404, 40403), "postbox schema register"),
    ] {
        scene.fail(Some(fault));
        outbox.check_reports(&[words]);
    }
    scene.fail(Some((503, 50003)));
    let relay = outbox.folder.leading_relay();
    relay.stderr.wait_for("answered 503");
    scene.fail(Some((404, 40403)));
    outbox.wait_for("retry", 1);
    assert_eq!((scene.bodies(), &outbox.folder.json(&["trace", &first, "--json"])[0]["attempts"]), (vec![], &0.into()));
    scene.fail(None);
    ["retry", "waiting"].into_iter().for_each(|state| outbox.wait_for(state, 0));
    assert_eq!(scene.bodies(), [encoded(1), encoded(2)]);
}

#[test]
fn a_misfit_is_dead_and_blocks_its_aggregate() {
    let scene = Scene::new("dead = 'block'");
    let (outbox, folder) = (&scene.outbox, &scene.outbox.folder);
    scene.publish(1);
    let misfit = publish(outbox, "1", "order.placed", r#"{"total": 2, "note": "SECRET"}"#);
    scene.publish(3);
    publish(outbox, "2", "order.unlisted", "{}");
    outbox.sql(
        "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '3', 'order.deleted')",
    );
    outbox.check_reports(&[
        &format!("{misfit} would be dead"),
        "$.note is not in the schema",
        "\"order.unlisted\" has no schema",
    ]);
    let run = folder.run(&["relay", "--once"]);
    run.failed_with(3, &["1 waiting, 2 dead", "$.note is not in the schema"]);
    assert!(!run.stderr.contains("SECRET"));
    let mut bodies = scene.bodies();
    bodies.sort();
    assert_eq!(bodies, [None, encoded(1)], "a tombstone has no prefix");
}

#[test]
fn a_receiver_keeps_its_batch_during_an_outage_and_decodes_again_on_request() {
    let (scene, billing) = (Scene::new(""), Billing::new());
    let folder = &scene.outbox.folder;
    let broker = format!(
        "from = 'redis'\ntopics = ['{}']\n[receive.billing.redis]\n{}",
        scene.stream.topic(),
        scene.stream.options()
    );
    let both = scene.configuration("") + &billing.configuration(&broker, &scene.registry);
    scene.outbox.configure(&format!("source.url = 'sqlite:postbox.db'\n{both}"));
    folder.ok(&["migrate"]);
    scene.publish(21);
    folder.ok(&["relay", "--once"]);
    scene.fail(Some((503, 50003)));
    let receiver = folder.start(&["receive"]);
    not_ready(&receiver, "broker", &["answered 503"]);
    scene.fail(Some((404, 40403)));
    assert_eq!(billing.wait_for(1)[0][0], "dead");
    scene.fail(None);
    folder.ok(&["events", "retry", "--consumer", "billing", "--yes"]);
    let decoded = ["pending", "order.placed", "application/json", r#"{"total":21}"#];
    crate::support::harness::until("the event is decoded", || billing.wait_for(1) == [decoded]);
    ready(&receiver);
}

#[test]
fn mistakes_in_the_table_are_named_before_anything_runs() {
    let scene = Scene::new("");
    let valid = scene.configuration("");
    for (from, to, code, words) in [
        ("turnip", "wrong", 3, "check the credentials"),
        ("placed.avsc'", "missing.avsc'", 2, "cannot read the schema missing.avsc"),
        ("placed.avsc'", "placed.txt'", 2, "unknown format"),
        ("file = ", "version = 1, file = ", 2, "both `file` and `version`"),
        (
            "' }]\n\n[stream.main.redis]",
            "', envelope = 'cloudevents-structured' }]\n[stream.main.redis]",
            2,
            "cloudevents-binary",
        ),
    ] {
        scene.outbox.configure(&valid.replace(from, to));
        crate::table::check(&scene.outbox.folder, code, &[words]);
    }
    scene.outbox.configure(&valid);
    assert!(!scene.outbox.folder.ok(&["config", "print"]).stdout.contains("turnip"));
}
