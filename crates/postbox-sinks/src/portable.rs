//! The message format for brokers that lack Kafka's keys, null bodies or arbitrary headers.
//!
//! The event's identity always travels in headers. Headers that a broker cannot carry are packed into one JSON header,
//! and a body that it cannot carry is encoded. So a consumer can recover the whole event from any broker in one way.

use crate::outcome::rejected;
use base64::prelude::{BASE64_STANDARD, Engine};
use postbox_engine::internal::{ROW_HEADER_PREFIX, TENANT_HEADER};
use postbox_engine::{Message, SendError, key_of};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Write;
use xxhash_rust::xxh3::xxh3_64;

/// A JSON object of the headers that could not be sent as such.
pub(crate) const PACKED: &str = "postbox_headers";
/// `base64` or `empty`, if the body is not the payload itself.
pub(crate) const ENCODING: &str = "postbox_encoding";
const TOMBSTONE: &str = "tombstone";
/// The longest group id that both SQS and Service Bus accept.
const GROUP_ID_BYTES_MAX: usize = 128;

pub(crate) type Header<'a> = (Cow<'a, str>, Cow<'a, str>);

/// The id for a broker's deduplication: at most 74 ASCII letters, digits, `-` and `:`. A resend has the same id. A
/// replay, a dead letter and a copy for another destination have their own, or the broker would acknowledge and drop them.
pub(crate) fn deduplication_id(message: &Message) -> String {
    format!("{}:{}:{:016x}", message.id_text(), message.event.replay(), xxh3_64(message.destination.as_bytes()))
}

/// The name of the group within which a broker keeps order: `TYPE/ID`, or a hash of both if SQS or Service Bus would refuse
/// that.
pub(crate) fn group_id(message: &Message) -> String {
    let aggregate_type = message.event.aggregate_type();
    let aggregate_id = message.event.aggregate_id();

    let plain = format!("{aggregate_type}/{aggregate_id}");
    let is_valid = plain.len() <= GROUP_ID_BYTES_MAX && plain.bytes().all(|byte| byte.is_ascii_graphic());
    if is_valid { plain } else { format!("{:016x}", key_of(aggregate_type, aggregate_id)) }
}

/// The event's identity, followed by the message's other headers. Each name occurs once: a header whose name is taken or
/// reserved gets a prefix. One that repeats both the name and the value of an earlier header is left out.
///
/// # Errors
/// `Rejected` if a value is not UTF-8.
pub(crate) fn headers(message: &Message) -> Result<Vec<Header<'_>>, SendError> {
    let event = &message.event;
    let mut all: Vec<Header<'_>> = vec![
        ("event_id".into(), message.id_text().into()),
        ("event_type".into(), event.event_type().into()),
        ("aggregate_type".into(), event.aggregate_type().into()),
        ("aggregate_id".into(), event.aggregate_id().into()),
    ];
    if message.body().is_none() {
        all.push((TOMBSTONE.into(), "true".into()));
    }
    // Subscribers filter by the tenant, so it must not be among the last headers, which may be packed.
    if let Some(Ok(tenant)) = message.headers.get(TENANT_HEADER).map(std::str::from_utf8) {
        all.push((TENANT_HEADER.into(), tenant.into()));
    }

    let mut positions = BTreeMap::from_iter(all.iter().enumerate().map(|(n, (name, _))| (name.clone(), n)));
    for (name, value) in message.headers.iter() {
        let value = std::str::from_utf8(value).map_err(|_| {
            rejected(format!("the header {name:?} is not UTF-8; hint: remove it from the row, then retry the event"))
        })?;

        let mut name = Cow::Borrowed(name);
        loop {
            match positions.get(&name) {
                Some(first) if all[*first].1 == value => break,
                None if ![PACKED, ENCODING, TOMBSTONE].contains(&&*name) => {
                    positions.insert(name.clone(), all.len());
                    all.push((name, value.into()));
                    break;
                }
                _ => name = format!("{ROW_HEADER_PREFIX}{name}").into(),
            }
        }
    }
    Ok(all)
}

