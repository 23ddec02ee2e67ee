//! Turns an item of the outbox table into an event. `docs/sources/dynamodb.md` defines the attributes.
//!
//! An item that breaks the format becomes an unreadable event, which is dead, so that it is never skipped silently.

use crate::keyed::Written;
use aws_sdk_dynamodb::types::AttributeValue;
use aws_sdk_dynamodbstreams::types::AttributeValue as StreamValue;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use postbox_engine::{Event, EventParts};
use serde_json::Value;
use sha2::{Digest, Sha256};
use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use uuid::Uuid;

pub(super) type Item = HashMap<String, AttributeValue>;

/// Reads attributes, and remembers the first that is invalid. The problem never quotes a value.
struct Attributes<'a> {
    item: &'a Item,
    problem: Option<String>,
}

impl<'a> Attributes<'a> {
    fn get(&self, name: &str) -> Option<&'a AttributeValue> {
        self.item.get(name).filter(|value| !value.is_null())
    }

    /// Returns `value`, and notes a problem if it is missing.
    fn expect<T>(&mut self, value: Option<T>, name: &str, expected: &str) -> Option<T> {
        if value.is_none() {
            self.problem.get_or_insert_with(|| {
                format!(
                    "the item's attribute {name} must be {expected}; hint: write a corrected item and discard this \
                     event; docs/sources/dynamodb.md has the format"
                )
            });
        }
        value
    }

    fn text(&mut self, name: &str) -> Option<&'a str> {
        let text = self.get(name)?.as_s().ok().map(String::as_str);
        self.expect(text, name, "a string")
    }

    fn required(&mut self, name: &str) -> &'a str {
        let text = self.text(name);
        self.expect(text, name, "present").unwrap_or_default()
    }

    fn integer<T: std::str::FromStr>(&mut self, name: &str) -> Option<T> {
        let number = self.get(name)?.as_n().ok().and_then(|number| number.parse().ok());
        self.expect(number, name, "an integer")
    }

    /// Reads a time in milliseconds as microseconds.
    fn micros(&mut self, name: &str) -> Option<i64> {
        self.integer(name).map(|millis: i64| millis.saturating_mul(1_000))
    }

    /// A string is taken as it is, and any other type becomes JSON.
    fn document(&self, name: &str) -> Option<Cow<'a, str>> {
        self.get(name).map(|value| value.as_s().map_or_else(|_| json(value).into(), |text| text.as_str().into()))
    }
}

/// The item's own `created_at_ms`, in microseconds.
pub(super) fn created_at(item: &Item) -> Option<i64> {
    Attributes { item, problem: None }.micros("created_at_ms")
}

/// The item's `event_id`. An item without a valid one gets an id that is the same whenever the item is read.
pub(super) fn event_id(item: &Item) -> Uuid {
    own_id(item).unwrap_or_else(|| {
        let hash = *Sha256::digest(object(item)).first_chunk().expect("a digest has 32 bytes");
        uuid::Builder::from_custom_bytes(hash).into_uuid()
    })
}

fn own_id(item: &Item) -> Option<Uuid> {
    item.get("event_id")?.as_s().ok()?.parse().ok()
}

/// `id` is the event's number in its stream, not its UUID. `seen_at` is the event's time if the item has none, in
/// microseconds since the Unix epoch.
pub(super) fn parse(item: &Item, id: i64, seen_at: i64) -> Written {
    let mut attributes = Attributes { item, problem: None };
    attributes.expect(own_id(item), "event_id", "a UUID");

    let binary = attributes.get("payload").and_then(|payload| payload.as_b().ok()).map(AsRef::as_ref);
    let text = if binary.is_some() { None } else { attributes.document("payload") };
    let headers = attributes.document("headers");
    let default_type = if binary.is_some() { "application/octet-stream" } else { "application/json" };
    let available_at = attributes.micros("available_at_ms");

    let event = Event::new(&EventParts {
        id,
        event_id: event_id(item).into_bytes(),
        aggregate_type: attributes.required("aggregate_type"),
        aggregate_id: attributes.required("aggregate_id"),
        aggregate_seq: attributes.integer("aggregate_seq"),
        event_type: attributes.required("event_type"),
        schema_version: attributes.integer("schema_version").unwrap_or(1),
        payload: binary.or(text.as_deref().map(str::as_bytes)),
        content_type: attributes.text("content_type").unwrap_or(default_type),
        headers: headers.as_deref().unwrap_or("{}"),
        destination: attributes.text("destination"),
        created_at: attributes.micros("created_at_ms").unwrap_or(seen_at),
        unreadable: attributes.problem.as_deref(),
        replay: 0,
    });
    Written { event, available_at }
}

