//! Tests of routing: rule matching, topics, row headers, envelopes and dead letters.
//!
//! The flag of `Route::message` marks a replay. `[3..]` skips the three headers that every plain message starts with.
//! An event's "own" destination and headers are those that its writer has put into the outbox row.

use super::*;
use crate::EventParts;
use proptest::prelude::*;

const ID: [u8; 16] = [1; 16];

fn parts() -> EventParts<'static> {
    EventParts {
        event_id: ID,
        aggregate_type: "order",
        aggregate_id: "42",
        event_type: "order.placed",
        schema_version: 1,
        payload: Some(br#"{"total": 10}"#),
        content_type: "application/json",
        headers: "{}",
        // 2024-02-29T23:59:59.999999Z, in microseconds.
        created_at: 1_709_251_199_999_999,
        ..Default::default()
    }
}

fn rule(aggregate_type: Option<&str>, event_type: Option<&str>, topic: &str) -> Rule {
    let owned = |text: Option<&str>| text.map(str::to_owned);
    Rule {
        aggregate_type: owned(aggregate_type),
        event_type: owned(event_type),
        topic: topic.into(),
        ..Rule::default()
    }
}

fn message_in(envelope: Envelope, parts: &EventParts<'_>) -> Message {
    let route = Route::new(vec![Rule { envelope, ..rule(None, None, "t") }]).unwrap();
    route.message(&Event::new(parts), false).unwrap().unwrap()
}

fn topic(rules: Vec<Rule>, parts: &EventParts<'_>) -> Result<String, RouteError> {
    let message = Route::new(rules)?.message(&Event::new(parts), false)?;
    Ok(message.unwrap().destination.to_string())
}

fn pairs(message: &Message) -> Vec<(&str, &str)> {
    message.headers.iter().map(|(name, value)| (name, std::str::from_utf8(value).unwrap())).collect()
}

#[test]
fn the_first_rule_that_matches_wins() {
    let rules = || {
        vec![
            rule(Some("invoice"), None, "invoices"),
            rule(None, Some("order.*ed"), "past"),
            rule(Some("order"), None, "orders"),
        ]
    };

    assert_eq!(topic(rules(), &parts()).unwrap(), "past");
    assert_eq!(topic(rules(), &EventParts { event_type: "order.pay", ..parts() }).unwrap(), "orders");
    assert_eq!(topic(rules(), &EventParts { aggregate_type: "invoice", ..parts() }).unwrap(), "invoices");

    let error = topic(rules(), &EventParts { aggregate_type: "user", event_type: "user.born", ..parts() }).unwrap_err();
    assert_eq!(
        error.to_string(),
        "no route for aggregate type \"user\", event type \"user.born\"; hint: add a rule to the stream's routes"
    );
}

#[test]
fn an_ignore_rule_overrides_an_own_destination() {
    let ignore = |event_type: &str| Rule { ignore: true, ..rule(None, Some(event_type), "") };
    let route = Route::new(vec![ignore("audit.*"), rule(None, None, "t")]).unwrap();
    let is_routed = |parts: EventParts<'_>| route.message(&Event::new(&parts), false).unwrap().is_some();

    assert!(is_routed(parts()));
    assert!(!is_routed(EventParts { event_type: "audit.read", destination: Some("mine"), ..parts() }));
    assert!(!is_routed(EventParts { event_type: "audit.read", ..parts() }));

    // A rule cannot both ignore events and name a topic for them.
    assert!(matches!(Route::new(vec![Rule { topic: "t".into(), ..ignore("*") }]), Err(RouteError::BadTopic { .. })));
}

#[test]
fn topics_are_filled_in_and_an_own_destination_wins() {
    let all = |t: &str| vec![rule(None, None, t)];
    assert_eq!(topic(all("shop.{aggregate_type}-{event_type}"), &parts()).unwrap(), "shop.order-order.placed");

    let own = EventParts { destination: Some("mine"), ..parts() };
    assert_eq!(topic(all("shop.{aggregate_type}"), &own).unwrap(), "mine");
    assert_eq!(topic(all("eu.{destination}.v1"), &own).unwrap(), "eu.mine.v1");
    assert_eq!(topic(vec![], &own).unwrap(), "mine");

    let missing = RouteError::NoDestination { topic: "eu.{destination}".into() };
    assert_eq!(topic(all("eu.{destination}"), &parts()).unwrap_err(), missing);
}

