//! Messages of each producer, and those that cannot be decoded.
//!
//! `config` is the text of a `[receive.NAME]` table, and is empty for the defaults. `original` turns an undecodable event
//! back into its message, as a retry does. Events in the same lane are applied in order. `recognition = 'legacy'` selects
//! the rules of release 0.3.0 for ids and order.

use super::*;
use crate::receive::options::ConsumerOptions;
use postbox_engine::{Event, EventParts, Headers, Route, Rule};
use postbox_sinks::internal::schemas::ID_HEADER;
use serde_json::json;
use std::collections::BTreeMap;

const ID: &str = "0193abcd-ef00-7001-8002-10203040506f";

fn settings(text: &str) -> ConsumerOptions {
    toml::from_str(text).unwrap()
}

fn message(key: Option<&str>, headers: &[(&str, &str)], body: &str) -> Incoming {
    let mut all = Headers::default();
    for (name, value) in headers {
        all.push(name, value.as_bytes());
    }

    Incoming {
        key: key.map(Into::into),
        headers: all,
        body: Some(body.into()),
        // The position in the topic supplies the event id if no header does.
        position: Some("7".into()),
        ..Incoming::default()
    }
}

fn decoded(message: Incoming, config: &str) -> QueueEvent {
    event_of(Fetched::Message(message), config)
}

fn event_of(fetched: Fetched, config: &str) -> QueueEvent {
    let settings = &settings(config);
    let topic = settings.topics.first().map_or("outbox.event.order", String::as_str);
    event(
        fetched,
        // No schema registry has decoded the key or the body.
        Translation::default(),
        Rules { settings, recognition: settings.recognition.unwrap_or_default(), topic },
    )
}

fn is_dead_with(event: &QueueEvent, words: &str) -> bool {
    matches!(&event.outcome, Outcome::Undecodable(error) if error.contains(words))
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
            let key = sent.key().map(Into::into);
            let body = sent.body().map(Into::into);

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
                // A CloudEvent with a key is ordered within its topic, here without Debezium's prefix `outbox.event.`. The
                // other envelopes have postbox's headers, so their aggregate type is the scope.
                order_scope: envelope.starts_with("cloudevents").then(|| "order".into()),
                is_from_postbox: true,
                aggregate_seq: Some(7),
                schema_version: 2,
                content_type: content_type.into(),
                headers: event.headers.clone(),
                payload: payload.map(Into::into),
                outcome: Outcome::Apply,
                // The inbox uses this hash to tell a duplicate from another event with the same id.
                digest: Digest::new("order.placed", "büro", "42"),
                repeat_of: None,
                past_id: None,
                published_at: event.published_at,
                is_repeat: false,
                has_reused_id: false,
            };
            assert_eq!(event, expected, "{envelope}");
        }
    }
}

