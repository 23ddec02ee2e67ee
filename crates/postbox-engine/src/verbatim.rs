//! A verbatim record description: the exact key, partition, timestamp and headers that a source dictates for an event.
//!
//! Sources store the encoded form with events that cannot be published yet, so the format must never change.

use crate::Headers;
use crate::message::{put_part, take_part};

/// The version of this format, in which integers are little-endian:
///
/// | Field | Encoding |
/// |---|---|
/// | Version | One byte: 1 |
/// | Partition | `i32`; -1 for none |
/// | Timestamp | `i64`; -1 for none |
/// | Key | `u32` length and the bytes; `u32::MAX` for null |
/// | Number of headers | `u32` |
/// | Each header | Name and value, encoded like the key |
const VERSION: u8 = 1;

/// The size of the version, the partition, the timestamp, the key's length and the number of headers.
const FIXED_BYTES: usize = 1 + 4 + 8 + 4 + 4;

/// The parts of a record that postbox would otherwise choose itself. See [`crate::PageBuilder::set_last_verbatim`].
///
/// ```
/// use postbox_engine::{EventParts, PageBuilder, Route, Verbatim};
/// let mut encoder = Verbatim::new(Some(b"\"42\"")).with_partition(Some(3)).encoder(64);
/// encoder.header("tenant", None);
///
/// let mut page = PageBuilder::default();
/// page.push(&EventParts { aggregate_id: "42", destination: Some("orders"), ..Default::default() });
/// page.set_last_verbatim(&encoder.finish());
/// let message = Route::new(vec![])?.message(&page.finish()[0], false)?.expect("no rule ignores it");
/// assert_eq!((message.key(), message.partition()), (Some(&b"\"42\""[..]), Some(3)));
/// assert_eq!(message.headers.raw_nullable().collect::<Vec<_>>(), [(&b"tenant"[..], None)]);
/// # Ok::<(), postbox_engine::RouteError>(())
/// ```
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct Verbatim<'a> {
    pub(crate) key: Option<&'a [u8]>,
    pub(crate) partition: Option<i32>,
    pub(crate) timestamp_ms: Option<i64>,
}

impl<'a> Verbatim<'a> {
    /// Describes a record with this key. `None` is a null key.
    pub fn new(key: Option<&'a [u8]>) -> Verbatim<'a> {
        Verbatim { key, partition: None, timestamp_ms: None }
    }

    /// Sets the partition, which must not be negative. With `None`, the key decides.
    pub fn with_partition(self, partition: Option<i32>) -> Verbatim<'a> {
        Verbatim { partition, ..self }
    }

    /// Sets the timestamp in milliseconds since 1970-01-01 UTC, which must not be negative. `None` is the time of
    /// sending.
    pub fn with_timestamp_ms(self, timestamp_ms: Option<i64>) -> Verbatim<'a> {
        Verbatim { timestamp_ms, ..self }
    }

    /// Starts the encoded form, with capacity for `header_bytes`. Each header needs 8 bytes plus its name and value.
    pub fn encoder(&self, header_bytes: usize) -> VerbatimEncoder {
        let mut encoded = Vec::with_capacity(FIXED_BYTES + self.key.map_or(0, <[u8]>::len) + header_bytes);
        encoded.push(VERSION);
        encoded.extend_from_slice(&self.partition.unwrap_or(-1).to_le_bytes());
        encoded.extend_from_slice(&self.timestamp_ms.unwrap_or(-1).to_le_bytes());
        put_part(&mut encoded, self.key);

        let count_at = encoded.len();
        encoded.extend_from_slice(&0_u32.to_le_bytes());
        VerbatimEncoder { encoded, count_at, count: 0 }
    }

    /// Decodes everything before the headers, and also returns the remaining bytes. `None` if the bytes are damaged.
    pub(crate) fn decode(encoded: &'a [u8]) -> Option<(Verbatim<'a>, &'a [u8])> {
        let (partition, rest) = encoded.strip_prefix(&[VERSION])?.split_first_chunk()?;
        let (timestamp, mut rest) = rest.split_first_chunk()?;
        let partition = i32::from_le_bytes(*partition);
        let timestamp = i64::from_le_bytes(*timestamp);

        let record = Verbatim {
            key: take_part(&mut rest)?,
            partition: (partition >= 0).then_some(partition),
            timestamp_ms: (timestamp >= 0).then_some(timestamp),
        };
        let is_valid = partition >= -1 && timestamp >= -1;
        is_valid.then_some((record, rest))
    }

    /// Validates the whole description and returns its headers. `None` if the bytes are damaged.
    pub(crate) fn decode_headers(encoded: &[u8]) -> Option<Headers> {
        let (_, after_key) = Verbatim::decode(encoded)?;
        let (count, mut rest) = after_key.split_first_chunk()?;

        let mut headers = Headers::with_capacity(rest.len());
        for _ in 0..u32::from_le_bytes(*count) {
            // The first `?` refuses truncated bytes, and the second a null name. Only a value may be null.
            let name = std::str::from_utf8(take_part(&mut rest)??).ok()?;
            headers.push_nullable(name, take_part(&mut rest)?);
        }
        rest.is_empty().then_some(headers)
    }
}

