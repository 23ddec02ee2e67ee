//! The encoder against the library's decoder, and the position of a message in its file.
//!
//! The bytes start with the position: a count, then one index per level of nesting. Zigzag encoding doubles each number, so
//! `[4, 2, 0]` is the first message inside the second. A single 0 is short for the file's first message.

use super::Protobuf;
use crate::schemas::json::Json;
use crate::schemas::options::MessageIndexes;

const SCHEMA: &str = r#"syntax = "proto3"; package shop;
    import "google/protobuf/struct.proto"; import "google/protobuf/timestamp.proto";
    import "google/protobuf/wrappers.proto"; import "money.proto";
    message Empty {}
    message Order {
        message Line { float price = 1; }
        enum State { OPEN = 0; PAID = 1; }
        int64 order_id = 1; repeated sint32 sizes = 2; repeated Line lines = 3; State state = 4; bytes mark = 5;
        map<int32, string> notes = 6; oneof payer { string person = 7; string firm = 8; }
        google.protobuf.Timestamp at = 9; google.protobuf.Struct extra = 10; google.protobuf.BoolValue gift = 11;
        Money total = 12; optional int32 count = 13;
    }"#;

/// `record` names the message to encode. Decoding needs no name, because the bytes have the position.
fn schema(record: Option<&str>) -> Protobuf {
    let money = r#"syntax = "proto3"; package shop; message Money { fixed64 cents = 1; }"#;
    Protobuf::compile(SCHEMA, &[("money.proto".into(), money.into())], record, None).unwrap()
}

fn encode(record: &str, json: &str) -> Result<Vec<u8>, String> {
    let mut out = Vec::new();
    let written = schema(Some(record)).encode(&Json::parse(json.as_bytes()).unwrap(), &mut out);
    written.map(|()| out).map_err(|mismatch| mismatch.to_string())
}

#[test]
fn the_position_of_the_message_precedes_its_data() {
    assert_eq!(encode("Empty", "{}").unwrap(), [0]);
    // `2, 2` is the second message, and `8, 0x96, 1` is field 1 with the value 150. Defaults and nulls are not written.
    assert_eq!(
        encode("shop.Order", r#"{"orderId": "150", "state": "OPEN", "mark": null}"#).unwrap(),
        [2, 2, 8, 0x96, 1]
    );
    assert_eq!(encode("Order.Line", "{}").unwrap(), [4, 2, 0]);

    assert_eq!(schema(None).decode(&[4, 2, 0]).unwrap(), br#"{"price":0.0}"#);
    assert!(schema(None).decode(&[2, 4]).is_err(), "no third message");
    assert!(schema(None).decode(&[0, 8, 1]).is_err(), "an unknown field");
}

/// The compiler turns a `map` field into a nested message, here before `Credit`. Counting by `Descriptor` includes that
/// message. Counting by `Text`, as Confluent's Java client does, skips it, and is the default for encoding.
#[test]
fn a_map_entry_has_an_index_only_if_the_text_declares_it() {
    let compile = |tags: &str, counting| {
        let text = format!(
            "syntax = 'proto3'; message Account {{ {tags} message Credit {{ int32 a = 1; }} message Debit {{ int32 b = 1; }} }}"
        );
        Protobuf::compile(&text, &[], Some("Account.Debit"), counting).unwrap()
    };
    let hidden = "map<string, string> tags = 1;";
    let declared =
        "repeated TagsEntry tags = 1; message TagsEntry { option map_entry = true; string key = 1; string value = 2; }";

    assert_eq!(compile(hidden, None).prefix, [4, 0, 2]);
    assert_eq!(compile(hidden, Some(MessageIndexes::Descriptor)).prefix, [4, 0, 4]);
    assert_eq!(compile(declared, None).prefix, [4, 0, 4]);

    // Without the option, the decoder tries both ways of counting. It refuses `[4, 0, 2]`, which is `Debit` by the text, but
    // `Credit` by the descriptor.
    assert_eq!(compile(hidden, None).decode(&[4, 0, 0]).unwrap(), br#"{"a":0}"#);
    assert_eq!(compile(hidden, None).decode(&[4, 0, 4]).unwrap(), br#"{"b":0}"#);
    assert!(compile(hidden, None).decode(&[4, 0, 2]).unwrap_err().contains("message_indexes"));
    assert_eq!(compile(hidden, Some(MessageIndexes::Text)).decode(&[4, 0, 2]).unwrap(), br#"{"b":0}"#);
    assert_eq!(compile(declared, None).decode(&[4, 0, 2]).unwrap(), br#"{"a":0}"#);
}

#[test]
fn common_types_need_no_reference_and_editions_are_refused() {
    let text = r#"syntax = "proto3";
        import "google/type/date.proto"; import "confluent/meta.proto"; import "confluent/type/decimal.proto";
        message Bill {
            google.type.Date due = 1;
            confluent.type.Decimal total = 2 [(confluent.field_meta) = { params: [{ key: "scale", value: "2" }] }];
        }"#;
    let bill = Protobuf::compile(text, &[], None, None).unwrap();
    // After the position comes field 1 with two bytes, which set the date's field 2 to 7.
    assert_eq!(bill.decode(&[0, 10, 2, 16, 7]).unwrap(), br#"{"due":{"year":0,"month":7,"day":0}}"#);

    assert!(Protobuf::compile("edition = '2023'; message A {}", &[], None, None).err().unwrap().contains("editions"));
}

#[test]
fn every_type_survives_a_round_trip() {
    let json = r#"{"order_id": -9007199254740993, "sizes": [-1, 0, 300], "lines": [{"price": 19.5}, {"price": 0.0}],
        "state": "PAID", "mark": "AP8=", "notes": {"-1": "a", "0": ""}, "firm": "", "at": "2026-01-31T09:30:00.500Z",
        "extra": {"a": [null, true, 1.5, "", {}]}, "gift": false, "total": {"cents": 18446744073709551615}, "count": 0}"#;

    let decoded = schema(None).decode(&encode("Order", json).unwrap()).unwrap();

    let value = |json: &[u8]| serde_json::from_slice::<serde_json::Value>(json).unwrap();
    assert_eq!(value(&decoded), value(json.as_bytes()));
}

#[test]
fn a_mismatch_names_the_field_and_not_its_value() {
    // 16777217 is 2^24 + 1, and 9007199254740993 is 2^53 + 1: the first integers that the two float types cannot hold.
    for (json, error) in [
        (r#"{"note": "secret"}"#, "$.note is not in the schema"),
        (r#"{"lines": [{"price": 16777217}]}"#, "$.lines[0].price would lose a digit as a 32-bit float"),
        (r#"{"order_id": 1, "orderId": 2}"#, "$.orderId would replace the field order_id"),
        (r#"{"person": "a", "firm": "b"}"#, "$.firm would replace the field person"),
        (r#"{"state": "secret"}"#, "$.state is not a value of the enum"),
        (r#"{"at": "secret"}"#, "$.at is not a valid Timestamp"),
        (r#"{"notes": {"01": ""}}"#, "$.notes.01 is not a key of the map's type"),
        (r#"{"sizes": [1, null]}"#, "$.sizes[1] is null, but must be a number"),
        (r#"{"extra": {"id": 9007199254740993}}"#, "$.extra.id would lose a digit as a 64-bit float"),
    ] {
        assert_eq!(encode("Order", json).unwrap_err(), error);
    }
}