#[test]
fn a_rule_can_map_a_destination() {
    let maps =
        |destination: &str, topic: &str| Rule { destination: Some(destination.into()), ..rule(None, None, topic) };
    let rules = || {
        vec![
            Rule { event_type: Some("order.paid".into()), ..maps("billing", "paid") },
            maps("billing", "billing-events.v2"),
            maps("eu-*", "eu.{aggregate_type}.{destination}"),
            rule(None, None, "shop.{aggregate_type}"),
        ]
    };
    let to = |destination, event_type| topic(rules(), &EventParts { destination, event_type, ..parts() }).unwrap();

    assert_eq!(to(Some("billing"), "order.placed"), "billing-events.v2");
    assert_eq!(to(Some("billing"), "order.paid"), "paid", "all patterns of a rule must match");
    assert_eq!(to(Some("eu-west"), "order.placed"), "eu.order.eu-west");
    assert_eq!(to(Some("mine"), "order.placed"), "mine", "the last rule has no destination pattern");
    assert_eq!(to(None, "order.placed"), "shop.order");
    assert!(topic(vec![maps("*", "t")], &parts()).is_err(), "`*` does not match a missing destination");
}

#[test]
fn an_invalid_topic_is_refused() {
    for (bad, reason) in
        [("a.{typo}", "unknown placeholder {typo}"), ("a.{event_type", "unclosed `{`"), ("", "is empty")]
    {
        let text = Route::new(vec![rule(None, None, bad)]).unwrap_err().to_string();
        // The hint lists the valid placeholders.
        assert!(text.contains(reason) && text.contains("{aggregate_type}"), "{text}");
    }
}

#[test]
fn events_of_one_destination_share_its_string() {
    let route = Route::new(vec![rule(None, None, "{aggregate_type}")]).unwrap();
    let send = |aggregate_type: &str| {
        route.message(&Event::new(&EventParts { aggregate_type, ..parts() }), false).unwrap().unwrap().destination
    };

    assert!(Arc::ptr_eq(&send("a"), &send("a")));

    // Events can name any number of destinations, so the cache of names must stay bounded.
    for n in 0..3 * NAMES_MAX {
        send(&n.to_string());
    }
    assert!(route.names().known.len() <= NAMES_MAX);
}

