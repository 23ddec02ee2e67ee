//! Checks the router against records that Debezium 3.6 sent, and checks its errors. The relay's differential test
//! compares many more records with a running Debezium.

use super::{Column, DebeziumOptions, Routed, Router};
use postbox_engine::Verbatim;
use serde_json::{Value, json};

/// Options with the string converters, unless `keys` says otherwise.
fn options(mut keys: Value) -> DebeziumOptions {
    for converter in ["key_converter", "value_converter"] {
        keys.as_object_mut().unwrap().entry(converter).or_insert("string".into());
    }
    serde_json::from_value(keys).unwrap()
}

fn column(name: &str, type_name: &str) -> Column {
    Column {
        name: name.into(),
        type_name: type_name.into(),
        type_modifier: -1,
        nullable: true,
        default: None,
        enum_labels: None,
    }
}

/// Routes a row with the id 7, the key 42 and this payload column.
fn route(keys: Value, payload: Column, route: &str, value: Option<&str>) -> Result<Routed, String> {
    let columns = [column("id", "int8"), column("aggregatetype", "text"), column("aggregateid", "text"), payload];
    let values = [Some("7"), Some(route), Some("42"), value].map(|value| value.map(str::as_bytes));
    let options = options(keys);
    options.validate()?;
    Router::new(&options, "public", "outbox", &columns)?.route(&values)
}

fn value(keys: Value, payload: Column, value: Option<&str>) -> Option<String> {
    route(keys, payload, "order", value).unwrap().value.map(|value| String::from_utf8(value).unwrap())
}

#[test]
fn the_record_has_the_converted_key_and_the_headers() {
    let keys = json!({"key_converter": "json", "additional_fields": ["payload:header:empty", "payload:partition"]});
    for (stored, partition) in [(None, None), (Some("3"), Some(3))] {
        let routed = route(keys.clone(), column("payload", "int4"), "Order", stored).unwrap();
        let mut expected = Verbatim::new(Some(b"\"42\"")).with_partition(partition).encoder(0);
        expected.header("id", Some(b"7"));
        expected.header("empty", stored.map(str::as_bytes));
        assert_eq!((routed.topic.as_str(), routed.verbatim), ("outbox.event.Order", expected.finish()));
    }
}

