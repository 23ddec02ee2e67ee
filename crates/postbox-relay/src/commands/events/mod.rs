//! `postbox events`: single events for people on call. What can be said is here; `look` answers, `act` changes.

mod act;
mod look;

use crate::cli::{OutputArgs, YesArgs};
use crate::config::{Config, duration};
use crate::failure::Failure;
use clap::{Args, Subcommand};
use postbox_sources::acts::{Moment, Selection, Verb};
use serde::de::IntoDeserializer;
use serde::de::value::Error;
use std::fmt::Write;

#[derive(Debug, Subcommand)]
pub(crate) enum EventsCommand {
    /// List events and what became of them, the newest first
    #[command(after_help = "\
Examples:
  postbox events list --state dead
  postbox events list --aggregate order/42
  postbox events list --type 'order.*' --since 2h --json")]
    List(ListArgs),
    /// Show what stands in an event, and what became of it
    #[command(after_help = "\
Examples:
  postbox events show 019a2b3c-4d5e-7f60-8a9b-0c1d2e3f4a5b
  postbox events show 019a2b3c-4d5e-7f60-8a9b-0c1d2e3f4a5b --json | jq -r .payload")]
    Show(ShowArgs),
    /// Send dead events again, and those that wait for their next try
    #[command(after_help = "\
Mend the cause first. With a dead event go all dead ones of its aggregate, in their order and before what waits behind them;
their attempts count from zero. Without --state it means dead and retry; discarded events are kept as long as published ones,
and --state discarded brings them back.

Examples:
  postbox events retry                                          all that is in trouble
  postbox events retry 019a2b3c-4d5e-7f60-8a9b-0c1d2e3f4a5b
  postbox events retry --type 'invoice.*' --yes --why 'the topic is there now'")]
    Retry(ActArgs),
    /// Give events up: they are never sent, and what waits behind them goes on
    #[command(after_help = "\
Without --state it means dead and retry. Published events cannot be called back, and pending ones cannot be kept from going.

Examples:
  postbox events discard 019a2b3c-4d5e-7f60-8a9b-0c1d2e3f4a5b --why 'a test order'
  postbox events discard --state replay                         ends a replay")]
    Discard(ActArgs),
    /// Send published events once more, with the same ids, marked as replay
    #[command(after_help = "\
In order within an aggregate. New events do not wait for them. Each command sends each event once more. --state skipped means those
from before a stream's `begin`: a new consumer gets its history so, each event once, at the rate that it can take.

Examples:
  postbox events replay --type 'order.*' --since 2026-12-17T09:00:00Z --until 2026-12-17T10:00:00Z --dry-run
  postbox events replay --aggregate order/42 --yes
  postbox events replay --since 3d --rate 200/s --to audit      what audit did not get, since it began later
  postbox events replay --since 3d --stream main --to audit     what main has published
  postbox events replay --archive --aggregate order/42 --since 2026-03-01T00:00:00Z --yes
  postbox events replay --archive --until 2026-12-01T09:00:00Z --to audit    what was written before the oldest that audit got")]
    Replay(ReplayArgs),
    /// Show who retried, discarded and replayed what, when and why
    #[command(after_help = "\
Examples:
  postbox events log
  postbox events log --json | jq '.[0]'")]
    Log(LogArgs),
}

#[derive(Debug, Args)]
pub(crate) struct SelectionArgs {
    /// These events
    #[arg(value_name = "EVENT_ID")]
    events: Vec<uuid::Uuid>,
    /// Events of this type; * stands for any text
    #[arg(long = "type", value_name = "TYPE")]
    event_type: Option<String>,
    /// Events of these aggregates: order, or order/42
    #[arg(long, value_name = "TYPE[/ID]")]
    aggregate: Option<String>,
    /// Written then or later: 2h (ago), or 2026-12-17T09:00:00Z
    #[arg(long, value_name = "TIME", value_parser = moment)]
    since: Option<Moment>,
    /// Written before: 2h (ago), or 2026-12-17T09:00:00Z
    #[arg(long, value_name = "TIME", value_parser = moment)]
    until: Option<Moment>,
    /// Events in this state; several with commas
    #[arg(long, value_delimiter = ',', value_parser = STATES)]
    state: Vec<String>,
    /// Of this stream only
    #[arg(long)]
    stream: Option<String>,
}

