//! Parses a point in time, as people type it or copy it from psql or a log.

use crate::InputError;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

/// A parsed time.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Time {
    /// The instant.
    pub at: Timestamp,
    /// The name of the zone that was used because the text has none. The caller should show it.
    pub assumed_zone: Option<String>,
}

/// Parses a date, or a date with a time, in the order of ISO 8601. A text without a zone or offset is read in `zone`.
///
/// ```
/// let time = postbox_input::time::parse("2026-12-25 09:00", &jiff::tz::TimeZone::UTC)?;
/// assert_eq!((time.at.to_string(), time.assumed_zone), ("2026-12-25T09:00:00Z".into(), Some("UTC".into())));
/// # Ok::<(), postbox_input::InputError>(())
/// ```
///
/// # Errors
/// The text is not a time, or a change of the clocks skips or repeats that local time.
pub fn parse(text: &str, zone: &TimeZone) -> Result<Time, InputError> {
    let error = |problem: &str, hint| InputError { problem: format!("{text:?} {problem}"), hint };
    let trimmed = text.trim();

    // ISO 8601 has no space before the offset, but git and many logs print one.
    let joined = trimmed.replace(" +", "+").replace(" -", "-");
    // The first parser needs an offset or `Z`. The second accepts a zone in brackets, such as `[Europe/Berlin]`.
    let exact = joined.parse().ok().or_else(|| Some(joined.parse::<ZonedDateTime>().ok()?.timestamp()));
    let in_utc = || TimeZone::UTC.to_timestamp(trimmed.strip_suffix("UTC")?.trim_end().parse().ok()?).ok();
    if let Some(at) = exact.or_else(in_utc) {
        return Ok(Time { at, assumed_zone: None });
    }

    // The parser of local times would drop a zone that the parsers above did not understand.
    let local = trimmed.parse::<DateTime>().ok().filter(|_| !trimmed.contains('['));
    let local = local.ok_or_else(|| error("is not a time", "write it as 2026-12-17 or 2026-12-17T09:00:00Z"))?;
    let at = zone.to_ambiguous_timestamp(local).unambiguous().map_err(|_| {
        error("is ambiguous: a change of the clocks skips or repeats it", "add the offset, as in +01:00 or Z")
    })?;

    let name = zone.iana_name().map_or_else(|| format!("UTC{}", zone.to_offset(at)), str::to_owned);
    Ok(Time { at, assumed_zone: Some(name) })
}
