//! Takes a message out of the JSON documents in which SNS and EventBridge deliver it to a queue.

use crate::receive::Incoming;
use base64::prelude::{BASE64_STANDARD, Engine};
use postbox_engine::Headers;
use serde::Deserialize;
use serde_json::value::RawValue;
use std::collections::BTreeMap;

/// What SNS sends without raw message delivery.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Notification {
    r#type: String,
    /// Required only so that other JSON is not mistaken for a notification.
    #[serde(rename = "TopicArn")]
    _topic: String,
    message_id: String,
    message: String,
    #[serde(default)]
    message_attributes: BTreeMap<String, Attribute>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Attribute {
    r#type: String,
    value: String,
}

/// What EventBridge sends to a target.
#[derive(Deserialize)]
struct BusEvent {
    id: String,
    source: String,
    #[serde(rename = "detail-type")]
    detail_type: String,
    detail: Box<RawValue>,
}

/// The detail that the EventBridge sink writes.
#[derive(Deserialize)]
struct OwnDetail {
    headers: BTreeMap<String, String>,
    body: String,
}

/// Removes the wrapper of SNS and then that of EventBridge, because a bus may deliver through a topic.
pub(super) fn unwrap(message: Incoming) -> Incoming {
    let message = unwrap_with(message, from_topic);
    unwrap_with(message, from_bus)
}

fn unwrap_with(message: Incoming, parse: fn(&[u8]) -> Option<Incoming>) -> Incoming {
    // A message that has postbox's headers was delivered without a wrapper.
    if message.headers.get("event_id").is_some() {
        return message;
    }

    // serde would also read a struct from an array.
    let object = message.body.as_deref().filter(|body| body.trim_ascii_start().starts_with(b"{"));
    match object.and_then(parse) {
        // The key is the message group in SQS, which the wrapper does not contain.
        Some(inner) => Incoming { key: message.key, ..inner },
        None => message,
    }
}

fn from_topic(body: &[u8]) -> Option<Incoming> {
    let notification =
        serde_json::from_slice::<Notification>(body).ok().filter(|found| found.r#type == "Notification")?;

    let mut headers = Headers::default();
    for (name, Attribute { r#type, value }) in notification.message_attributes {
        let bytes = BASE64_STANDARD.decode(&value).ok().filter(|_| r#type == "Binary");
        headers.push(&name, bytes.as_deref().unwrap_or(value.as_bytes()));
    }

    let body = Some(notification.message.into_bytes());
    let position = Some(notification.message_id);
    Some(Incoming { headers, body, position, ..Incoming::default() })
}

fn from_bus(body: &[u8]) -> Option<Incoming> {
    let event: BusEvent = serde_json::from_slice(body).ok()?;
    let own =
        serde_json::from_str::<OwnDetail>(event.detail.get()).ok().filter(|own| own.headers.contains_key("event_id"));

    // Another producer's event has no headers, so the fields of its wrapper serve as such.
    let OwnDetail { headers: named, body } = own.unwrap_or_else(|| {
        let headers = [("message_id", &event.id), ("type", &event.detail_type), ("source", &event.source)];
        OwnDetail {
            headers: headers.map(|(name, value)| (name.into(), value.clone())).into(),
            body: event.detail.get().into(),
        }
    });

    let mut headers = Headers::default();
    for (name, value) in &named {
        headers.push(name, value.as_bytes());
    }
    Some(Incoming { headers, body: Some(body.into_bytes()), position: Some(event.id), ..Incoming::default() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn another_producers_bus_event_is_found_behind_a_topic() {
        let event = r#"{"id":"7","source":"shop","detail-type":"order.placed","detail":{"total": 1.10}}"#;
        let notification = json!({ "Type": "Notification", "TopicArn": "arn", "MessageId": "m", "Message": event });

        let message = unwrap(Incoming { body: Some(notification.to_string().into()), ..Incoming::default() });

        // The space and the trailing zero show that the payload was not serialized again.
        assert_eq!(message.body.unwrap(), br#"{"total": 1.10}"#);
        assert_eq!(
            [message.headers.get("message_id"), message.headers.get("type")],
            [Some(&b"7"[..]), Some(b"order.placed")]
        );
    }

    #[test]
    fn a_payload_that_looks_like_a_wrapper_stays() {
        let body = br#"{"id":"7","source":"shop","detail-type":"order.placed","detail":{}}"#;
        let mut headers = Headers::default();
        headers.push("event_id", b"1");

        assert_eq!(unwrap(Incoming { body: Some(body.into()), headers, ..Incoming::default() }).body.unwrap(), body);
    }
}
