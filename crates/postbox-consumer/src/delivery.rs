//! Decodes a Kafka message into the [`Delivery`] that handlers receive. Reads postbox headers and CloudEvents.

use base64::prelude::{BASE64_STANDARD, Engine};
use postbox::{EventId, TypedEvent};
use rdkafka::message::{BorrowedMessage, Headers, Message};
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

/// One delivery of an event from Kafka.
// Serde stores a delivery as a dead letter. The id, the payload and the attempts are skipped, because they have own columns.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct Delivery {
    /// The event id, which is the same for every redelivery. Use it as the idempotency key for external calls.
    ///
    /// It comes from the header `event_id`, `ce_id` or `id`. If none holds a UUID, the id is a hash of the CloudEvents
    /// source and id, or else of the topic, partition, offset and timestamp.
    #[serde(skip)]
    pub id: EventId,
    /// The event type, such as `order.placed`. Empty if the producer did not set it.
    pub event_type: String,
    /// The aggregate type, such as `order`. Empty if the producer did not set it.
    pub aggregate_type: String,
    /// The message key. A key that is not UTF-8 is escaped, as in `a\xff`.
    pub aggregate_id: String,
    /// The event's sequence number within its aggregate, if the producer set one.
    pub aggregate_seq: Option<i64>,
    /// The version of the payload's schema, 1 by default. Handlers should support the current and previous versions.
    pub schema_version: i32,
    /// All headers whose name and value are valid UTF-8.
    pub headers: Vec<(String, String)>,
    /// The payload, or `None` for a tombstone.
    #[serde(skip)]
    pub payload: Option<Vec<u8>>,
    /// The Kafka topic.
    pub topic: Arc<str>,
    /// The Kafka partition.
    pub partition: i32,
    /// The message's offset in the partition.
    pub offset: i64,
    /// The number of earlier failed attempts in this process, or the stored number for a retried dead letter.
    #[serde(skip)]
    pub attempts: u32,
    /// The event has hit a sequence gap, and the warning has been logged.
    #[serde(skip)]
    pub(crate) awaits_gap: bool,
    /// How often the connection was lost during this event although the database was healthy.
    #[serde(skip)]
    pub(crate) disconnects: u32,
    /// The ordering key: a hash of the topic and the message key.
    #[serde(skip)]
    pub(crate) key: u64,
}

/// The headers that carry the event id in postbox, CloudEvents and Debezium messages.
const ID_HEADERS: [&str; 3] = ["event_id", "ce_id", "id"];

impl Delivery {
    pub(crate) fn from_message(message: &BorrowedMessage<'_>, topic: Arc<str>, hasher: &RandomState) -> Delivery {
        let mut headers = text_headers(message);
        let payload = unwrap_cloudevent(&mut headers, message.payload());
        let find = |name: &str| headers.iter().find(|(known, _)| known == name).map(|(_, value)| &**value);
        // CloudEvents calls `event_type` just `type`, so its header is `ce_type`.
        let find_or_ce = |name: &str| find(name).or_else(|| find(&format!("ce_{}", name.trim_start_matches("event_"))));
        let partition = message.partition();
        let offset = message.offset();

        let header_id = ID_HEADERS.iter().find_map(|name| find(name)?.parse().ok());
        let id = header_id.unwrap_or_else(|| match (find("ce_source"), find("ce_id")) {
            // A CloudEvents id is any string that is unique within its source.
            (Some(source), Some(id)) => derive_id(&[source, id]),
            // The position and timestamp of a message stay the same across redeliveries.
            _ => {
                let at = message.timestamp().to_millis().unwrap_or_default().to_string();
                let partition = partition.to_string();
                let offset = offset.to_string();
                derive_id(&[&topic, &partition, &offset, &at])
            }
        });

        // Messages without a key are unordered, so each gets its own ordering key.
        let key = match message.key() {
            Some(key) => hasher.hash_one((&*topic, key)),
            None => hasher.hash_one((&*topic, partition, offset)),
        };

        let aggregate_type = match find("aggregate_type") {
            Some(value) => value.to_owned(),
            None => find("ce_source").and_then(aggregate_type_of).unwrap_or_default(),
        };
        let aggregate_id = message.key().map(|key| utf8(key).unwrap_or_else(|| key.escape_ascii().to_string()));
        let aggregate_seq = find("aggregate_seq").or_else(|| find("ce_sequence"));
        let schema_version = find("schema_version").or_else(|| find("ce_schemaversion"));

        Delivery {
            id,
            event_type: find_or_ce("event_type").unwrap_or_default().to_owned(),
            aggregate_type,
            aggregate_id: aggregate_id.unwrap_or_default(),
            aggregate_seq: aggregate_seq.and_then(|seq| seq.parse().ok()),
            schema_version: schema_version.and_then(|version| version.parse().ok()).unwrap_or(1),
            payload,
            headers,
            topic,
            partition,
            offset,
            attempts: 0,
            awaits_gap: false,
            disconnects: 0,
            key,
        }
    }

