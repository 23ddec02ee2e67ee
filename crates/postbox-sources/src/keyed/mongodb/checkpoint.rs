//! A stream's position, in its stored form. No I/O.
//!
//! A checkpoint is stored as JSON in the stream's lease, so the names of these fields and variants must not change.

use crate::keyed::items::damaged;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mongodb::bson::{RawDocumentBuf, Timestamp};
use postbox_engine::SourceError;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use uuid::Uuid;

#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Checkpoint {
    /// The id of the collection that is being read.
    pub(super) collection: Uuid,
    /// The time of a write that postbox made to its state collection when the stream started. An oplog that covers this
    /// time but lacks the write belongs to a restored or copied database (see `position`).
    pub(super) witness: Time,
    /// The existing documents that are sent before the changes. `None` if there are none left to send.
    pub(super) scan: Option<Scan>,
    pub(super) position: Position,
    /// Older documents were skipped because of the stream's `begin`. Microseconds since the Unix epoch.
    pub(super) begin: Option<i64>,
    /// The fields that may be the event id without being configured: those with a usual name for an id (see `fields`)
    /// and a unique index when the stream started. `None` for a stream of an earlier release, which accepts any usual
    /// name.
    pub(super) id_fields: Option<Vec<String>>,
    /// The field from which the last relay took ids.
    pub(super) id_field: Option<String>,
    /// When that field changed. Older documents may have been sent with other ids. Microseconds since the Unix epoch.
    pub(super) ids_changed_at: Option<i64>,
}

/// A cluster time: seconds since the Unix epoch, and a counter.
#[derive(Clone, Copy, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(super) struct Time(pub(super) u32, pub(super) u32);

#[derive(Clone, Deserialize, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Position {
    /// Before the changes of this time.
    At(Time),
    /// A resume token, which can point into a transaction.
    After(Raw),
}

/// The progress through the documents that existed before the stream started.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Scan {
    /// The names under which documents have their time and their sequence number, which order them before their `_id`.
    pub(super) sort_fields: [Vec<String>; 2],
    /// A scan that an earlier release has begun goes on comparing text times as text.
    #[serde(default)]
    pub(super) parses_times: bool,
    /// The sort key of the last document read. `None` before the first.
    pub(super) after: Option<Raw>,
    /// The sort key of the last document to read.
    pub(super) last: Raw,
    /// About how many documents remain.
    pub(super) left: u64,
    /// Older documents are skipped. Microseconds since the Unix epoch.
    pub(super) since: Option<i64>,
}

/// A BSON document, stored as Base64.
#[derive(Clone, PartialEq)]
pub(super) struct Raw(pub(super) RawDocumentBuf);

impl Checkpoint {
    pub(super) fn encode(&self) -> String {
        serde_json::to_string(self).expect("a checkpoint has only string keys")
    }

    pub(super) fn decode(stored: &str) -> Result<Checkpoint, SourceError> {
        serde_json::from_str(stored).map_err(|error| damaged("checkpoint").caused_by(error))
    }
}

impl Time {
    /// The earliest cluster time after this one.
    pub(super) fn next(self) -> Time {
        let Time(seconds, counter) = self;
        counter.checked_add(1).map_or(Time(seconds + 1, 0), |counter| Time(seconds, counter))
    }

    /// The time as one number that sorts in the same order.
    pub(super) fn number(self) -> u64 {
        u64::from(self.0) << 32 | u64::from(self.1)
    }

    /// Microseconds since the Unix epoch, rounded down to a second.
    pub(super) fn micros(self) -> i64 {
        i64::from(self.0) * 1_000_000
    }
}

impl From<Timestamp> for Time {
    fn from(timestamp: Timestamp) -> Time {
        Time(timestamp.time, timestamp.increment)
    }
}

impl From<Time> for Timestamp {
    fn from(Time(time, increment): Time) -> Timestamp {
        Timestamp { time, increment }
    }
}

impl Position {
    /// `None` for a token that does not start as MongoDB's do: with the type 0x82 and a cluster time.
    pub(super) fn time(&self) -> Option<Time> {
        match self {
            Position::At(time) => Some(*time),
            Position::After(Raw(token)) => {
                let digits = token.get_str("_data").ok()?.strip_prefix("82")?;
                // The seconds and the counter have eight hexadecimal digits each.
                let number = |range| u32::from_str_radix(digits.get(range)?, 16).ok();
                Some(Time(number(0..8)?, number(8..16)?))
            }
        }
    }
}

impl Serialize for Raw {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(self.0.as_bytes()))
    }
}

impl<'de> Deserialize<'de> for Raw {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Raw, D::Error> {
        let bytes = STANDARD.decode(String::deserialize(deserializer)?).map_err(serde::de::Error::custom)?;
        RawDocumentBuf::from_bytes(bytes).map(Raw).map_err(serde::de::Error::custom)
    }
}
