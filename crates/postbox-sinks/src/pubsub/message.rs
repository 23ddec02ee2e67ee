//! Converts between postbox's messages and Pub/Sub's, within the limits for attributes.
//!
//! Headers that cannot be attributes are packed: they go into one JSON object, named `postbox_headers`.

use super::api::PubsubMessage;
use crate::outcome::rejected;
use crate::portable::{self, PACKED};
use crate::receive::Incoming;
use postbox_engine::{Headers, Message, SendError};
use prost::Message as _;

/// A request has at most 10 MB. The rest is for the topic's name.
pub(super) const BYTES_MAX: usize = 10_000_000 - 1_000;
const ATTRIBUTES_MAX: usize = 100;
const NAME_BYTES_MAX: usize = 256;
const VALUE_BYTES_MAX: usize = 1_024;
/// The other attributes are left for the pieces of the packed headers.
const PLAIN_ATTRIBUTES_MAX: usize = 50;

/// The name of an attribute with a piece of the packed headers, which rarely fit into one. The second is `postbox_headers.1`.
fn piece_name(number: usize) -> String {
    if number == 0 { PACKED.into() } else { format!("{PACKED}.{number}") }
}

/// Whether a header can be an attribute of its own. The others are packed.
fn is_plain_attribute(name: &str, value: &str) -> bool {
    // Pub/Sub reserves the prefix `goog`. A name that starts with `PACKED` could be mistaken for a piece.
    let is_reserved = name.get(..4).is_some_and(|start| start.eq_ignore_ascii_case("goog")) || name.starts_with(PACKED);
    (1..=NAME_BYTES_MAX).contains(&name.len()) && value.len() <= VALUE_BYTES_MAX && !is_reserved
}

pub(super) fn encode(message: &Message) -> Result<PubsubMessage, SendError> {
    // `group_id` names the aggregate. A tombstone has empty data, so `portable::headers` adds a header that marks it,
    // besides those with the event's id, type and aggregate.
    let mut encoded = PubsubMessage {
        data: message.body().unwrap_or_default().into(),
        ordering_key: portable::group_id(message),
        ..PubsubMessage::default()
    };

    for (name, value) in portable::pack(portable::headers(message)?, PLAIN_ATTRIBUTES_MAX, is_plain_attribute) {
        if name == PACKED {
            // The packed headers are ASCII, so they can be cut anywhere.
            let pieces = value.as_bytes().chunks(VALUE_BYTES_MAX).map(String::from_utf8_lossy).enumerate();
            encoded.attributes.extend(pieces.map(|(number, piece)| (piece_name(number), piece.into_owned())));
        } else {
            encoded.attributes.insert(name.into_owned(), value.into_owned());
        }
    }

    if encoded.attributes.len() > ATTRIBUTES_MAX {
        return Err(rejected(format!(
            "the headers need {} attributes, and Pub/Sub allows {ATTRIBUTES_MAX}; hint: shorten them, then retry the event",
            encoded.attributes.len()
        )));
    }
    match encoded.encoded_len() {
        ..=BYTES_MAX => Ok(encoded),
        bytes => Err(rejected(format!(
            "the message has {bytes} bytes, and Pub/Sub allows {BYTES_MAX}; hint: publish a reference to the data instead"
        ))),
    }
}

/// Joins the pieces of the packed headers. The receiver unpacks them later, in the same way for every broker.
pub(super) fn decode(PubsubMessage { data, mut attributes, message_id, ordering_key }: PubsubMessage) -> Incoming {
    let packed = String::from_iter((0..).map_while(|number| attributes.remove(&piece_name(number))));
    // Pub/Sub adds attributes that start with `goog`.
    attributes.retain(|name, _| !name.starts_with("goog"));

    let mut headers = Headers::with_capacity(256);
    for (name, value) in &attributes {
        headers.push(name, value.as_bytes());
    }
    if !packed.is_empty() {
        headers.push(PACKED, packed.as_bytes());
    }

    Incoming {
        key: (!ordering_key.is_empty()).then(|| ordering_key.into_bytes()),
        headers,
        body: Some(data),
        position: Some(message_id),
        ..Incoming::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use postbox_engine::{Event, EventParts};

    #[test]
    fn long_and_reserved_headers_travel_in_pieces() {
        let encode_with_header = |name: &str, bytes: usize| {
            let mut headers = Headers::default();
            headers.push(name, &vec![b'v'; bytes]);
            encode(&Message { event: Event::new(&EventParts::default()), destination: "a".into(), headers, body: None })
        };

        for (name, bytes) in [("long", 3_000), ("Google", 1), ("postbox_headers.1", 1)] {
            let encoded = encode_with_header(name, bytes).unwrap();
            assert!(encoded.attributes.values().all(|value| value.len() <= VALUE_BYTES_MAX));
            let packed = format!(r#"{{"{name}":"{}"}}"#, "v".repeat(bytes));
            assert_eq!(decode(encoded).headers.get(PACKED), Some(packed.as_bytes()));
        }

        // This header needs 98 pieces, which exceed the limit together with the event's own attributes.
        assert!(encode_with_header("long", 100_000).unwrap_err().message.contains("allows 100"));
    }
}