    /// Deserializes the JSON payload. A tombstone is read as `null`.
    ///
    /// # Errors
    /// Fails if the payload is not valid JSON or does not match `T`.
    pub fn json<T: serde::de::DeserializeOwned>(&self) -> Result<T, serde_json::Error> {
        serde_json::from_slice(self.payload.as_deref().unwrap_or(b"null"))
    }

    /// Deserializes the payload if the event type is `E::TYPE`, and returns `None` for other types. This method does
    /// not check `schema_version`, so `E` must be able to read every version in use.
    ///
    /// # Errors
    /// Fails like [`Delivery::json`]. Also fails if the message has no event type, because skipping it could lose an
    /// event of type `E`.
    pub fn typed<E: TypedEvent + serde::de::DeserializeOwned>(&self) -> Result<Option<E>, serde_json::Error> {
        if self.event_type.is_empty() {
            return Err(serde::de::Error::custom("the message has no event_type header"));
        }
        if self.event_type == E::TYPE { self.json().map(Some) } else { Ok(None) }
    }

    /// Returns the value of the first header with this name. Names are case-sensitive.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(known, _)| known == name).map(|(_, value)| &**value)
    }
}

fn utf8(bytes: &[u8]) -> Option<String> {
    std::str::from_utf8(bytes).ok().map(str::to_owned)
}

/// The headers whose name and value are valid UTF-8.
fn text_headers(message: &BorrowedMessage<'_>) -> Vec<(String, String)> {
    // rdkafka panics on a header name that is not UTF-8, and has no fallible accessor.
    let all = message.headers().into_iter().flat_map(|headers| {
        (0..headers.count()).filter_map(move |index| std::panic::catch_unwind(|| headers.get(index)).ok())
    });
    all.filter_map(|header| Some((header.key.to_owned(), utf8(header.value?)?))).collect()
}

/// Converts a structured-mode CloudEvent to binary mode: adds its attributes as `ce_*` headers and returns its data.
/// Any other payload, including a malformed CloudEvent, is returned unchanged.
fn unwrap_cloudevent(headers: &mut Vec<(String, String)>, payload: Option<&[u8]>) -> Option<Vec<u8>> {
    let is_structured =
        |(name, value): &(String, String)| name == "content-type" && value.starts_with("application/cloudevents+json");
    let structured = payload.filter(|_| headers.iter().any(is_structured));
    let document = structured.and_then(|text| serde_json::from_slice::<BTreeMap<String, Box<RawValue>>>(text).ok());
    let Some(mut document) = document else {
        return payload.map(<[u8]>::to_vec);
    };

    // Other producers may encode attributes as JSON numbers instead of strings.
    let text = |value: &RawValue| serde_json::from_str(value.get()).unwrap_or_else(|_| value.get().to_owned());
    let data = document.remove("data").map(|data| data.get().into());
    let binary = document.remove("data_base64").and_then(|data| BASE64_STANDARD.decode(text(&data)).ok());
    headers.extend(document.iter().map(|(name, value)| (format!("ce_{name}"), text(value))));
    data.or(binary)
}

