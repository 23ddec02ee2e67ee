//! Converts between postbox's messages and AMQP's. Headers that a broker would interpret are packed into one property.

use super::encoded::Encoded;
use super::errors::too_large;
use crate::portable;
use crate::receive::{Fetched, Incoming};
use fe2o3_amqp::types::messaging::{self, ApplicationProperties, Body, Data, Header, MessageId, Properties};
use fe2o3_amqp::types::primitives::{SimpleValue, Value};
use postbox_engine::{Headers, Message, SendError};

/// RabbitMQ's limit for the names and properties that it passes on to AMQP 0-9-1 consumers.
const SHORT_BYTES_MAX: usize = 255;
const ADDRESS_BYTES_MAX: usize = 1_024;

pub(super) fn validate_address(address: &str) -> Result<(), String> {
    // In AMQP, an empty address means that each message names its own destination. The other addresses are the
    // management and authorization endpoints of Service Bus and RabbitMQ.
    if address.is_empty() || address.ends_with("$management") || ["$cbs", "/management"].contains(&address) {
        return Err(format!("the address {address:?} is not a queue or a topic"));
    }
    validate_address_text(address)
}

/// The checks that also apply to the literal text of a route's template, which may be only a part of an address.
pub(super) fn validate_address_text(text: &str) -> Result<(), String> {
    if text.len() > ADDRESS_BYTES_MAX || text.contains(char::is_control) {
        return Err(format!("an address has at most {ADDRESS_BYTES_MAX} bytes, and no control character"));
    }
    Ok(())
}

/// Artemis schedules, groups or drops a message by properties such as `_AMQ_DUPL_ID` and `JMSXGroupID`. RabbitMQ gives
/// `CC` and `BCC` a meaning when it dead-letters one.
fn is_plain_property(name: &str, _value: &str) -> bool {
    let is_interpreted =
        ["_", "AMQ", "JMS"].iter().any(|prefix| name.starts_with(prefix)) || matches!(name, "CC" | "BCC");
    (1..=SHORT_BYTES_MAX).contains(&name.len()) && !name.contains('\0') && !is_interpreted
}

pub(super) fn encode(message: &Message, bytes_max: usize) -> Result<messaging::Message<Data>, SendError> {
    let body = message.body().unwrap_or_default();
    if body.len() > bytes_max {
        return Err(too_large(body.len(), bytes_max));
    }

    // The number of properties is not limited, so only the headers that are not plain move into the packed JSON property.
    let headers = portable::pack(portable::headers(message)?, usize::MAX, is_plain_property);

    let is_short = |text: &&str| text.len() <= SHORT_BYTES_MAX && text.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    // `message.body` is set if something has replaced the payload, such as an envelope. The event's content type then
    // no longer applies.
    let envelope_type = message.headers.get("content-type").and_then(|value| std::str::from_utf8(value).ok());
    let content_type = envelope_type.or(message.body.is_none().then(|| message.event.content_type()));
    let properties = Properties {
        message_id: Some(MessageId::String(portable::deduplication_id(message))),
        group_id: Some(portable::group_id(message)),
        content_type: content_type.filter(is_short).filter(|text| !text.is_empty()).map(Into::into),
        ..Properties::default()
    };

    let headers = headers.into_iter().map(|(name, value)| (name.into_owned(), SimpleValue::String(value.into_owned())));
    Ok(messaging::Message {
        header: Some(Header { durable: true, ..Header::default() }),
        delivery_annotations: None,
        message_annotations: None,
        properties: Some(properties),
        application_properties: Some(ApplicationProperties(headers.collect())),
        body: Data(body.to_vec().into()),
        footer: None,
    })
}

/// A RabbitMQ stream adds this annotation, and a message keeps it when it is forwarded to a queue.
pub(super) fn has_stream_offset(message: &messaging::Message<Body<Encoded>>) -> bool {
    message.message_annotations.iter().flat_map(|all| all.0.keys()).any(|key| *key == "x-stream-offset".into())
}

