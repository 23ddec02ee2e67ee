//! The filters and value parsers that `postbox events` subcommands share.

use crate::console;
use crate::failure::Failure;
use crate::service::{STATES, Service, parse_header, parse_moment};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use postbox_sources::acts::{Moment, Selection};
use postbox_sources::admin::{ErrorMatch, Filter};

#[derive(Clone, Debug, clap::Args)]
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
    /// Filter by a header's exact value, as in correlation_id=abc-123; repeat it to require several
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = parse_header)]
    headers: Vec<(String, String)>,
    /// Filter by text in the first line of the last error; the default states are dead and retry
    #[arg(long, value_name = "TEXT")]
    error: Option<String>,
    /// Like --error, but for the whole line, as the dashboard groups it; `*` matches any text
    #[arg(long, value_name = "LINE", conflicts_with = "error")]
    error_pattern: Option<String>,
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
    /// Filter by stream, or by consumer
    #[arg(long, visible_alias = "consumer")]
    stream: Option<String>,
}

/// Parses an age or a time. Prints a note if the time has no zone.
pub(in crate::commands) fn moment(text: &str) -> Result<Moment, String> {
    let zone = jiff::tz::TimeZone::try_system().unwrap_or(jiff::tz::TimeZone::UTC);
    let (moment, note) = parse_moment(text, &zone)?;
    if let Some(note) = note {
        console::notice(&note);
    }
    Ok(moment)
}

impl SelectionArgs {
    /// The conditions on headers and errors. An event must match both these and the selection.
    pub(super) fn filter(&self) -> Filter {
        let mut filter = Filter::default();
        filter.headers = self.headers.clone();

        let pattern = self.error_pattern.clone().map(ErrorMatch::Pattern);
        filter.error = self.error.clone().map(ErrorMatch::Contains).or(pattern);
        filter
    }

    /// Needs the service because an id may be the original id of a row in an existing table, which its source translates.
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
    use crate::service::parse_rate;
    use std::time::Duration;

    #[test]
    fn parses_times_and_rates() {
        assert_eq!(moment("2h"), Ok(Moment::Ago(Duration::from_secs(7_200))));
        // `Moment::At` counts microseconds since the Unix epoch.
        assert_eq!(moment("1970-01-01T00:00:01Z"), Ok(Moment::At(1_000_000)));
        assert_eq!(moment("1970-01-01T01:00:01+01:00"), Ok(Moment::At(1_000_000)));
        assert!(moment("lately").unwrap_err().contains("2h"));

        assert_eq!(["0.5/s", "0.5"].map(parse_rate), [Ok(0.5), Ok(0.5)]);
        assert!(["5/x", "0/s", "-1/s", "x/s", "inf/s"].iter().all(|text| parse_rate(text).is_err()));
    }
}