/// Extracts the aggregate type from a CloudEvents source. postbox writes it as a percent-encoded path: `/order`.
fn aggregate_type_of(source: &str) -> Option<String> {
    let mut rest = source.strip_prefix('/')?.as_bytes();
    let mut bytes = Vec::new();

    while let [first, tail @ ..] = rest {
        let digits = tail.first_chunk::<2>().filter(|_| *first == b'%').and_then(|two| std::str::from_utf8(two).ok());
        let byte = digits.and_then(|digits| u8::from_str_radix(digits, 16).ok());
        bytes.push(byte.unwrap_or(*first));
        rest = if byte.is_some() { &tail[2..] } else { tail };
    }
    String::from_utf8(bytes).ok()
}

/// Derives an event id from strings. Inboxes store the result, so it must be the same in every process and release.
fn derive_id(texts: &[&str]) -> EventId {
    // FNV-1a over 128 bits.
    const OFFSET_BASIS: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;
    const SEPARATOR: u8 = 0xff; // never occurs in UTF-8

    let mut hash = OFFSET_BASIS;
    for byte in texts.iter().flat_map(|text| text.bytes().chain([SEPARATOR])) {
        hash = (hash ^ u128::from(byte)).wrapping_mul(PRIME);
    }
    uuid::Builder::from_custom_bytes(hash.to_be_bytes()).into_uuid()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_ids_are_distinct() {
        let texts = [
            &["orders", "0", "1"][..],
            &["orders", "0", "2"],
            &["orders", "01"],
            &["orders0", "1"],
            &["bills", "0", "1"],
        ];
        let distinct: std::collections::BTreeSet<EventId> = texts.into_iter().map(derive_id).collect();
        assert_eq!(distinct.len(), texts.len());
    }

    /// Inboxes store these ids, so a change would apply redelivered events again.
    #[test]
    fn derived_ids_never_change() {
        let of_position = derive_id(&["orders", "0", "1", "1700000000000"]);
        assert_eq!(of_position.to_string(), "cc820c54-6916-854d-977e-91da5698dc39");

        let of_cloudevent = derive_id(&["/shop/café", "A-1"]);
        assert_eq!(of_cloudevent.to_string(), "e070b568-4e61-8902-adf8-dc224fa668ce");
    }

    #[test]
    fn typed_fails_without_an_event_type() {
        #[derive(serde::Serialize, serde::Deserialize)]
        struct Placed;
        impl TypedEvent for Placed {
            const TYPE: &str = "order.placed";
            const AGGREGATE: &str = "order";
            fn aggregate_id(&self) -> String {
                "42".into()
            }
        }

        let is_placed = |event_type| {
            let event = serde_json::json!({"event_type": event_type, "aggregate_type": "order", "aggregate_id": "42",
                "schema_version": 1, "headers": [], "topic": "order", "partition": 0, "offset": 0});
            serde_json::from_value::<Delivery>(event).unwrap().typed::<Placed>().ok().map(|placed| placed.is_some())
        };

        assert_eq!(["order.placed", "order.paid", ""].map(is_placed), [Some(true), Some(false), None]);
    }

    #[test]
    fn a_structured_cloudevent_is_unwrapped() {
        let document = r#"{"specversion":"1.0","id":"7","source":"/b%C3%BCro","type":"order.placed",
            "sequence":8,"replay":true,"data":{"total": 10}}"#;
        let open = |document: &str| {
            let mut headers = vec![("content-type".to_owned(), "application/cloudevents+json".to_owned())];
            let payload = unwrap_cloudevent(&mut headers, Some(document.as_bytes())).unwrap();
            (headers.into_iter().collect::<BTreeMap<_, _>>(), payload)
        };

        let (headers, payload) = open(document);
        assert_eq!(payload, br#"{"total": 10}"#);
        let of = |name: &str| &*headers[name];
        assert_eq!(
            [of("ce_id"), of("ce_type"), of("ce_sequence"), of("ce_replay")],
            ["7", "order.placed", "8", "true"]
        );
        assert_eq!(aggregate_type_of(of("ce_source")).unwrap(), "büro");

        assert_eq!(open(&document.replace(r#""data":{"total": 10}"#, r#""data_base64":"AP8=""#)).1, [0, 255]);
        assert_eq!(open("no document").1, b"no document");
    }
}
