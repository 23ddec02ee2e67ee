//! An event as it arrived.

use base64::prelude::{BASE64_STANDARD, Engine};
use postbox::{EventId, TypedEvent};
use rdkafka::message::{BorrowedMessage, Headers, Message};
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

/// An event as Kafka delivered it, this time.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct Delivery {
    /// The same each time it comes: what others need as idempotency key.
    #[serde(skip)]
    pub id: EventId,
    /// What happened, as `order.placed`; empty where the producer does not say.
    pub event_type: String,
    /// Of the aggregate that it happened to.
    pub aggregate_type: String,
    /// The message's key; one that is no UTF-8 with escapes, as `a\xff`.
    pub aggregate_id: String,
    /// Its number within the aggregate, where the service has one.
    pub aggregate_seq: Option<i64>,
    /// Of the payload; handle this one and the one before it.
    pub schema_version: i32,
    /// All headers whose names and values are text.
    pub headers: Vec<(String, String)>,
    /// `None`: a tombstone.
    #[serde(skip)]
    pub payload: Option<Vec<u8>>,
    /// Where it was.
    pub topic: Arc<str>,
    /// Where it was.
    pub partition: i32,
    /// Where it was.
    pub offset: i64,
    /// Tries that failed before this one, in this process.
    #[serde(skip)]
    pub attempts: u32,
    /// That it waits for one before it was told.
    #[serde(skip)]
    pub(crate) early: bool,
    /// How often its session ended, and the database was there.
    #[serde(skip)]
    pub(crate) lost: u32,
    /// In which order is kept.
    #[serde(skip)]
    pub(crate) key: u64,
}

/// The names that an event's id has: postbox's own, CloudEvents', Debezium's.
const IDS: [&str; 3] = ["event_id", "ce_id", "id"];

impl Delivery {
    pub(crate) fn of(message: &BorrowedMessage<'_>, topic: Arc<str>, hasher: &RandomState) -> Delivery {
        let text = |bytes: &[u8]| std::str::from_utf8(bytes).ok().map(str::to_owned);
        // rdkafka panics at a name that is no UTF-8, and has no other way to read it.
        let all = message.headers().into_iter().flat_map(|headers| {
            (0..headers.count()).filter_map(move |place| std::panic::catch_unwind(|| headers.get(place)).ok())
        });
        let mut headers: Vec<(String, String)> =
            all.filter_map(|header| Some((header.key.to_owned(), text(header.value?)?))).collect();
        let payload = opened(&mut headers, message.payload());
        let find = |name: &str| headers.iter().find(|(known, _)| known == name).map(|(_, value)| &**value);
        let own = |name: &str| find(name).or_else(|| find(&format!("ce_{}", name.trim_start_matches("event_"))));
        let (partition, offset) = (message.partition(), message.offset());
        let own_id = IDS.iter().find_map(|name| find(name)?.parse().ok());
        let id = own_id.unwrap_or_else(|| match (find("ce_source"), find("ce_id")) {
            // CloudEvents may have any text, which is their source's own.
            (Some(source), Some(id)) => id_of(&[source, id]),
            // A message without an id is known by its place and its time, which are the same each time.
            _ => {
                let [partition, offset] = [i64::from(partition), offset].map(|number| number.to_string());
                let at = message.timestamp().to_millis().unwrap_or_default().to_string();
                id_of(&[&topic, &partition, &offset, &at])
            }
        });
        // Without a key there is no order.
        let key = match message.key() {
            Some(key) => hasher.hash_one((&*topic, key)),
            None => hasher.hash_one((&*topic, partition, offset)),
        };
        Delivery {
            id,
            event_type: own("event_type").unwrap_or_default().to_owned(),
            aggregate_type: match find("aggregate_type") {
                Some(own) => own.to_owned(),
                None => find("ce_source").and_then(aggregate_of).unwrap_or_default(),
            },
            aggregate_id: message
                .key()
                .map(|key| text(key).unwrap_or_else(|| key.escape_ascii().to_string()))
                .unwrap_or_default(),
            aggregate_seq: find("aggregate_seq").or_else(|| find("ce_sequence")).and_then(|seq| seq.parse().ok()),
            schema_version: find("schema_version")
                .or_else(|| find("ce_schemaversion"))
                .and_then(|version| version.parse().ok())
                .unwrap_or(1),
            payload,
            headers,
            topic,
            partition,
            offset,
            attempts: 0,
            early: false,
            lost: 0,
            key,
        }
    }

    /// The payload as a value.
    ///
    /// # Errors
    /// It is no JSON, or not such a value.
    pub fn json<T: serde::de::DeserializeOwned>(&self) -> Result<T, serde_json::Error> {
        serde_json::from_slice(self.payload.as_deref().unwrap_or(b"null"))
    }