#[test]
fn debezium_is_read_with_either_converter() {
    // Kafka Connect's StringConverter writes bare values. Its JsonConverter quotes strings, and may add a schema.
    let described = |payload: &str| format!(r#"{{"schema":{{"type":"string","optional":false}},"payload":{payload}}}"#);
    let document = r#"{"total": 1}"#;
    let quoted = r#""{\"total\": 1}""#;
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
    // The id is a hash of the source and `ce-id`. Inboxes store it, so it must never change.
    assert_eq!(of("urn:shop").event_id.to_string(), "f2713d54-5e3f-8da7-abef-f76dd87ee2f9");
    // CloudEvents allows any text as a sequence, so `a` is ignored instead of failing the message.
    assert_eq!((of("urn:shop").aggregate_id, of("urn:shop").aggregate_seq), (None, None));
}

#[test]
fn a_cloudevent_without_a_content_type_is_recognized() {
    let document = concat!(
        r#"{"specversion":"1.0","id":"1","source":"s","type":"t","subject":"9","#,
        r#""datacontenttype":"text/plain","data":"a\nb"}"#
    );
    let event = decoded(message(None, &[], document), "");

    assert_eq!(
        [payload(&event), &event.content_type, event.aggregate_id.as_ref().unwrap()],
        ["a\nb", "text/plain", "9"]
    );
}

#[test]
fn an_undecodable_message_is_kept_and_decoded_after_a_fix() {
    let body = r#"{"meta": {"id": 123456789012345678901234, "kind": "paid"}, "data": {"sum": 1.10}}"#;
    let dead = decoded(Incoming { position: None, ..message(Some("42"), &[("v", "3")], body) }, "");
    assert!(matches!(&dead.outcome, Outcome::Undecodable(error) if error.contains("no event id")), "{dead:?}");
    assert_eq!(payload(&dead), body);

    let fields = "fields = { event_id = 'json:meta.id', event_type = 'json:$.meta.kind', schema_version = 'header:v', \
                  payload = 'json:data' }";
    let event = event_of(original(&dead), fields);
    assert_eq!(event, decoded(message(Some("42"), &[("v", "3")], body), fields));
    assert_eq!((&*event.event_type, event.schema_version, payload(&event)), ("paid", 3, r#"{"sum": 1.10}"#));
    // These two ids would be equal if they were parsed as `f64`.
    assert_ne!(event.event_id, decoded(message(None, &[("v", "3")], &body.replace("234,", "235,")), fields).event_id);
}

/// The id must stay free, or the inbox would drop the correctly decoded event as a duplicate.
#[test]
fn damaged_messages_do_not_take_their_event_id() {
    for header in [("postbox_headers", "["), ("postbox_encoding", "zip"), ("aggregate_seq", "x"), ("event_type", "a\0")]
    {
        let event = decoded(message(None, &[("event_id", ID), header], "{}"), "");
        assert!(matches!(event.outcome, Outcome::Undecodable(_)) && event.event_id.to_string() != ID, "{header:?}");
    }
}

/// A gap is a range of messages that the broker no longer has. A retry cannot restore the content in either case, even with
/// a setting that supplies an id.
#[test]
fn a_gap_and_an_unreadable_body_stay_dead() {
    for fetched in [Fetched::Gap("offsets 1 to 5".into()), Fetched::Unreadable(message(None, &[], "x"), "odd".into())] {
        let dead = event_of(fetched, "");
        assert_eq!(event_of(original(&dead), "fields.event_id = 'position'").outcome, dead.outcome);
    }
}

#[test]
fn an_ambiguous_id_needs_a_configured_field() {
    // A wrong guess would make the inbox drop different events as duplicates. On Redis, `id` is the application's data. On
    // Kafka, this `id` equals the key, so it names the aggregate. On NATS, the two headers disagree.
    let cases = [
        ("redis", None, &[("id", "42"), ("message_id", "m1")][..]),
        ("redis", None, &[("id", ID)]),
        ("kafka", Some("42"), &[("id", "42")]),
        ("nats", None, &[("id", ID), ("Nats-Msg-Id", "1")]),
    ];
    for (from, key, headers) in cases {
        let with = |keys: &str| decoded(message(key, headers, "{}"), &format!("from = '{from}'\n{keys}"));

        assert!(is_dead_with(&with(""), "\"header:id\""), "{headers:?}");
        assert_eq!(with("fields.event_id = 'header:id'").event_id, with("recognition = 'legacy'").event_id);
    }

    let agreeing = message(None, &[("id", ID), ("message_id", &ID.to_uppercase()), ("event_id", "")], "");
    assert_eq!(decoded(agreeing, "").event_id.to_string(), ID);
}

/// Inboxes store these hashes, so a change would apply redelivered events again.
#[test]
fn derived_ids_never_change() {
    let id = |headers: &[(&str, &str)]| {
        let message = Incoming { position: Some("0:1:1700000000000".into()), ..message(None, headers, "") };
        decoded(message, "topics = ['orders']\ndead_letters = 'apply'").event_id.to_string()
    };

    assert_eq!(id(&[]), "b223f912-af37-8117-aad0-100a3fade6b7");
    assert_eq!(id(&[("ce_source", "/shop/café"), ("ce_id", "A-1")]), "d0ee5ce9-574b-8ce8-ad03-3f7e8bce1d42");
    // Another producer's CloudEvent id is unique only within its source, so even a UUID is hashed with that source.
    assert_eq!(id(&[("ce_source", "/shop"), ("ce_id", ID)]), "6811f5ad-b4f0-8d7c-9279-255de0781c5f");
    assert_eq!(
        id(&[("event_id", ID), ("dead-reason", "x"), ("dead-attempts", "1")]),
        "969f8081-497a-8fb1-b2f6-9905f1177575"
    );
}

#[test]
fn one_key_is_one_lane_unless_the_user_names_the_type() {
    let lanes = |config: &str| {
        let formats = [&[("ce_id", "1"), ("ce_source", "/shop")][..], &[("ce_id", "1"), ("ce_source", "/bank")]];
        formats.map(|headers| decoded(message(Some("42"), headers, ""), config).lane())
    };

    assert_eq!(lanes(""), [decoded(message(Some("42"), &[("id", ID)], ""), "").lane(); 2]);
    // With these settings, the source counts as the aggregate type and separates the lanes. Sequence order needs that,
    // because its numbers belong to the aggregate that the producer has declared.
    for config in ["fields.aggregate_type = 'header:ce_source'", "order = 'sequence'", "recognition = 'legacy'"] {
        assert_ne!(lanes(config)[0], lanes(config)[1], "{config}");
    }
}

/// A dead letter has its event's id, so the inbox would drop the event itself if the stream retried it later.
#[test]
fn a_dead_letter_keeps_its_id_only_where_its_event_cannot_arrive() {
    let headers = [("event_id", ID), ("dead-reason", "x"), ("dead-attempts", "1"), ("dead-topic", "events.order")];
    let with = |config: &str| decoded(message(None, &headers, ""), config);

    assert_eq!(with("from = 'nats'\ntopics = ['events.dead']").event_id.to_string(), ID);
    // The wildcard covers `events.order`, the event's own topic. On RabbitMQ, the receiver cannot see which topics feed the
    // queue. In both cases, the operator must choose with `dead_letters`. The first rule holds even for a legacy consumer.
    assert!(is_dead_with(&with("from = 'nats'\ntopics = ['events.>']\nrecognition = 'legacy'"), "dead_letters"));
    assert!(is_dead_with(&with("from = 'rabbitmq'\ntopics = ['billing']"), "dead_letters"));
    assert_eq!(with("dead_letters = 'ignore'").outcome, Outcome::Ignore);
    // An applied letter gets a derived id, and keeps the original one in a header.
    assert!(with("dead_letters = 'apply'").headers.contains(ID));
}

#[test]
fn binary_headers_and_keys_survive_a_retry() {
    // The bytes have a NUL, invalid UTF-8, and text that looks like an escape. `ID_HEADER` names a schema in a registry.
    let bytes = b"\x01\0\xff\\x00";
    let mut arrived = Incoming { key: Some(bytes.into()), ..message(None, &[("a\0", "\0")], "") };
    arrived.headers.push(ID_HEADER, bytes);

    let dead = decoded(arrived, "fields.event_id = 'header:missing'");
    // PostgreSQL can read no member of a JSON object that has a NUL anywhere.
    assert!(!dead.headers.contains("u0000"), "{}", dead.headers);

    let Fetched::Message(retried) = original(&dead) else { panic!("{dead:?}") };
    assert_eq!([retried.key.as_deref(), retried.headers.get(ID_HEADER)], [Some(&bytes[..]); 2]);
    assert_eq!(decoded(retried, &format!("fields.payload = 'header:{ID_HEADER}'")).payload.unwrap(), bytes);
}

#[test]
fn a_huge_field_is_kept_as_the_payload_until_the_limit_is_raised() {
    // By default, the headers may have 24 MB.
    let field = "x".repeat(25 << 20);
    let dead = decoded(Incoming { body: None, ..message(None, &[("data", &field)], "") }, "");
    assert!(is_dead_with(&dead, "event_bytes_max") && dead.headers.len() < 100);

    // A configured field must be present, so `fields.aggregate_id` shows that the dead event has kept its position too.
    let event = event_of(original(&dead), "event_bytes_max = '32MB'\nfields.aggregate_id = 'position'");
    assert!(event.outcome == Outcome::Apply && event.headers.len() > field.len());
}