/// Returns at most `count_max` headers. Those that are not `allowed`, and the last ones beyond the limit, move into
/// [`PACKED`], whose value is printable ASCII.
pub(crate) fn pack<'a>(
    headers: Vec<Header<'a>>,
    count_max: usize,
    allowed: impl Fn(&str, &str) -> bool,
) -> Vec<Header<'a>> {
    let (mut native, mut packed): (Vec<_>, Vec<_>) =
        headers.into_iter().partition(|(name, value)| allowed(name, value));
    if packed.is_empty() && native.len() <= count_max {
        return native;
    }

    // The packed header counts towards the limit too.
    let native_count = native.len().min(count_max - 1);
    packed.extend(native.drain(native_count..));

    let json = serde_json::json!(BTreeMap::from_iter(packed)).to_string();
    native.push((PACKED.into(), escape_to_ascii(&json).into()));
    native
}

/// Replaces each character outside printable ASCII by its JSON escape.
fn escape_to_ascii(json: &str) -> String {
    let mut ascii = String::new();
    for unit in json.encode_utf16() {
        if let Ok(byte @ b' '..=b'~') = u8::try_from(unit) {
            ascii.push(byte.into());
        } else {
            let _ = write!(ascii, "\\u{unit:04x}"); // writing to a string cannot fail
        }
    }
    ascii
}

/// The body for a broker that takes only non-empty text, with the [`ENCODING`] header if it needs one.
pub(crate) fn text_body(message: &Message, allowed: impl Fn(char) -> bool) -> (Cow<'_, str>, Option<Header<'static>>) {
    let bytes = message.body().unwrap_or_default();
    match std::str::from_utf8(bytes) {
        Ok("") => ("null".into(), Some((ENCODING.into(), "empty".into()))),
        Ok(text) if text.chars().all(allowed) => (text.into(), None),
        _ => (BASE64_STANDARD.encode(bytes).into(), Some((ENCODING.into(), "base64".into()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use postbox_engine::{Event, EventParts, Headers};

    /// `replay` is 0 for the first delivery, positive for one that an operator has requested, and negative for a dead
    /// letter.
    fn message(replay: i64, destination: &str, row_headers: &[(&str, &str)]) -> Message {
        let event = Event::new(&EventParts { aggregate_id: "42", replay, ..EventParts::default() });
        let mut headers = Headers::default();
        for (name, value) in row_headers {
            headers.push(name, value.as_bytes());
        }
        Message { event, destination: destination.into(), headers, body: None }
    }

    #[test]
    fn only_a_resend_shares_its_deduplication_id() {
        let ids =
            [(0, "a"), (0, "a"), (7, "a"), (-1, "a"), (0, "b")].map(|(n, to)| deduplication_id(&message(n, to, &[])));

        assert_eq!(ids[0], ids[1]);
        assert_eq!(std::collections::BTreeSet::from(ids).len(), 4);
    }

    #[test]
    fn a_row_cannot_contradict_the_identity() {
        // The first five headers are the identity's four, and `tombstone`, because the event has no payload.
        assert_eq!(headers(&message(0, "a", &[("aggregate_id", "42")])).unwrap().len(), 5);

        for (name, value) in [("aggregate_id", "43"), (PACKED, "{}"), (ENCODING, "empty"), (TOMBSTONE, "false")] {
            let message = message(0, "a", &[(name, value)]);
            assert_eq!(headers(&message).unwrap()[5..], [(format!("row_{name}").into(), value.into())]);
        }
    }

    #[test]
    fn illegal_and_surplus_headers_are_packed() {
        let all: Vec<Header<'_>> = [("a", "1"), ("b", "🐘\n"), ("c", "3")].map(|(a, b)| (a.into(), b.into())).into();
        assert_eq!(pack(all.clone(), 3, |_, _| true), all);

        let packed = pack(all, 2, |_, value| value.is_ascii());
        assert_eq!(packed, [("a".into(), "1".into()), (PACKED.into(), r#"{"b":"\ud83d\udc18\n","c":"3"}"#.into())]);
    }
}
