//! The stored copy of a held event. The change log forgets old changes, so a held row needs its own.
//!
//! A copy is one line of JSON followed by the payload. It is split into parts, because an event can fill an item.

use crate::keyed::items::damaged;
use postbox_engine::{Event, EventParts, HeldId, SourceError};
use serde::{Deserialize, Serialize};

/// The first part is in the row's item. It is small, because every read and write of the row pays for it.
const FIRST_PART_BYTES: usize = 2 << 10;
/// Leaves room for the key within DynamoDB's 400 KB.
const PART_BYTES: usize = 350 << 10;

/// The JSON line. Its field names are stored data.
#[derive(Deserialize, Serialize)]
struct Header {
    event_id: uuid::Uuid,
    /// The aggregate type, aggregate id, event type, content type and headers.
    texts: [String; 5],
    aggregate_seq: Option<i64>,
    schema_version: i32,
    destination: Option<String>,
    created_at: i64,
    unreadable: Option<String>,
    has_payload: bool,
}

/// Returns at least one part.
pub(super) fn encode(event: &Event) -> Vec<Vec<u8>> {
    let texts =
        [event.aggregate_type(), event.aggregate_id(), event.event_type(), event.content_type(), event.headers()];
    let header = Header {
        event_id: uuid::Uuid::from_bytes(event.event_id()),
        texts: texts.map(Into::into),
        aggregate_seq: event.aggregate_seq(),
        schema_version: event.schema_version(),
        destination: event.destination().map(Into::into),
        created_at: event.created_at(),
        unreadable: event.unreadable().map(Into::into),
        has_payload: event.payload().is_some(),
    };

    let mut bytes = serde_json::to_vec(&header).expect("a header has only string keys");
    bytes.push(b'\n');
    bytes.extend_from_slice(event.payload().unwrap_or_default());

    let (first, rest) = bytes.split_at(bytes.len().min(FIRST_PART_BYTES));
    [first].into_iter().chain(rest.chunks(PART_BYTES)).map(Vec::from).collect()
}

/// `bytes` is all parts together.
pub(super) fn decode((id, replay): HeldId, bytes: &[u8]) -> Result<Event, SourceError> {
    let end = bytes.iter().position(|byte| *byte == b'\n').ok_or_else(|| damaged("copy"))?;
    // The parser's error is dropped, because it can quote a header.
    let header: Header = serde_json::from_slice(&bytes[..end]).map_err(|_| damaged("copy"))?;

    let [aggregate_type, aggregate_id, event_type, content_type, headers] = &header.texts;
    Ok(Event::new(&EventParts {
        id,
        replay,
        event_id: header.event_id.into_bytes(),
        aggregate_type,
        aggregate_id,
        aggregate_seq: header.aggregate_seq,
        event_type,
        schema_version: header.schema_version,
        payload: header.has_payload.then(|| &bytes[end + 1..]),
        content_type,
        headers,
        destination: header.destination.as_deref(),
        created_at: header.created_at,
        unreadable: header.unreadable.as_deref(),
    }))
}
