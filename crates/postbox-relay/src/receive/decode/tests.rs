//! Messages of each producer, and those that cannot be decoded.

use super::*;
use postbox_engine::{Event, EventParts, Route, Rule};
use serde_json::json;

const ID: &str = "0193abcd-ef00-7001-8002-10203040506f";

fn settings(text: &str) -> ReceiveSettings {
    toml::from_str(text).unwrap()
}

fn message(key: Option<&str>, headers: &[(&str, &str)], body: &str) -> Incoming {
    let mut all = Headers::default();
    headers.iter().for_each(|(name, value)| all.push(name, value.as_bytes()));
    Incoming {
        topic: None,
        key: key.map(Into::into),
        headers: all,
        body: Some(body.into()),
        position: Some("7".into()),
    }
}

fn decoded(message: Incoming, config: &str) -> QueueEvent {
    event("outbox.event.order", Fetched::Message(message), &settings(config))
}

fn payload(event: &QueueEvent) -> &str {
    std::str::from_utf8(event.payload.as_ref().unwrap()).unwrap()
}

#[test]
fn every_envelope_gives_the_same_event() {
    let payloads =
        [("application/json", Some(&br#"{"total": 1.10}"#[..])), ("image/png", Some(&[0, 255])), (JSON, None)];
    for envelope in ["plain", "cloudevents-binary", "cloudevents-structured", "debezium"] {
        for (content_type, payload) in payloads {
            let written = Event::new(&EventParts {
                event_id: Uuid::parse_str(ID).unwrap().into_bytes(),
                aggregate_type: "büro",
                aggregate_id: "42",
                aggregate_seq: Some(7),
                event_type: "order.placed",
                schema_version: 2,
                content_type,
                headers: r#"{"tenant": "acme"}"#,
                payload,
                ..EventParts::default()
            });
            let rule: Rule = serde_json::from_value(json!({ "topic": "t", "envelope": envelope })).unwrap();
            let sent = Route::new(vec![rule]).unwrap().message(&written, false).unwrap().unwrap();
            let (key, body) = (sent.key().map(Into::into), sent.body().map(Into::into));
            let event = decoded(Incoming { key, body, headers: sent.headers, ..Incoming::default() }, "");
            let mut headers: BTreeMap<String, String> = serde_json::from_str(&event.headers).unwrap();
            headers.retain(|name, _| !name.starts_with("ce_"));
            assert_eq!(json!(headers), json!({ "tenant": "acme" }), "{envelope}");
            let expected = QueueEvent {
                event_id: ID.parse().unwrap(),
                topic: "outbox.event.order".into(),
                event_type: "order.placed".into(),
                aggregate_type: "büro".into(),
                aggregate_id: Some("42".into()),
                aggregate_seq: Some(7),
                schema_version: 2,
                content_type: content_type.into(),
                headers: event.headers.clone(),
                payload: payload.map(Into::into),
                fate: Fate::Apply,
            };
            assert_eq!(event, expected, "{envelope}");
        }
    }
}

#[test]
fn debezium_is_read_with_either_converter() {
    let described = |payload: &str| format!(r#"{{"schema":{{"type":"string","optional":false}},"payload":{payload}}}"#);
    let (document, quoted) = (r#"{"total": 1}"#, r#""{\"total\": 1}""#);
    let forms =
        [("42".into(), document.into()), (r#""42""#.into(), quoted.into()), (described(r#""42""#), described(quoted))];
    for (key, value) in forms.into_iter().chain([(described("42"), described(document))]) {
        let event = decoded(message(Some(&key), &[("id", ID), ("eventType", "placed")], &value), "");
        assert_eq!(
            [&*event.aggregate_type, event.aggregate_id.as_ref().unwrap(), &event.event_type, payload(&event)],
            ["order", "42", "placed", document]
        );
        assert_eq!(event.event_id.to_string(), ID);
    }
}

#[test]
fn an_id_that_is_no_uuid_is_unique_only_within_its_source() {
    let of = |source| decoded(message(None, &[("ce-id", "1"), ("ce-source", source), ("ce-sequence", "a")], ""), "");
    assert_ne!(of("urn:shop").event_id, of("urn:billing").event_id);
    assert_eq!(of("urn:shop").event_id.to_string(), "f2713d54-5e3f-8da7-abef-f76dd87ee2f9");
    assert_eq!((of("urn:shop").aggregate_id, of("urn:shop").aggregate_seq), (None, None));
}

#[test]
fn a_cloudevent_without_a_content_type_is_recognized() {
    let document = r#"{"specversion":"1.0","id":"1","source":"s","type":"t","subject":"9","datacontenttype":"text/plain","data":"a\nb"}"#;
    let event = decoded(message(None, &[], document), "");
    assert_eq!(
        [payload(&event), &event.content_type, event.aggregate_id.as_ref().unwrap()],
        ["a\nb", "text/plain", "9"]
    );
}

#[test]
fn an_undecodable_message_is_kept_and_decoded_after_a_fix() {
    let body = r#"{"meta": {"id": 123456789012345678901234, "kind": "paid"}, "data": {"sum": 1.10}}"#;
    let dead = decoded(message(Some("42"), &[("v", "3")], body), "");
    assert!(matches!(&dead.fate, Fate::Undecodable(error) if error.contains("no event id")), "{dead:?}");
    assert_eq!(payload(&dead), body);
    let fields = "fields = { event_id = 'json:meta.id', event_type = 'json:$.meta.kind', schema_version = 'header:v', payload = 'json:data' }";
    let event = super::event(&dead.topic, original(&dead), &settings(fields));
    assert_eq!(event, decoded(message(Some("42"), &[("v", "3")], body), fields));
    assert_eq!((&*event.event_type, event.schema_version, payload(&event)), ("paid", 3, r#"{"sum": 1.10}"#));
    assert_ne!(event.event_id, decoded(message(None, &[("v", "3")], &body.replace("234,", "235,")), fields).event_id);
}

#[test]
fn damaged_messages_do_not_take_their_event_id() {
    for header in [("postbox_headers", "["), ("postbox_encoding", "zip"), ("aggregate_seq", "x"), ("event_type", "a\0")]
    {
        let event = decoded(message(None, &[("event_id", ID), header], "{}"), "");
        assert!(matches!(event.fate, Fate::Undecodable(_)) && event.event_id.to_string() != ID, "{header:?}");
    }
}

#[test]
fn a_gap_stays_dead() {
    let gap = event("order", Fetched::Gap("offsets 1 to 5".into()), &settings(""));
    assert_eq!(event(&gap.topic, original(&gap), &settings("fields.event_id = 'position'")), gap);
}