    /// The payload as an event of this type; `None` where it is another one.
    ///
    /// # Errors
    /// As [`Delivery::json`]; or the event does not say its type, and so may be of this one. `E` reads the versions that are about, which `schema_version` tells apart.
    pub fn typed<E: TypedEvent + serde::de::DeserializeOwned>(&self) -> Result<Option<E>, serde_json::Error> {
        if self.event_type.is_empty() {
            return Err(serde::de::Error::custom("the message has no header event_type"));
        }
        if self.event_type == E::TYPE { self.json().map(Some) } else { Ok(None) }
    }

    /// A header's value.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(known, _)| known == name).map(|(_, value)| &**value)
    }
}

/// CloudEvents' structured form has all of the event in the payload: its attributes become headers, as the binary form has them, and its data the
/// payload. What is no such document stays as it is; the handler will not understand it either.
fn opened(headers: &mut Vec<(String, String)>, payload: Option<&[u8]>) -> Option<Vec<u8>> {
    let is_structured =
        |(name, value): &(String, String)| name == "content-type" && value.starts_with("application/cloudevents+json");
    let whole = payload.filter(|_| headers.iter().any(is_structured));
    let Some(mut document) =
        whole.and_then(|text| serde_json::from_slice::<BTreeMap<String, Box<RawValue>>>(text).ok())
    else {
        return payload.map(<[u8]>::to_vec);
    };
    // Other producers may write numbers as numbers.
    let text = |value: &RawValue| serde_json::from_str(value.get()).unwrap_or_else(|_| value.get().to_owned());
    let data = document.remove("data").map(|data| data.get().into());
    let binary = document.remove("data_base64").and_then(|data| BASE64_STANDARD.decode(text(&data)).ok());
    headers.extend(document.iter().map(|(name, value)| (format!("ce_{name}"), text(value))));
    data.or(binary)
}

/// postbox's source of an event is its aggregate's type: `/order`, with `%` before what is no plain letter.
fn aggregate_of(source: &str) -> Option<String> {
    let (mut bytes, mut rest) = (Vec::new(), source.strip_prefix('/')?.as_bytes());
    while let [first, behind @ ..] = rest {
        let digits = behind.first_chunk::<2>().filter(|_| *first == b'%').and_then(|two| std::str::from_utf8(two).ok());
        let byte = digits.and_then(|digits| u8::from_str_radix(digits, 16).ok());
        bytes.push(byte.unwrap_or(*first));
        rest = if byte.is_some() { &behind[2..] } else { behind };
    }
    String::from_utf8(bytes).ok()
}

/// An id for texts: the same in every process and version.
fn id_of(texts: &[&str]) -> EventId {
    // FNV-1a over 128 bits.
    let mut hash = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d_u128;
    for byte in texts.iter().flat_map(|text| text.bytes().chain([0xff])) {
        hash = (hash ^ u128::from(byte)).wrapping_mul(0x0000_0000_0100_0000_0000_0000_0000_013b);
    }
    uuid::Builder::from_custom_bytes(hash.to_be_bytes()).into_uuid()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_has_no_id_is_told_apart() {
        let texts = [
            &["orders", "0", "1"][..],
            &["orders", "0", "2"],
            &["orders", "01"],
            &["orders0", "1"],
            &["bills", "0", "1"],
        ];
        let distinct: std::collections::BTreeSet<EventId> = texts.into_iter().map(id_of).collect();
        assert_eq!(distinct.len(), texts.len());
        assert_eq!(id_of(texts[0]).to_string(), id_of(&["orders", "0", "1"]).to_string());
    }

    #[test]
    fn an_event_without_a_type_is_not_taken_for_one_of_another_type() {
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
    fn a_structured_cloudevent_is_taken_out_of_its_document() {
        let document = r#"{"specversion":"1.0","id":"7","source":"/b%C3%BCro","type":"order.placed","sequence":8,"replay":true,"data":{"total": 10}}"#;
        let open = |document: &str| {
            let mut headers = vec![("content-type".to_owned(), "application/cloudevents+json".to_owned())];
            let payload = opened(&mut headers, Some(document.as_bytes())).unwrap();
            (headers.into_iter().collect::<BTreeMap<_, _>>(), payload)
        };
        let (headers, payload) = open(document);
        assert_eq!(payload, br#"{"total": 10}"#);
        let of = |name: &str| &*headers[name];
        assert_eq!(
            [of("ce_id"), of("ce_type"), of("ce_sequence"), of("ce_replay")],
            ["7", "order.placed", "8", "true"]
        );
        assert_eq!(aggregate_of(of("ce_source")).unwrap(), "büro");
        assert_eq!(open(&document.replace(r#""data":{"total": 10}"#, r#""data_base64":"AP8=""#)).1, [0, 255]);
        assert_eq!(open("no document").1, b"no document");
    }
}
