//! Maps the event ids of other systems to the UUIDs that the inbox stores, exactly as the SQL function `to_event_id`.

use crate::EventId;
use sha2::{Digest, Sha256};

/// Converts any event id, such as a ULID or `evt_1Nabc`, to an [`EventId`] for an inbox.
///
/// A UUID stays as it is. Any other id is hashed, with the same result as `postbox.to_event_id` in SQL. Returns `None`
/// for an empty id, because all events without an id would count as one event.
///
/// ```
/// let id = postbox::to_event_id("evt_1Nabc").expect("the id is not empty");
/// assert_eq!(id.to_string(), "5e093f97-7bcd-8a51-a148-010749581a19");
/// assert_eq!(postbox::to_event_id(&id.to_string()), Some(id));
/// ```
pub fn to_event_id(id: &str) -> Option<EventId> {
    if id.is_empty() {
        return None;
    }

    // Inboxes store the result, so this rule must never change.
    if let Some(uuid) = parse_uuid(id) {
        return Some(uuid);
    }
    let hash = Sha256::digest(id);
    Some(uuid::Builder::from_custom_bytes(*hash.first_chunk()?).into_uuid())
}

/// Reads PostgreSQL's notation: 32 hexadecimal digits, optionally in braces and with a hyphen after any group of four.
fn parse_uuid(text: &str) -> Option<EventId> {
    let bare = text.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')).unwrap_or(text);
    let is_grouped = bare.split('-').all(|group| !group.is_empty() && group.len().is_multiple_of(4));
    let digits = bare.replace('-', "");

    if is_grouped && digits.len() == 32 { EventId::try_parse(&digits).ok() } else { None }
}