const STATES: [&str; 9] =
    ["pending", "published", "skipped", "retry", "waiting", "delayed", "dead", "replay", "discarded"];

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    selection: SelectionArgs,
    /// So many at most
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: usize,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ShowArgs {
    /// As the column `event_id` has it, and as the broker's header carries it
    #[arg(value_name = "EVENT_ID")]
    event_id: uuid::Uuid,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ActArgs {
    #[command(flatten)]
    selection: SelectionArgs,
    #[command(flatten)]
    yes: YesArgs,
    /// Count the events and change nothing
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// For the record (postbox events log)
    #[arg(long, value_name = "TEXT")]
    why: Option<String>,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ReplayArgs {
    #[command(flatten)]
    act: ActArgs,
    /// Into this stream, which must exist, instead of the one they were published in
    #[arg(long, value_name = "STREAM")]
    to: Option<String>,
    /// From the archive (source.archive), where retention has put them
    #[arg(long)]
    archive: bool,
    /// Due so many a second; what an outage delays goes at once after it. Without it as fast as the relay can
    #[arg(long, value_name = "N/s", value_parser = rate)]
    rate: Option<f64>,
}

impl ReplayArgs {
    /// For the other verbs.
    fn of(act: ActArgs) -> ReplayArgs {
        ReplayArgs { act, to: None, archive: false, rate: None }
    }
}

#[derive(Debug, Args)]
pub(crate) struct LogArgs {
    /// So many at most
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: usize,
    #[command(flatten)]
    output: OutputArgs,
}

pub(crate) async fn run(config: &Config, command: EventsCommand) -> Result<(), Failure> {
    match command {
        EventsCommand::List(args) => look::list(config, &args).await,
        EventsCommand::Show(args) => look::show(config, &args).await,
        EventsCommand::Log(args) => look::log(config, &args).await,
        EventsCommand::Retry(act) => act::run(config, Verb::Retry, ReplayArgs::of(act)).await,
        EventsCommand::Discard(act) => act::run(config, Verb::Discard, ReplayArgs::of(act)).await,
        EventsCommand::Replay(args) => act::run(config, Verb::Replay, args).await,
    }
}

/// A time, or how long ago.
fn moment(text: &str) -> Result<Moment, String> {
    let ago = duration(IntoDeserializer::<Error>::into_deserializer(text));
    let at = || text.parse::<jiff::Timestamp>().map(|time| Moment::At(time.as_microsecond()));
    let hint = "write how long ago, as in 2h, or a time, as in 2026-12-17T09:00:00Z";
    ago.map(Moment::Ago).or_else(|error| at().map_err(|_| format!("{hint} ({error})")))
}

fn rate(text: &str) -> Result<f64, String> {
    let rate = text.strip_suffix("/s").and_then(|number| number.parse::<f64>().ok());
    rate.filter(|rate| rate.is_finite() && *rate >= 0.001).ok_or_else(|| "write events a second, as in 200/s".into())
}

impl SelectionArgs {
    fn selection(&self) -> Selection {
        Selection {
            events: self.events.clone(),
            event_type: self.event_type.clone(),
            aggregate: self.aggregate.clone(),
            since: self.since,
            until: self.until,
            states: self.state.clone(),
            stream: self.stream.clone(),
        }
    }

    /// For the record: as it could be said again.
    fn words(&self) -> String {
        const IDS_MAX: usize = 20;
        let mut words = String::new();
        for id in self.events.iter().take(IDS_MAX) {
            let _ = write!(words, "{id} ");
        }
        if self.events.len() > IDS_MAX {
            let _ = write!(words, "and {} more ", self.events.len() - IDS_MAX);
        }
        let time = |moment: Moment| match moment {
            Moment::Ago(ago) => crate::config::show_duration(ago),
            Moment::At(micros) => {
                jiff::Timestamp::from_microsecond(micros).map_or_else(|_| String::new(), |t| t.to_string())
            }
        };
        let state = (!self.state.is_empty()).then(|| self.state.join(","));
        for (name, value) in [
            ("type", self.event_type.clone()),
            ("aggregate", self.aggregate.clone()),
            ("since", self.since.map(time)),
            ("until", self.until.map(time)),
            ("state", state),
            ("stream", self.stream.clone()),
        ] {
            if let Some(value) = value {
                let _ = write!(words, "--{name} {value} ");
            }
        }
        words.trim_end().into()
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