#[test]
fn each_converter_has_its_format() {
    let schema = r#"{"schema":{"type":"string","optional":true,"name":"io.debezium.data.Json","version":1},"payload":"#;
    let cases = [
        ("string", "jsonb", Some(r#"{"a": 1}"#), Some(r#"{"a": 1}"#)),
        ("string", "jsonb", None, None),
        ("json", "text", Some("\"\\\n\u{1f}é😀"), Some(r#""\"\\\n\u001Fé\uD83D\uDE00""#)),
        ("json", "jsonb", None, Some("null")),
        ("json", "bytea", Some(r"\x6869"), Some(r#""aGk=""#)),
        ("json_with_schemas", "jsonb", Some("{}"), Some(&format!(r#"{schema}"{{}}"}}"#))),
        ("binary", "bytea", Some(r"\x6869"), Some("hi")),
    ];
    for (converter, type_name, stored, expected) in cases {
        let sent = value(json!({"value_converter": converter}), column("payload", type_name), stored);
        assert_eq!(sent.as_deref(), expected, "{converter} {type_name}");
    }
}

#[test]
fn types_and_defaults_convert_as_in_debezium() {
    let cases = [
        ("float8", -1, None, Some("1e+21"), "1.0E21"),
        ("date", -1, None, Some("1969-12-31"), "-1"),
        ("timestamp", -1, None, Some("2024-02-29 23:59:59.999999"), "1709251199999999"),
        ("timestamp", 3, None, Some("1960-01-01 00:00:00.001"), "-315619199999"),
        ("timestamptz", -1, None, Some("2024-06-01 12:00:00.1+00"), "2024-06-01T12:00:00.100000Z"),
        ("timestamptz", 0, None, Some("0001-01-01 00:00:00+00"), "0001-01-01T00:00:00Z"),
        ("timestamptz", -1, Some("CURRENT_TIMESTAMP"), None, "1970-01-01T00:00:00.000000Z"),
        ("text", -1, Some("'it''s'::text"), None, "it"),
        ("int2", -1, Some("'-1'::integer"), None, "-1"),
        ("uuid", -1, Some("gen_random_uuid()"), None, "00000000-0000-0000-0000-000000000000"),
    ];
    for (type_name, type_modifier, default, stored, expected) in cases {
        let payload = Column { type_modifier, default: default.map(Into::into), ..column("payload", type_name) };
        assert_eq!(value(json!({}), payload, stored).as_deref(), Some(expected));
    }
}

#[test]
fn payloads_expand_as_in_debezium() {
    let cases = [
        (r#"{"z": 1, "b": {"d": null}, "e": [], "f": 12345678.9}"#, r#"{"z":1,"b":{},"f":1.23456789E7}"#),
        (r#"{"l": [{"a": 1}, {"b": 2}]}"#, r#"{"l":[{"a":1,"b":null},{"a":null,"b":2}]}"#),
        (r#"{"mixed": [1, 2.5]}"#, r#""{\"mixed\": [1, 2.5]}""#),
        ("{not JSON", r#""{not JSON""#),
    ];
    for (stored, expected) in cases {
        let keys = json!({"value_converter": "json", "expand_json_payload": true});
        assert_eq!(value(keys, column("payload", "text"), Some(stored)).as_deref(), Some(expected));
    }
}

#[test]
fn topics_follow_the_rules_of_java() {
    let cases = [
        ("(.*)_v(\\d)", "$2.\\$$10", "order_v2", "2.$order0"),
        ("(?<name>[a-z]+)", "x.${name}", "Order", "Order"),
        ("(.+?)", "[$1]", "ab", "[a]b"),
    ];
    for (regex, replacement, routing_value, expected) in cases {
        let keys = json!({"topic_regex": regex, "topic_replacement": replacement});
        assert_eq!(route(keys, column("payload", "text"), routing_value, None).unwrap().topic, expected);
    }
}

#[test]
fn a_logical_message_is_routed_like_a_row() {
    let options = options(json!({"value_converter": "json"}));
    let content = br#"{"id": "m", "aggregatetype": "order", "aggregateid": 42, "payload": {"a": 1}}"#;
    let routed = Router::route_message(&options, "outbox", content).unwrap();
    assert_eq!((routed.topic.as_str(), routed.value.as_deref()), ("outbox.event.order", Some(&br#"{"a":1}"#[..])));
    for (content, expected) in [(r#"{"secret": 1}"#, "no member \"id\""), ("secret", "not a JSON object")] {
        let error = Router::route_message(&options, "outbox", content.as_bytes()).err().unwrap();
        assert!(error.contains(expected) && !error.contains("secret"), "{error}");
    }
}

#[test]
fn errors_name_the_column_or_key_but_never_a_value() {
    let expand = json!({"value_converter": "json", "expand_json_payload": true});
    let deep = format!("{}\"secret\"{}", "[".repeat(100_000), "]".repeat(100_000));
    let cases = [
        (json!({"value_converter": null}), "text", "", "`value_converter` is required"),
        (json!({"key_delegate": "json"}), "text", "", "`key_delegate` needs"),
        (json!({"key_column": "absent"}), "text", "", "no column \"absent\"; hint: set `key_column`"),
        (json!({}), "numeric", "", "column \"payload\" has the type numeric"),
        (json!({}), "bytea", "", "\"payload\" is bytea"),
        (json!({"value_converter": "binary"}), "jsonb", "", "set `value_delegate`"),
        (json!({"timestamp_column": "payload"}), "timestamptz", "", "not a timestamp without time zone"),
        (json!({"timestamp_column": "payload"}), "timestamp", "1960-01-01 00:00:00", "negative timestamp"),
        (json!({"additional_fields": ["payload:partition"]}), "int4", "-1", "negative partition"),
        (json!({"additional_fields": ["id:envelope:payload"]}), "text", "", "into the envelope twice"),
        (json!({}), "timestamp", "secret", "cannot convert column \"payload\""),
        (json!({}), "timestamp", "0044-03-15 00:00:00 BC", "cannot convert column \"payload\""),
        (expand.clone(), "jsonb", r#"["secret"]"#, "cannot expand \"payload\""),
        (expand, "jsonb", &deep, "levels deep"),
    ];
    for (keys, type_name, stored, expected) in cases {
        let error = route(keys, column("payload", type_name), "order", Some(stored)).err().expect(expected);
        assert!(error.contains(expected) && error.contains("; hint: ") && !error.contains("secret"), "{error}");
    }
}
