//! The conversion in both directions. An independent decoder checks the bytes in the relay's end-to-end tests.
//!
//! Avro's zigzag encoding doubles a small positive number, so `[2, 14]` is branch 1 of a union, followed by the number 7.

use super::Avro;
use crate::schemas::json::Json;

fn encode(schema: &str, json: &str) -> Result<Vec<u8>, String> {
    let avro = Avro::compile(schema, &[])?;

    let mut out = Vec::new();
    let written = Json::parse(json.as_bytes()).and_then(|document| avro.encode(&document, json.len(), &mut out));
    written.map(|()| out).map_err(|mismatch| mismatch.to_string())
}

fn decode(schema: &str, data: &[u8]) -> Result<String, String> {
    Avro::compile(schema, &[])?.decode(data).map(|json| String::from_utf8(json).unwrap())
}

/// One template serves all logical types, each of which ignores the attributes that it does not need. A `fixed` needs
/// 13 bytes for a decimal of 30 digits, and 16 for a UUID.
fn logical(base: &str, name: &str) -> String {
    format!(r#"{{"type": "{base}", "logicalType": "{name}", "precision": 30, "scale": 2, "name": "F", "size": 13}}"#)
}

#[test]
fn the_bytes_are_those_of_the_specification() {
    let record = r#"{"type": "record", "name": "test",
        "fields": [{"name": "a", "type": "long"}, {"name": "b", "type": "string"}]}"#;

    assert_eq!(encode(record, r#"{"b": "foo", "a": 27}"#).unwrap(), b"\x36\x06foo");
    assert_eq!(encode(r#"{"type": "array", "items": "long"}"#, "[3, 27]").unwrap(), [4, 6, 0x36, 0]);
    assert_eq!(encode(r#"["null", "string"]"#, r#""a""#).unwrap(), b"\x02\x02a");

    // This array has two blocks. The first has the count -2, whose sign means that the block's size in bytes follows.
    assert_eq!(decode(r#"{"type": "array", "items": "long"}"#, &[3, 4, 6, 0x36, 2, 1, 0]).unwrap(), "[3,27,-1]");
}

#[test]
fn plain_bytes_have_no_length_and_a_big_decimal_has_its_scale() {
    // Confluent's clients write no length if the whole schema is `bytes`.
    assert_eq!(encode(r#""bytes""#, r#""AP8=""#).unwrap(), [0, 255]);

    // The bytes are the branch, the total length, the integer's length, the integer 1234 and the scale 2. The third input is
    // the last four of them in base64.
    let schema = format!("[{}]", logical("bytes", "big-decimal"));
    for json in ["12.34", r#""1234e-2""#, r#""BATSBA==""#] {
        assert_eq!(encode(&schema, json).unwrap(), [0, 8, 4, 0x04, 0xd2, 4], "{json}");
    }

    // The last byte is the scale -3.
    assert_eq!(decode(&schema, &[0, 6, 2, 7, 5]).unwrap(), "7e3");
}

#[test]
fn every_type_survives_a_round_trip() {
    for (schema, json) in [
        (r#""long""#.into(), "-9223372036854775808"),
        (r#""float""#.into(), "19.99"),
        (r#""bytes""#.into(), r#""AP8=""#),
        // This is 2^53 + 1, the first integer that a double cannot hold.
        (r#"["int", "long", "double"]"#.into(), "9007199254740993"),
        (r#"{"type": "map", "values": ["null", "boolean"]}"#.into(), r#"{"z":null,"é\n":true}"#),
        (logical("bytes", "decimal"), "1234567890123456789012345678.10"),
        (logical("fixed", "decimal"), "-0.05"),
        (logical("bytes", "big-decimal"), "-12.50"),
        (logical("fixed", "uuid").replace("13", "16"), r#""0198c0de-0000-7000-8000-00000000002a""#),
        (logical("long", "timestamp-millis"), r#""9999-12-31T23:59:59Z""#),
        (r#"["null", "float"]"#.into(), r#""NaN""#),
        (logical("int", "date"), r#""1969-12-31""#),
        (logical("int", "time-millis"), r#""09:30:00.5""#),
        (logical("long", "timestamp-micros"), r#""1969-12-31T23:59:59.999999Z""#),
        // A time that is too large to be written as a date stays a number.
        (logical("long", "timestamp-millis"), "9223372036854775807"),
        (logical("long", "local-timestamp-millis"), r#""2026-01-31T09:30:00""#),
    ] {
        assert_eq!(decode(&schema, &encode(&schema, json).unwrap()).unwrap(), json, "{schema}");
    }
}

const ORDER: &str = r#"{"type": "record", "name": "Order", "namespace": "shop", "fields": [
    {"name": "id", "type": "int"},
    {"name": "next", "type": ["null", "Order"]},
    {"name": "mark", "type": "bytes", "default": "\u00ff"},
    {"name": "lines", "default": [], "type": {"type": "array", "items": {"type": "record", "name": "Line", "fields": [
        {"name": "price", "type": "double"},
        {"name": "state", "default": "open", "type": {"type": "enum", "name": "State", "symbols": ["open"]}}]}}}]}"#;

#[test]
fn a_missing_field_takes_its_default_or_null() {
    let json = decode(ORDER, &encode(ORDER, r#"{"id": 1, "lines": [{"price": 2}]}"#).unwrap()).unwrap();
    assert_eq!(json, r#"{"id":1,"next":null,"mark":"/w==","lines":[{"price":2.0,"state":"open"}]}"#);
}

#[test]
fn a_mismatch_names_the_field_and_not_its_value() {
    for (json, error) in [
        (r#"{"id": 1, "note": "secret"}"#, "$.note is not in the schema"),
        (r#"{"id": "1"}"#, "$.id is a string, but must be a whole number"),
        (r#"{"id": 2147483648}"#, "$.id is out of range for i32"),
        (r#"{"id": 1.5}"#, "$.id has a fraction, but must be a whole number"),
        (r#"{"id": 1, "next": {}}"#, "$.next.id is missing"),
        (r#"{"id": 1, "next": 7}"#, "$.next is a number, but must be null or an object"),
        (r#"{"id": 1, "mark": "a secret"}"#, "$.mark is not base64"),
        (
            r#"{"id": 1, "lines": [{"price": 9007199254740993}]}"#,
            "$.lines[0].price would lose a digit as a 64-bit float",
        ),
        (r#"{"id": 1, "lines": [{"price": 1, "state": "secret"}]}"#, "$.lines[0].state is not a symbol of the enum"),
    ] {
        assert_eq!(encode(ORDER, json).unwrap_err(), error);
    }
}

const DECISION: &str = r#"[
    {"type": "record", "name": "bank.Approved", "fields": [{"name": "loan", "type": "int"}]},
    {"type": "record", "name": "bank.Rejected", "fields": [{"name": "loan", "type": "int"}]},
    {"type": "record", "name": "bank.Closed", "fields": [{"name": "account", "type": "int"}]}]"#;

#[test]
fn similar_records_need_a_name() {
    let error = encode(DECISION, r#"{"loan": 7}"#).unwrap_err();
    assert!(error.contains(r#"as in {"-type": "bank.Rejected", "-value": VALUE}"#));

    let received = decode(DECISION, &[2, 14]).unwrap();
    assert_eq!(received, r#"{"-type":"bank.Rejected","loan":7}"#);
    for json in [&received, r#"{"bank.Rejected": {"loan": 7}}"#, r#"{"Rejected": {"loan": 7}}"#] {
        assert_eq!(encode(DECISION, json).unwrap(), [2, 14], "{json}");
    }

    assert_eq!(decode(DECISION, &encode(DECISION, r#"{"account": 7}"#).unwrap()).unwrap(), r#"{"account":7}"#);
}

/// The option `record` fixes the branch of a union at the root, so a payload for another branch is refused.
#[test]
fn the_entrys_record_chooses_the_branch() {
    let avro = Avro::compile(DECISION, &[]).unwrap().with_record(Some("Rejected"));
    let encode = |json: &str| {
        let mut out = Vec::new();
        avro.encode(&Json::parse(json.as_bytes()).unwrap(), json.len(), &mut out).ok().map(|()| out)
    };

    let payloads = [r#"{"loan": 7}"#, r#"{"-type": "Approved", "loan": 7}"#, r#"{"account": 7}"#];
    assert_eq!(payloads.map(encode), [Some(vec![2, 14]), None, None]);
}

#[test]
fn no_branch_is_taken_that_changes_the_value_or_its_meaning() {
    let state = |name| format!(r#"{{"type": "enum", "name": "{name}", "symbols": ["OPEN"]}}"#);
    let date = logical("int", "date");
    let holder = format!(r#"{{"type": "record", "name": "Holder", "fields": [{{"name": "x", "type": {DECISION}}}]}}"#);

    // `taken` is the index of the chosen branch, or `None` if the value is refused as ambiguous.
    for (branches, json, taken) in [
        (r#""int", "long""#.into(), "1", Some(0)),
        // A float holds 0.5 exactly, but rounds 0.1. It gets the latter only if no wider branch fits.
        (r#""float", "double""#.into(), "0.5", Some(0)),
        (r#""float", "double""#.into(), "0.1", Some(1)),
        (r#""float", "long""#.into(), "0.1", Some(0)),
        // A string becomes a float only if no other branch accepts it.
        (r#""double", "string""#.into(), r#""NaN""#, Some(1)),
        (r#""string", "bytes""#.into(), r#"{"-type": "bytes", "-value": "test"}"#, Some(1)),
        // This could be the enum wrapped in its branch's name, or a map with one entry.
        (format!(r#"{}, {{"type": "map", "values": "string"}}"#, state("A")), r#"{"A": "OPEN"}"#, None),
        // "test" is also valid base64. The first branch wins only if it keeps the text as it is.
        (r#""string", "bytes""#.into(), r#""test""#, Some(0)),
        (r#""bytes", "string""#.into(), r#""test""#, None),
        (r#""bytes", "string""#.into(), r#"{"string": "test"}"#, Some(1)),
        (format!(r#"{date}, "string""#), r#""2026-01-31""#, Some(0)),
        // The number could count days, or be a plain number.
        (format!(r#"{date}, "long""#), "5", None),
        (format!(r#"{}, "string""#, state("A")), r#""OPEN""#, Some(0)),
        (format!("{}, {}", state("A"), state("B")), r#""OPEN""#, None),
        // `x` is ambiguous within `Holder`, which must not make the map win.
        (format!(r#"{holder}, {{"type": "map", "values": "bank.Approved"}}"#), r#"{"x": {"loan": 7}}"#, None),
    ] {
        let found = encode(&format!("[{branches}]"), json).map(|bytes| bytes[0] / 2);
        assert_eq!(found.map_err(|error| error.contains("fits both")), taken.ok_or(true), "{branches}: {json}");
    }
}

#[test]
fn no_part_of_a_time_is_dropped() {
    // In order: a fraction of a millisecond, a missing offset, an offset on a local time, a leap second, a time on a date,
    // a date on a time, and an offset on a time.
    for (schema, text) in [
        (logical("long", "timestamp-millis"), "2026-01-31T09:30:00.0001Z"),
        (logical("long", "timestamp-millis"), "2026-01-31T09:30:00"),
        (logical("long", "local-timestamp-millis"), "2026-01-31T09:30:00+01:00"),
        (logical("long", "timestamp-millis"), "2016-12-31T23:59:60Z"),
        (logical("int", "date"), "2026-01-31T09:30:00"),
        (logical("int", "time-millis"), "2026-01-31T09:30:00"),
        (logical("int", "time-millis"), "09:30+01"),
    ] {
        assert!(encode(&schema, &format!("{text:?}")).is_err(), "{text}");
    }
}

#[test]
fn a_leap_second_is_refused_in_the_compact_form() {
    let local_time = logical("long", "local-timestamp-millis");
    let time_of_day = logical("int", "time-millis");

    for (schema, text) in [(&local_time, "20161231T235960"), (&time_of_day, "235960.5")] {
        assert!(encode(schema, &format!("{text:?}")).unwrap_err().contains("leap second"), "{text}");
    }
    assert!(encode(&time_of_day, r#""235959.060""#).is_ok());
}

#[test]
fn a_referenced_schema_supplies_its_names() {
    let imports = [("shop.Order".into(), ORDER.into())];
    let avro = Avro::compile(r#"{"type": "array", "items": "shop.State"}"#, &imports).unwrap();

    assert_eq!(avro.decode(&[2, 0, 0]).unwrap(), br#"["open"]"#);
    assert!(Avro::compile(r#""shop.State""#, &[]).err().unwrap().contains("unknown type shop.State"));
}

#[test]
fn hostile_input_ends_with_an_error() {
    // These bytes are only an array's count. A null takes no input, but each adds its long field name to the bounded output.
    let billions_of_nulls = [0xfe, 0xff, 0xff, 0xff, 0xff, 0x0f];
    let wide = format!(
        r#"{{"type": "record", "name": "R", "fields": [{{"name": "{}", "type": "null"}}]}}"#,
        "n".repeat(10_000)
    );
    assert!(decode(&format!(r#"{{"type": "array", "items": {wide}}}"#), &billions_of_nulls).is_err());

    // The first input nests orders through `next` beyond the depth limit. The second has a byte left over.
    assert!(decode(ORDER, &[2; 1_000]).is_err() && decode(r#""int""#, &[2, 2]).is_err());

    // Both records fit at each level until the innermost value fails. Without a limit on steps, that takes exponential time.
    let twins = r#"{"type": "record", "name": "A", "fields": [{"name": "x", "type": ["A",
        {"type": "record", "name": "B", "fields": [{"name": "x", "type": ["A", "B"]}]}]}]}"#;
    assert!(encode(twins, &format!("{}1{}", r#"{"x":"#.repeat(60), "}".repeat(60))).is_err());
}