/// Appends the headers to an encoded [`Verbatim`].
#[non_exhaustive]
pub struct VerbatimEncoder {
    encoded: Vec<u8>,
    /// The offset of the number of headers.
    count_at: usize,
    count: u32,
}

impl VerbatimEncoder {
    /// Appends a header. `None` is a null value.
    pub fn header(&mut self, name: &str, value: Option<&[u8]>) {
        put_part(&mut self.encoded, Some(name.as_bytes()));
        put_part(&mut self.encoded, value);
        self.count += 1;
    }

    /// Returns the bytes for [`crate::PageBuilder::set_last_verbatim`].
    pub fn finish(mut self) -> Vec<u8> {
        self.encoded[self.count_at..self.count_at + 4].copy_from_slice(&self.count.to_le_bytes());
        self.encoded
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Event, EventParts, Letter, Message, PageBuilder, Route, RouteError};

    /// Version 1, partition 3, timestamp 1000, the key `k`, and two headers: `id` with the value `7`, and `n` with null.
    const STORED: &[u8] = b"\x01\x03\0\0\0\xe8\x03\0\0\0\0\0\0\x01\0\0\0k\x02\0\0\0\
                            \x02\0\0\0id\x01\0\0\x007\x01\0\0\0n\xff\xff\xff\xff";

    /// An event with this description. Also asserts that the description and the origin, a row's key, count towards the
    /// event's size, and leave the page's next event alone.
    fn event(encoded: &[u8]) -> Event {
        let parts =
            EventParts { aggregate_id: "42", destination: Some("t"), payload: Some(b"p"), ..Default::default() };
        let mut page = PageBuilder::default();
        page.push(&parts);
        page.set_last_origin("row");
        page.set_last_verbatim(encoded);
        page.push(&parts);
        let events = page.finish();

        assert_eq!((events[1].verbatim_bytes(), events[1].payload()), (None, parts.payload));
        assert_eq!(events[0].bytes(), events[1].bytes() + "row".len() + encoded.len());
        events[0].clone()
    }

    fn route(event: &Event, replay: bool) -> Result<Message, RouteError> {
        Route::new(vec![]).unwrap().message(event, replay).map(Option::unwrap)
    }

    #[test]
    fn the_stored_format_is_stable() {
        let mut encoder = Verbatim::new(Some(b"k")).with_partition(Some(3)).with_timestamp_ms(Some(1000)).encoder(0);
        encoder.header("id", Some(b"7"));
        encoder.header("n", None);

        assert_eq!(encoder.finish(), STORED);
        // The absent partition, timestamp and key take 4, 8 and 4 bytes of `0xff`.
        assert_eq!(Verbatim::new(None).encoder(0).finish(), [&[1][..], &[0xff; 16], &[0; 4]].concat());
    }

    #[test]
    fn the_message_has_exactly_the_described_parts() {
        let message = route(&event(STORED), false).unwrap();
        assert_eq!(
            (message.key(), message.partition(), message.timestamp_ms()),
            (Some(&b"k"[..]), Some(3), Some(1000))
        );
        assert_eq!(message.body(), Some(&b"p"[..]));
        let headers: Vec<_> = message.headers.raw_nullable().collect();
        assert_eq!(headers, [(&b"id"[..], Some(&b"7"[..])), (b"n", None)]);

        let replay = route(&event(STORED), true).unwrap();
        assert_eq!(replay.headers.iter().collect::<Vec<_>>(), [("id", &b"7"[..]), ("replay", b"true")]);

        let bare = route(&event(&Verbatim::new(None).encoder(0).finish()), false).unwrap();
        assert_eq!((bare.key(), bare.partition(), bare.timestamp_ms(), bare.headers.bytes()), (None, None, None, 0));
    }

    #[test]
    fn a_dead_letter_keeps_the_key_but_not_the_partition_or_timestamp() {
        let event = event(STORED).letter();
        assert_eq!(event.verbatim_bytes(), Some(STORED));

        let letter = Letter { reason: "too large".into(), attempts: 1 };
        // A bare letter omits the payload and the row's headers.
        for bare in [false, true] {
            let message = Route::new(vec![]).unwrap().dead_letter(&event, &letter, "dead".into(), bare);
            assert_eq!((message.key(), message.partition(), message.timestamp_ms()), (Some(&b"k"[..]), None, None));
            assert!(message.headers.get("event_id").is_some());
        }
    }

    #[test]
    fn damaged_bytes_fail_the_event() {
        let changed = |at: usize, byte: u8| [&STORED[..at], &[byte], &STORED[at + 1..]].concat();
        let truncated = (0..STORED.len()).map(|length| STORED[..length].to_vec());

        // The changed bytes give an unknown version, a negative partition, and a header name that is not UTF-8.
        for damaged in truncated.chain([[STORED, b"x"].concat(), changed(0, 2), changed(4, 0x80), changed(26, 0xff)]) {
            assert!(matches!(route(&event(&damaged), false), Err(RouteError::Unreadable(_))), "{damaged:?}");
        }
    }
}
