//! The filters and value parsers that `postbox events` subcommands share.

use crate::console;
use crate::failure::Failure;
use crate::service::Service;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use postbox_input::{time, units};
use postbox_sources::acts::{Moment, Selection};

#[derive(Debug, clap::Args)]
pub(crate) struct SelectionArgs {
    /// Only these events
    #[arg(value_name = "EVENT_ID")]
    events: Vec<String>,
    /// Filter by event type; `*` matches any text
    #[arg(long = "type", value_name = "TYPE")]
    event_type: Option<String>,
    /// Filter by aggregate, as in `order` or `order/42`
    #[arg(long, value_name = "TYPE[/ID]")]
    aggregate: Option<String>,
    /// Written at or after: 2h (ago), 2026-12-17 (local time), or 2026-12-17T09:00:00Z
    #[arg(long, value_name = "TIME", value_parser = moment)]
    since: Option<Moment>,
    /// Written before: 2h (ago), 2026-12-17 (local time), or 2026-12-17T09:00:00Z
    #[arg(long, value_name = "TIME", value_parser = moment)]
    until: Option<Moment>,
    /// Filter by state; separate several by commas
    #[arg(long, value_delimiter = ',', ignore_case = true)]
    #[arg(value_parser = PossibleValuesParser::new(STATES).map(|state| state.to_lowercase()))]
    state: Vec<String>,
    /// Filter by stream
    #[arg(long)]
    stream: Option<String>,
}

const STATES: [&str; 9] =
    ["pending", "published", "skipped", "retry", "waiting", "delayed", "dead", "replay", "discarded"];

/// Parses an age or a time. Prints a note if the time has no zone.
pub(in crate::commands) fn moment(text: &str) -> Result<Moment, String> {
    let not_an_age = match units::duration(text.trim().trim_end_matches("ago")) {
        Ok(age) => return Ok(Moment::Ago(age)),
        Err(error) => error,
    };
    let time = time::parse(text, &jiff::tz::TimeZone::try_system().unwrap_or(jiff::tz::TimeZone::UTC));
    let time = time.map_err(|not_a_time| {
        let cause = if text.contains(['-', '/', ':']) { not_a_time } else { not_an_age };
        format!("expected an age, as in 2h, or a time, as in 2026-12-17T09:00:00Z ({cause})")
    })?;
    if let Some(zone) = time.assumed_zone {
        console::notice(&format!("note: {text} has no time zone; using {zone}, which gives {}", time.at));
    }
    Ok(Moment::At(time.at.as_microsecond()))
}

pub(super) fn rate(text: &str) -> Result<f64, String> {
    let rate = text.strip_suffix("/s").and_then(|number| number.parse::<f64>().ok());
    rate.filter(|rate| rate.is_finite() && *rate >= 0.001)
        .ok_or_else(|| "expected events per second, as in 200/s".into())
}

impl SelectionArgs {
    pub(super) async fn selection(&self, service: &Service) -> Result<Selection, Failure> {
        let mut events = Vec::new();
        for id in &self.events {
            events.push(service.event_uuid(id).await?);
        }
        Ok(Selection {
            events,
            event_type: self.event_type.clone(),
            aggregate: self.aggregate.clone(),
            since: self.since,
            until: self.until,
            states: self.state.clone(),
            stream: self.stream.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn times_are_points_or_how_long_ago() {
        assert_eq!(moment("2h"), Ok(Moment::Ago(Duration::from_secs(7_200))));
        assert_eq!(moment("1970-01-01T00:00:01Z"), Ok(Moment::At(1_000_000)));
        assert_eq!(moment("1970-01-01T01:00:01+01:00"), Ok(Moment::At(1_000_000)));
        assert!(moment("yesterday").unwrap_err().contains("2h"));
        assert_eq!(rate("0.5/s"), Ok(0.5));
        assert!(["5", "0/s", "-1/s", "x/s", "inf/s"].iter().all(|text| rate(text).is_err()));
    }
}
