//! Parses and validates searches, and manages the optional search indexes.

use super::error::Error;
use super::sources::Service;
use crate::config::Database;
use postbox_input::{time, units};
use postbox_sources::acts::{Moment, Selection};
use postbox_sources::admin::{ErrorMatch, Filter, SearchIndex};

/// Only in a consumer's queue: the event waits for a lower `aggregate_seq`.
pub(super) const EARLY: &str = "early";
/// The states that a search can name.
pub(crate) const STATES: [&str; 10] =
    ["pending", "published", "skipped", "retry", "waiting", "delayed", "dead", "replay", "discarded", EARLY];

/// The states of events that have an error. A retry selects them by default.
pub(super) const FAILED_STATES: [&str; 2] = ["dead", "retry"];
/// The states in which an event has no stored error.
const STATES_WITHOUT_ERROR: [&str; 3] = ["pending", "published", "skipped"];
const HEADER_FILTERS_MAX: usize = 10;
/// The slowest replay, in events per second.
const RATE_MIN: f64 = 0.001;

/// Parses `NAME=VALUE`. The value may contain further equals signs.
pub(crate) fn parse_header(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE, as in correlation_id=abc-123")?;
    let value = if name.ends_with(' ') { value.trim() } else { value }; // as in `NAME = VALUE`
    Ok((parse_header_name(name)?, value.into()))
}

pub(crate) fn parse_header_name(name: &str) -> Result<String, String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte);
    match name.trim() {
        name if !name.is_empty() && name.bytes().all(is_allowed) => Ok(name.into()),
        _ => Err(format!("the header name {name:?} must consist of letters, digits and the characters - _ . :")),
    }
}

/// Parses an age or a time. If the time has no zone, it is read in `zone`, and a note for the operator says so.
pub(crate) fn parse_moment(text: &str, zone: &jiff::tz::TimeZone) -> Result<(Moment, Option<String>), String> {
    if let Some(day) = named_day(text, zone) {
        let note = format!("note: {text} begins at {day}");
        return Ok((Moment::At(day.as_microsecond()), Some(note)));
    }
    if text.trim().eq_ignore_ascii_case("all") {
        return Ok((Moment::At(0), None));
    }
    if text.trim().eq_ignore_ascii_case("now") {
        return Ok((Moment::Ago(std::time::Duration::ZERO), None));
    }

    let not_an_age = match units::duration(text.trim().trim_end_matches("ago")) {
        Ok(age) => return Ok((Moment::Ago(age), None)),
        Err(error) => error,
    };

    let time = time::parse(text, zone).map_err(|not_a_time| {
        // These separators suggest that the user meant a time, so that parser's error is the more helpful one.
        let cause = if text.contains(['-', '/', ':']) { not_a_time } else { not_an_age };
        format!("expected an age, as in 2h, or a time, as in 2026-12-17T09:00:00Z ({cause})")
    })?;
    let note =
        time.assumed_zone.map(|zone| format!("note: {text} has no time zone; using {zone}, which gives {}", time.at));
    Ok((Moment::At(time.at.as_microsecond()), note))
}

/// The start of `today` or `yesterday`.
fn named_day(text: &str, zone: &jiff::tz::TimeZone) -> Option<jiff::Timestamp> {
    let today = zone.to_datetime(jiff::Timestamp::now()).date();
    let day = match &*text.trim().to_lowercase() {
        "today" => today,
        "yesterday" => today.yesterday().ok()?,
        _ => return None,
    };
    zone.to_timestamp(day.into()).ok()
}

/// Parses the rate of a replay.
pub(crate) fn parse_rate(text: &str) -> Result<f64, String> {
    crate::config::parse_rate(text)
        .filter(|rate| rate.is_finite() && *rate >= RATE_MIN)
        .ok_or_else(|| "expected events per second, as in 200/s".into())
}

/// Refuses a search that no database could answer correctly.
pub(super) fn validate(selection: &Selection, filter: &Filter) -> Result<(), Error> {
    let error = filter.error.as_ref().map(error_text);
    let names = [&selection.event_type, &selection.aggregate, &selection.stream].into_iter().flatten();
    let mut texts = names.chain(filter.headers.iter().map(|(_, value)| value)).map(String::as_str).chain(error);
    // PostgreSQL accepts no NUL character in a text value.
    if texts.any(|text| text.contains('\0')) {
        return Err(Error::invalid("a filter contains a NUL character", "remove the character"));
    }

    if filter.headers.len() > HEADER_FILTERS_MAX {
        return Err(Error::invalid(format!("a search can name at most {HEADER_FILTERS_MAX} headers"), "remove some"));
    }
    if error == Some("") {
        return Err(Error::invalid(
            "the error filter is empty",
            "give a part of the error message, or omit the filter",
        ));
    }

    match selection.states.iter().find(|state| error.is_some() && STATES_WITHOUT_ERROR.contains(&state.as_str())) {
        Some(state) => Err(Error::invalid(
            format!("a {state} event has no error to search for"),
            "omit the error filter, or select the states dead and retry",
        )),
        None => Ok(()),
    }
}

pub(super) fn error_text(error: &ErrorMatch) -> &str {
    match error {
        ErrorMatch::Contains(text) | ErrorMatch::Pattern(text) => text,
        _ => "", // the enum is non-exhaustive, and `validate` refuses an empty text
    }
}

impl Service {
    pub(crate) async fn indexes(&self, database: Database<'_>) -> Result<Vec<SearchIndex>, Error> {
        Ok(self.admin(database)?.indexes().await?)
    }

    /// Creates the index, or drops it if `exists` is false.
    pub(crate) async fn set_index(
        &self,
        database: Database<'_>,
        index: &SearchIndex,
        exists: bool,
    ) -> Result<(), Error> {
        Ok(self.admin(database)?.set_index(index, exists).await?)
    }
}