/// Numbers keep their digits, binary values become Base64 strings, and sets become arrays.
fn json(value: &AttributeValue) -> String {
    fn array<T>(values: &[T], element: impl Fn(&T) -> String) -> String {
        format!("[{}]", Vec::from_iter(values.iter().map(element)).join(","))
    }
    match value {
        AttributeValue::S(text) => quoted(text),
        AttributeValue::N(number) => number.clone(),
        AttributeValue::B(bytes) => quoted(&STANDARD.encode(bytes)),
        AttributeValue::Bool(flag) => flag.to_string(),
        AttributeValue::M(map) => object(map),
        AttributeValue::L(values) => array(values, json),
        AttributeValue::Ss(texts) => array(texts, |text| quoted(text)),
        AttributeValue::Ns(numbers) => array(numbers, String::clone),
        AttributeValue::Bs(blobs) => array(blobs, |bytes| quoted(&STANDARD.encode(bytes))),
        _ => "null".into(),
    }
}

/// Sorts the names, so that each delivery has the same bytes.
fn object(map: &Item) -> String {
    let members = BTreeMap::from_iter(map).into_iter().map(|(name, value)| format!("{}:{}", quoted(name), json(value)));
    format!("{{{}}}", Vec::from_iter(members).join(","))
}

fn quoted(text: &str) -> String {
    Value::from(text).to_string()
}

/// Converts an image, which is a stream record's copy of an item. The SDKs for DynamoDB and for DynamoDB Streams have
/// separate types for the same values.
pub(super) fn from_image(image: HashMap<String, StreamValue>) -> Item {
    image.into_iter().map(|(name, value)| (name, from_stream(value))).collect()
}

fn from_stream(value: StreamValue) -> AttributeValue {
    match value {
        StreamValue::S(text) => AttributeValue::S(text),
        StreamValue::N(number) => AttributeValue::N(number),
        StreamValue::B(bytes) => AttributeValue::B(bytes),
        StreamValue::Bool(flag) => AttributeValue::Bool(flag),
        StreamValue::M(map) => AttributeValue::M(from_image(map)),
        StreamValue::L(values) => AttributeValue::L(values.into_iter().map(from_stream).collect()),
        StreamValue::Ss(texts) => AttributeValue::Ss(texts),
        StreamValue::Ns(numbers) => AttributeValue::Ns(numbers),
        StreamValue::Bs(blobs) => AttributeValue::Bs(blobs),
        _ => AttributeValue::Null(true),
    }
}

#[cfg(test)]
mod tests {
    use super::AttributeValue::{Bool, L, M, N, Null, S};
    use super::*;

    fn item(name: &str, value: AttributeValue) -> Item {
        let required = ["aggregate_type", "aggregate_id", "event_type"].map(|name| (name, S("x".into())));
        let others = [("event_id", S(Uuid::max().to_string())), (name, value)];
        required.into_iter().chain(others).map(|(name, value)| (name.into(), value)).collect()
    }

    #[test]
    fn a_map_becomes_json() {
        let list = L(vec![Bool(true), Null(true), S("\"".into())]);
        let map = M([("b".into(), N("9007199254740993".into())), ("a".into(), list)].into());
        let event = parse(&item("payload", map), 1, 7).event;
        assert_eq!(event.payload(), Some(br#"{"a":[true,null,"\""],"b":9007199254740993}"#.as_slice()));
        assert_eq!((event.unreadable(), event.content_type(), event.created_at()), (None, "application/json", 7));
    }

    #[test]
    fn an_invalid_attribute_is_named_without_its_value() {
        let invalid = [
            ("event_id", S("secret".into())),
            ("event_type", Null(true)),
            ("aggregate_id", N("1".into())),
            ("available_at_ms", S("secret".into())),
            ("schema_version", N("1.5".into())),
        ];
        for (name, value) in invalid {
            let item = item(name, value);
            let event = parse(&item, 1, 0).event;
            let problem = event.unreadable().unwrap();
            assert!(problem.contains(name) && !problem.contains("secret"), "{problem}");
            assert_eq!(event.event_id(), parse(&item.into_iter().collect(), 2, 1).event.event_id());
        }
    }
}
