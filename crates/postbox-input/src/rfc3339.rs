//! Converts RFC 3339 times to and from the time since the Unix epoch.
//!
//! This avoids jiff's `Timestamp`, which ends a day before `9999-12-31`. Many applications write that date for "never".

use jiff::SignedDuration;
use jiff::civil::DateTime;
use jiff::fmt::temporal::Pieces;

const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// The time since the Unix epoch, if the text has a date, a time and an offset.
pub fn parse(text: &str) -> Option<SignedDuration> {
    let pieces = Pieces::parse(text).ok()?;
    let offset = SignedDuration::from_secs(pieces.to_numeric_offset()?.seconds().into());
    let local = pieces.date().to_datetime(pieces.time()?);
    Some(local.duration_since(EPOCH) - offset)
}

/// The date and time in UTC, up to the year 9999.
pub fn in_utc(since_epoch: SignedDuration) -> Option<DateTime> {
    EPOCH.checked_add(since_epoch).ok()
}