#[test]
fn plain_headers_omit_default_values() {
    let message = message_in(Envelope::Plain, &parts());
    let id = "01010101-0101-0101-0101-010101010101";
    assert_eq!(pairs(&message), [("event_id", id), ("event_type", "order.placed"), ("aggregate_type", "order")]);
    assert_eq!(message.body(), Some(&br#"{"total": 10}"#[..]));

    let non_default = EventParts { content_type: "image/png", schema_version: 2, aggregate_seq: Some(7), ..parts() };
    let route = Route::new(vec![rule(None, None, "t")]).unwrap();
    let message = route.message(&Event::new(&non_default), true).unwrap().unwrap();
    let rest = [("content_type", "image/png"), ("schema_version", "2"), ("aggregate_seq", "7"), ("replay", "true")];
    assert_eq!(pairs(&message)[3..], rest);
}

#[test]
fn a_row_cannot_forge_an_envelope_header() {
    use Envelope::{CloudEventsBinary, CloudEventsStructured, Debezium, Plain};

    let all = EventParts { content_type: "image/png", schema_version: 2, aggregate_seq: Some(7), ..parts() };
    for envelope in [Plain, Debezium, CloudEventsBinary, CloudEventsStructured] {
        let route = Route::new(vec![Rule { envelope, ..rule(None, None, "t") }]).unwrap();
        let message = route.message(&Event::new(&all), true).unwrap().unwrap();
        assert!(message.headers.iter().count() > 0);

        // A row may have these headers, because they set the event's content type and schema version.
        let sets_field = |name: &str| matches!(name, "content_type" | "content-type" | "schema_version");
        for (name, _) in message.headers.iter().filter(|(name, _)| !sets_field(name)) {
            let headers = format!(r#"{{"{name}":"forged"}}"#);
            let refused = route.message(&Event::new(&EventParts { headers: &headers, ..parts() }), false);
            assert!(refused.unwrap_err().to_string().contains("is reserved"), "{name}");
        }
    }
}

#[test]
fn own_headers_pass_in_order_and_may_repeat() {
    let headers = r#"{"traceparent":"00-ab-cd-01","x":"1","x":"","tenant":"zürich \"q\"\n"}"#;
    let message = message_in(Envelope::Plain, &EventParts { headers, ..parts() });

    let own = [("traceparent", "00-ab-cd-01"), ("x", "1"), ("x", ""), ("tenant", "zürich \"q\"\n")];
    assert_eq!(pairs(&message)[3..], own);
}

/// Header values that are not strings are sent as their JSON text, and null is left out.
#[test]
fn ordinary_headers_are_accepted() {
    let headers = r#"{"tenant_id":7,"test":true,"correlation_id":null,"price":1.50,"tags":["a"]}"#;
    let message = message_in(Envelope::Plain, &EventParts { headers, ..parts() });
    assert_eq!(pairs(&message)[3..], [("tenant_id", "7"), ("test", "true"), ("price", "1.50"), ("tags", r#"["a"]"#)]);

    // Headers for the schema version and the content type must have the same effect as the event's fields.
    let headers = r#"{"schema_version":"2","n":1,"Content-Type":"text/plain"}"#;
    let filled = EventParts { schema_version: 2, content_type: "text/plain", headers: r#"{"n":"1"}"#, ..parts() };
    for envelope in [Envelope::Plain, Envelope::Debezium, Envelope::CloudEventsBinary, Envelope::CloudEventsStructured]
    {
        let given = message_in(envelope, &EventParts { headers, ..parts() });
        let expected = message_in(envelope, &filled);
        assert_eq!((pairs(&given), given.body()), (pairs(&expected), expected.body()));
    }

    // Validation must see the header's version too. This check always fails, in order to report the version that it saw.
    let route =
        Route::new(vec![rule(None, None, "t")]).unwrap().checked(|event| Err(event.schema_version().to_string()));
    let error = route.message(&Event::new(&EventParts { headers, ..parts() }), false).unwrap_err();
    assert!(matches!(error, RouteError::Unfit(version) if version == "2"));
}

#[test]
fn bad_headers_fail_the_event_without_quoting_values() {
    // 5551234 stands for private data, which must not reach an error message.
    for (headers, expected) in [
        (r#"{"schema_version":"v5551234"}"#, "the value of \"schema_version\" is not a positive integer"),
        (r#"{"schema_version":2,"Schema-Version":5551234}"#, "\"Schema-Version\" contradicts"),
        (r#"{"content_type":"a/b","Content-Type":"5551234"}"#, "\"Content-Type\" contradicts"),
        (r#"{"content_type":"5551234\n"}"#, "has a control character"),
        (r#"{"schema_version":2,"replay":5551234}"#, "\"replay\" is reserved"),
        (r#"{"a b":"5551234"}"#, "\"a b\" is not a valid name"),
        (r#"{"ä":"5551234"}"#, "is not a valid name"),
        (r#"{"":"5551234"}"#, "is not a valid name"),
        (r#"{"event_id":"5551234"}"#, "is reserved by postbox"),
        (r#"["5551234"]"#, "a JSON object"),
        (r#"{"a":"5551234""#, "EOF"),
        (r#"{} x"#, "trailing characters"),
        ("null", "a JSON object"),
    ] {
        let route = Route::new(vec![rule(None, None, "t")]).unwrap();
        let error = route.message(&Event::new(&EventParts { headers, ..parts() }), false).unwrap_err();

        let text = error.to_string();
        assert!(matches!(error, RouteError::BadHeaders(_)) && text.contains(expected), "{headers}: {text}");
        assert!(!text.contains("5551234"), "{text}");
    }
}

#[test]
fn an_unreadable_row_fails_with_or_without_a_rule() {
    for rules in [vec![rule(None, None, "t")], vec![]] {
        // A source sets `unreadable` to the reason why it could not decode the row.
        let event = Event::new(&EventParts { unreadable: Some("the column x is odd"), ..parts() });
        let error = Route::new(rules).unwrap().message(&event, false).unwrap_err();
        assert_eq!((error.to_string().as_str(), event.headers()), ("the column x is odd", "{}"));
    }
}

#[test]
fn debezium_adds_the_id_header() {
    let message = message_in(Envelope::Debezium, &EventParts { headers: r#"{"tenant":"t"}"#, ..parts() });

    let [plain @ .., last] = &pairs(&message)[..] else { panic!("no headers") };
    assert_eq!(plain, pairs(&message_in(Envelope::Plain, &EventParts { headers: r#"{"tenant":"t"}"#, ..parts() })));
    assert_eq!(*last, ("id", "01010101-0101-0101-0101-010101010101"));
    assert_eq!(message.body(), Some(&br#"{"total": 10}"#[..]));
}

#[test]
fn debezium_refuses_an_id_header_from_the_row() {
    for name in ["id", "ID", "Id"] {
        let headers = format!(r#"{{"{name}":"mine"}}"#);
        let event = Event::new(&EventParts { headers: &headers, ..parts() });
        let route = Route::new(vec![Rule { envelope: Envelope::Debezium, ..rule(None, None, "t") }]).unwrap();

        let error = route.message(&event, false).unwrap_err().to_string();
        assert!(error.contains(&format!("{name:?} is reserved with envelope")), "{error}");
    }
}

#[test]
fn topic_texts_omit_placeholders() {
    let rules = ["t", "shop.{aggregate_type}-{event_type}.v1", "{destination}"].map(|topic| rule(None, None, topic));
    let route = Route::new(rules.into()).unwrap();

    // `t` is absent because it is a fixed topic, and only templates are listed.
    assert_eq!(route.topic_texts().collect::<Vec<_>>(), ["shop.-.v1", ""]);
}

#[test]
fn cloudevents_binary_has_its_attributes_as_headers() {
    let event = EventParts {
        aggregate_seq: Some(3),
        aggregate_type: "Order Item",
        headers: r#"{"tracestate":"a=b"}"#,
        ..parts()
    };

    let message = message_in(Envelope::CloudEventsBinary, &event);

    let expected = [
        ("ce_specversion", "1.0"),
        ("ce_id", "01010101-0101-0101-0101-010101010101"),
        ("ce_source", "/Order%20Item"),
        ("ce_type", "order.placed"),
        ("ce_subject", "42"),
        ("ce_time", "2024-02-29T23:59:59.999999Z"),
        ("ce_sequence", "0000000000000000003"),
        ("content-type", "application/json"),
        ("tracestate", "a=b"),
    ];
    assert_eq!(pairs(&message), expected);
    assert_eq!(message.body, None, "the payload itself, not a copy");
}

/// A CloudEvents attribute in binary mode, after checking that structured mode has the same value.
fn attribute(name: &str, parts: &EventParts<'_>) -> Option<String> {
    let binary = message_in(Envelope::CloudEventsBinary, parts);
    let structured = message_in(Envelope::CloudEventsStructured, parts);

    let value = binary.headers.get(&format!("ce_{name}")).map(|value| std::str::from_utf8(value).unwrap());
    let document: serde_json::Value = serde_json::from_slice(structured.body().unwrap()).unwrap();
    assert_eq!(document.get(name).map(|value| value.as_str().unwrap()), value);
    value.map(str::to_owned)
}

#[test]
fn cloudevents_sequences_sort_as_text() {
    let numbers = [0, 9, 10, 999_999_999_999_999_999, i64::MAX];
    let texts = numbers.map(|seq| attribute("sequence", &EventParts { aggregate_seq: Some(seq), ..parts() }).unwrap());

    assert!(texts.is_sorted(), "{texts:?}");
    assert_eq!(texts.map(|text| text.parse::<i64>().unwrap()), numbers);
}

#[test]
fn cloudevents_have_no_empty_attribute() {
    assert_eq!(attribute("subject", &EventParts { aggregate_id: "", ..parts() }), None);
    assert_eq!(attribute("source", &EventParts { aggregate_type: "", ..parts() }).unwrap(), "/");

    for envelope in [Envelope::CloudEventsBinary, Envelope::CloudEventsStructured] {
        let route = Route::new(vec![Rule { envelope, ..rule(None, None, "t") }]).unwrap();
        let error = route.message(&Event::new(&EventParts { event_type: "", ..parts() }), false).unwrap_err();
        assert!(error.to_string().contains("event type is empty"), "{error}");
    }
}

#[test]
fn cloudevents_structured_is_one_document() {
    let message = message_in(Envelope::CloudEventsStructured, &EventParts { aggregate_id: "4\"2", ..parts() });

    assert_eq!(pairs(&message), [("content-type", "application/cloudevents+json")]);
    let expected = concat!(
        r#"{"specversion":"1.0","id":"01010101-0101-0101-0101-010101010101","source":"/order","type":"order.placed","#,
        r#""subject":"4\"2","time":"2024-02-29T23:59:59.999999Z","datacontenttype":"application/json","data":{"total": 10}}"#
    );
    assert_eq!(std::str::from_utf8(message.body().unwrap()).unwrap(), expected);
}

#[test]
fn json_is_embedded_byte_for_byte() {
    // Parsing and serializing these payloads could change or refuse them: precision, escapes, repeated keys, spaces, depth.
    let deep = format!("{}{}", "[".repeat(100_000), "]".repeat(100_000));
    for payload in [
        "9007199254740993",
        "1e400",
        "-0.0",
        r#""\u0000""#,
        r#""\ud800""#,
        r#"{"b":1,"a":2,"b":3}"#,
        " [ 1 ,\n2 ] ",
        "\"🦀\"",
        "null",
        &deep,
    ] {
        let message =
            message_in(Envelope::CloudEventsStructured, &EventParts { payload: Some(payload.as_bytes()), ..parts() });

        let body = std::str::from_utf8(message.body().unwrap()).unwrap();
        assert!(body.ends_with(&format!(r#","data":{payload}}}"#)), "{}", &body[..body.len().min(300)]);
    }
}

#[test]
fn a_payload_that_is_not_json_is_sent_as_base64() {
    let body = |parts: EventParts<'_>| {
        String::from_utf8(message_in(Envelope::CloudEventsStructured, &parts).body.unwrap().to_vec()).unwrap()
    };

    let image = body(EventParts { payload: Some(b"\0\xff"), content_type: "image/png", ..parts() });
    let malformed = body(EventParts { payload: Some(b"{\"a\":"), ..parts() });
    let empty = body(EventParts { payload: Some(b""), ..parts() });
    let tombstone = body(EventParts { payload: None, ..parts() });

    assert!(image.ends_with(r#""data_base64":"AP8="}"#));
    assert!(malformed.ends_with(r#""data_base64":"eyJhIjo="}"#), "the payload is only declared as JSON");
    assert!(empty.ends_with(r#""data_base64":""}"#));
    assert!(tombstone.ends_with(r#""datacontenttype":"application/json"}"#), "a tombstone has no data");
}

proptest! {
    #[test]
    fn patterns_agree_with_a_naive_matcher(pattern in "[ab*]{0,8}", text in "[ab]{0,10}") {
        fn naive_match(pattern: &[u8], text: &[u8]) -> bool {
            match (pattern.first(), text.first()) {
                (None, None) => true,
                (Some(b'*'), _) => {
                    naive_match(&pattern[1..], text) || (!text.is_empty() && naive_match(pattern, &text[1..]))
                }
                (Some(p), Some(t)) if p == t => naive_match(&pattern[1..], &text[1..]),
                _ => false,
            }
        }

        let expected = naive_match(pattern.as_bytes(), text.as_bytes());
        prop_assert_eq!(Pattern::new(Some(pattern.clone())).matches(&text), expected);
    }
}

#[test]
fn any_dead_event_gets_a_dead_letter() {
    let rule = Rule { event_type: Some("order.*".into()), topic: "orders".into(), ..Rule::default() };
    let route = Route::new(vec![rule]).unwrap();

    // Returns the letter's original topic, reason and body. A bare letter omits the payload and the row's headers, which
    // the dead topic may reject too.
    let letter_parts = |event_type: &str, reason: &str, bare: bool| {
        let parts =
            EventParts { event_type, payload: Some(b"1"), headers: r#"{"host": "x"}"#, ..EventParts::default() };
        let letter = Letter { reason: reason.into(), attempts: 2 };
        let message = route.dead_letter(&Event::new(&parts), &letter, "dead".into(), bare);

        assert_eq!((&*message.destination, message.headers.get("dead-attempts")), ("dead", Some(&b"2"[..])));
        assert!(message.headers.get("event_id").is_some());
        assert!(!bare || message.headers.get("host").is_none(), "an HTTP sink would reject this header");

        let text = |name| message.headers.get(name).map(|value| String::from_utf8_lossy(value).into_owned());
        (text("dead-topic"), text("dead-reason").unwrap(), message.body().unwrap_or_default().to_vec())
    };
    let full_letter = |event_type: &str, reason: &str| letter_parts(event_type, reason, false);

    assert_eq!(full_letter("order.placed", "too\nlarge"), (Some("orders".into()), "too large".into(), b"1".to_vec()));
    assert_eq!(full_letter("invoice.sent", "no route"), (None, "no route".into(), b"1".to_vec()));
    assert_eq!(
        letter_parts("order.placed", "too large", true),
        (Some("orders".into()), "too large".into(), b"".to_vec())
    );

    // A reason that starts with these words marks an event that has crashed the relay.
    let (_, _, body) = full_letter("order.placed", "the relay ended 3 times");
    assert_eq!(body, b"", "a poison payload would crash the relay in a dead letter too");
}

proptest::proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

    #[test]
    fn any_header_value_arrives_as_text(text in "\\PC*|[\n\"\\\\]*", number: i64, moves_version: bool) {
        // A `schema_version` header moves into the event's field, and the other headers must survive that.
        let version = moves_version.then_some(2);
        let headers = &serde_json::json!({ "a": text, "b": number, "schema_version": version }).to_string();
        let message = message_in(Envelope::Plain, &EventParts { headers, ..parts() });

        let number = number.to_string();
        proptest::prop_assert!(pairs(&message).ends_with(&[("a", &text), ("b", &number)]));
        proptest::prop_assert_eq!(message.event.schema_version(), version.unwrap_or(1));
    }
}