/// The group id becomes the key, because `encode` puts the aggregate there. Standard properties get the names of headers.
pub(super) fn decode(message: messaging::Message<Body<Encoded>>) -> Fetched {
    let mut headers = Headers::with_capacity(256);
    for (name, value) in message.application_properties.into_iter().flat_map(|all| all.0) {
        if let Some(bytes) = bytes_of(value.into()) {
            headers.push(&name, &bytes);
        }
    }

    let standard = message.properties.unwrap_or_default();
    let named = [
        ("message_id", standard.message_id.map(id_text)),
        ("type", standard.subject),
        ("content-type", standard.content_type.map(|symbol| symbol.0)),
        ("content-encoding", standard.content_encoding.map(|symbol| symbol.0)),
        ("correlation_id", standard.correlation_id.map(id_text)),
    ];
    let mut properties = Headers::with_capacity(160);
    for (name, value) in named {
        if let Some(value) = value {
            properties.push(name, value.as_bytes());
        }
    }

    let incoming =
        Incoming { key: standard.group_id.map(String::into_bytes), headers, properties, ..Incoming::default() };
    match body_bytes(message.body) {
        Ok(body) => Fetched::Message(Incoming { body, ..incoming }),
        Err(encoded) => Fetched::Unreadable(
            Incoming { body: Some(encoded), ..incoming },
            "the client cannot decode its body, which is stored in AMQP's encoding".into(),
        ),
    }
}

/// Returns the body's bytes. If a value cannot be decoded, the error holds the body in AMQP's encoding.
fn body_bytes(body: Body<Encoded>) -> Result<Option<Vec<u8>>, Vec<u8>> {
    match body {
        Body::Empty => Ok(None),
        Body::Data(sections) => {
            let mut sections = sections.into_iter().map(|Data(bytes)| bytes.into_vec());
            let mut bytes = sections.next().unwrap_or_default();
            for section in sections {
                bytes.extend(section);
            }
            Ok(Some(bytes))
        }
        Body::Value(value) => value.0.decode().map(bytes_of).ok_or(value.0.0),
        Body::Sequence(lists) => {
            let encoded = Vec::from_iter(lists.into_iter().flat_map(|list| list.0));
            match encoded.iter().map(Encoded::decode).collect() {
                Some(values) => Ok(bytes_of(Value::List(values))),
                None => Err(encoded.into_iter().flat_map(|value| value.0).collect()),
            }
        }
    }
}

fn id_text(id: MessageId) -> String {
    match id {
        MessageId::String(text) => text,
        MessageId::Ulong(number) => number.to_string(),
        MessageId::Uuid(id) => uuid::Uuid::from_bytes(id.into_inner()).to_string(),
        MessageId::Binary(bytes) => bytes.escape_ascii().to_string(),
    }
}

/// Text and bytes stay as they are, and other values become JSON.
fn bytes_of(value: Value) -> Option<Vec<u8>> {
    match value {
        Value::Null => None,
        Value::String(text) => Some(text.into_bytes()),
        Value::Symbol(symbol) => Some(symbol.0.into_bytes()),
        Value::Binary(bytes) => Some(bytes.into_vec()),
        Value::Uuid(id) => Some(uuid::Uuid::from_bytes(id.into_inner()).to_string().into_bytes()),
        other => Some(super::json::of(&other).into_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use postbox_engine::{Event, EventParts};

    #[test]
    fn the_aggregate_is_the_group_and_broker_headers_are_packed() {
        let event = Event::new(&EventParts { aggregate_type: "order", aggregate_id: "42", ..EventParts::default() });
        let mut headers = Headers::default();
        headers.push("_AMQ_DUPL_ID", b"1");
        let message = Message { event, destination: "orders".into(), headers, body: None };

        let encoded = encode(&message, 1).unwrap();

        let properties = encoded.properties.unwrap();
        assert_eq!(properties.group_id.as_deref(), Some("order/42"));
        assert_eq!(properties.message_id, Some(MessageId::String(portable::deduplication_id(&message))));
        let packed = SimpleValue::String(r#"{"_AMQ_DUPL_ID":"1"}"#.into());
        assert_eq!(encoded.application_properties.unwrap().0.get(portable::PACKED), Some(&packed));
        assert!(encoded.header.unwrap().durable);
    }
}
