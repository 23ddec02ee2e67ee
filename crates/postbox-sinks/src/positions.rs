//! What the readers of Kafka, NATS and Redis share: the stored form of a position, and the messages for operators.
//!
//! A position is how far a consumer has read a topic. The consumer's database stores it, and the consumer's group in the
//! broker only follows it. A gap reports messages that the consumer may have missed, and is stored as a dead event.

use crate::receive::Subscription;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::cmp::Ordering;

/// Marks a group that follows a stored position. A database without that position has therefore lost it.
pub(crate) const FOLLOWER_MARK: &str = "postbox-follower";

/// The error of a reader that finds its topic or group deleted, recreated or moved by someone else.
pub(crate) const GROUP_CHANGED: &str = "the topic or its group was changed in the broker; hint: the receiver continues \
    by itself; if this repeats, another application or database uses the same `group`";

/// The clocks of two hosts differ by less than this many microseconds.
const CLOCK_MARGIN: i64 = 600_000_000;

/// The time of a message that is read again, for `Incoming::repeat_of`. The queue uses it to tell whether the inbox may have
/// forgotten the event's id. A producer can choose the time, so one in the future becomes 0, which means unknown.
pub(crate) fn plausible_time(micros: impl TryInto<i64>) -> i64 {
    let latest = jiff::Timestamp::now().as_microsecond() + CLOCK_MARGIN;
    micros.try_into().ok().filter(|micros| (0..=latest).contains(micros)).unwrap_or(0)
}

/// The label that a reader puts on its group in the broker. A database that is not migrated yet stores no position. Its
/// group gets a neutral label, so that the missing position is not later reported as lost.
pub(crate) fn mark(subscription: &Subscription) -> &'static str {
    if subscription.stores_position { FOLLOWER_MARK } else { "postbox" }
}

pub(crate) fn parse<P: DeserializeOwned>(subscription: &Subscription) -> Result<Option<P>, String> {
    let parsed = subscription.position.as_deref().map(serde_json::from_str).transpose();
    parsed.map_err(|error| format!("the stored position is damaged: {error}; hint: set one with `postbox seek`"))
}

pub(crate) fn to_text(position: &impl Serialize) -> String {
    serde_json::to_string(position).expect("a position is valid JSON")
}

/// The gap to report if the group has the [`FOLLOWER_MARK`], but the database has no position.
pub(crate) fn unrecorded_gap(subscription: &Subscription) -> String {
    format!(
        "postbox has read them in group {} before, but not into this consumer's queue; hint: if the database is new or \
         restored, read them with `postbox seek`; then discard this event",
        subscription.group
    )
}

#[allow(
    dead_code,
    reason = "a build with only NATS never calls this, because NATS has a smaller size limit of its own"
)]
pub(crate) fn oversize_gap(message: &str, bytes: usize) -> String {
    format!(
        "{message} has {bytes} bytes, and was left in the broker; hint: while it is there, raise event_bytes_max to that \
         size and go back to it with `postbox seek`; then discard this event"
    )
}

/// One line of the preview that `postbox seek` prints. `unit` is the text before the new position, such as
/// "continues after message".
pub(crate) fn preview<P: Ord + std::fmt::Display>(unit: &str, from: Option<P>, to: P) -> String {
    let Some(from) = from else { return format!("{unit} {to}") };

    match to.cmp(&from) {
        Ordering::Less => format!("{unit} {to} instead of {from}, which reads messages again"),
        Ordering::Equal => format!("{unit} {to}, as before"),
        Ordering::Greater => format!("{unit} {to} instead of {from}, which SKIPS the messages between them"),
    }
}
