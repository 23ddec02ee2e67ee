//! Header values that a consumer expects as a 64-bit integer. A mapped table writes one as `{"$int64": 7}`, and a sink
//! whose broker has no such form sends that text.
//!
//! A mapped table is an existing outbox table of another tool or application. Only an event from a table that postbox did
//! not define has an origin, which is the key of its row.

use postbox_engine::Message;

/// The integer that a header value stands for, if it does.
pub(crate) fn parse(message: &Message, value: &[u8]) -> Option<i64> {
    let after_key = value.strip_prefix(br#"{"$int64""#)?.strip_suffix(b"}")?;
    // In an event of postbox's own outbox, which has no origin, such a value is plain text.
    message.event.origin()?;

    let number = std::str::from_utf8(after_key).ok()?.trim_start().strip_prefix(':')?;
    number.trim().parse().ok()
}
