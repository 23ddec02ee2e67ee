//! `postbox status`: prints the progress of the consumers, their workers and the streams, and then the schedules.

mod consumers;
mod streams;
mod tenants;

use super::output::{Format, print, print_json, report_errors};
use crate::config::show_duration;
use crate::failure::Failure;
use crate::service::{Consumer, Partial, Service, ShardStatus, StoredSchedule};
use crate::{console, escape};
use postbox_engine::internal::split_hint;
use postbox_sources::admin::Pause;
use std::collections::BTreeSet;
use std::time::Duration;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Reads the tables, so it works while no relay is running. It leaves out the columns in which every row has 0 or no value.
The JSON always has all fields.

Consumers:
  PENDING        Events that wait for a worker
  DEAD           Events that need an operator
  RETRY          Events that failed and will be retried
  WAITING        Events behind an earlier event of their aggregate
  EARLY          Events that wait for a lower aggregate_seq
  LAG            Time since the oldest event arrived that is neither applied nor dead
  IN BROKER      Messages that the receiver has not read yet
  RECEIVED       Events that have arrived for the consumer, without most of those that it has ignored
  DUPLICATES     Messages that were dropped because the consumer had their event already
  IGNORED        Events that were dropped because the consumer does not handle their type

Workers, except those that use plain SQL and so send no heartbeats:
  LONGEST        How long the worker's oldest handler has been running; EVENT is its event
  SILENT FOR     Time since the last heartbeat, if the worker has stopped sending them

Streams, with one row per shard:
  RELAY          The relay that holds the lease
  PENDING        Events that the stream has not reached yet; an estimate above 10,000, and for a change log
  DELAYED        Events that are scheduled for later
  REPLAY         Replayed events that are not sent yet
  LAG            Age of the oldest event that is neither published nor dead
  OLDEST HELD    Age of the oldest event in RETRY or WAITING; OLDEST DEAD is that of the oldest in DEAD
  LAST SETTLED   Time since the stream last recorded progress
  RETAINED       PostgreSQL: age of the oldest partition, if it exceeds 1.5 times the retention

In the JSON, the consumers' objects follow those of the shards, and have the key `consumer`. The schedules' objects come
last, and have the key `schedule`.

With [tenants], there is one row for each of the 20 worst tenants. The JSON has the objects of all tenants, each with the
keys `tenant` and `tenant_state`. The counts include those of consumers. A tenant has a relay only while it has events.

Examples:
  postbox status
  postbox status --json | jq '.[].oldest_unpublished_s'")]
pub(crate) struct Args {
    #[command(flatten)]
    format: Format,
}

pub(crate) async fn run(service: &Service, args: &Args) -> Result<(), Failure> {
    if service.settings.tenants.is_some() {
        return tenants::run(&service.settings, args.format).await;
    }

    // `value` is `None` if no database answered. Errors come last, so that one failing database hides no other.
    let Partial { value, mut errors } = service.status().await;
    let consumers = service.consumers().await;
    errors.extend(consumers.errors);
    let consumers = consumers.value;
    // A role that may read only the view `lag` gets no schedules. `postbox check` reports that error.
    let schedules = if value.is_some() { service.schedules().await.value } else { Vec::new() };

    if args.format.json {
        if value.is_some() || !consumers.is_empty() {
            let shards = value.iter().flat_map(|status| &status.shards).map(ShardStatus::to_json);
            let objects = shards.chain(consumers.iter().map(Consumer::to_json));
            print_json(&objects.chain(schedules.iter().map(StoredSchedule::to_json)).collect())?;
        }
        return report_errors(errors);
    }

    let mut sections = Vec::from_iter(consumers::sections(&consumers).into_iter().flatten());
    match value {
        None => {}
        Some(status) if status.shards.is_empty() => {
            console::notice("no stream yet: no relay has run on this database; start one with `postbox relay`");
        }
        Some(status) => sections.push(Box::pin(streams::section(&status)).await),
    }

    sections.extend((!schedules.is_empty()).then(|| super::schedules::table(&schedules)));
    print(&without_repeated_hints(&sections.join("\n")))?;
    report_errors(errors)
}

/// One cause can stop several consumers and streams. Only the first of their lines keeps the hint.
fn without_repeated_hints(text: &str) -> String {
    let mut seen = BTreeSet::new();
    let shorten = |line| match split_hint(line) {
        (problem, Some(hint)) if !seen.insert(hint) => format!("{problem}\n"),
        _ => format!("{line}\n"),
    };
    text.lines().map(shorten).collect()
}

fn describe_pause(name: &str, pause: &Pause) -> String {
    let why = pause.why.as_ref().map(|why| format!(" ({why})")).unwrap_or_default();
    let by = escape::line(&format!("{}{why}", pause.who));

    // That reason says what to do.
    if pause.why.as_deref() == Some(postbox_queue::internal::COMMAND_PAUSE_REASON) {
        return format!("paused since {} by {by}", pause.since);
    }
    format!("paused since {} by {by}; hint: run `postbox resume {name}`", pause.since)
}

/// Milliseconds below a second, whole seconds above.
fn age(age: Option<Duration>) -> String {
    let Some(age) = age else { return "-".into() };
    show_duration(if age < Duration::from_secs(1) { age } else { Duration::from_secs(age.as_secs()) })
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_hint_is_printed_once() {
        let text = "a: copy; hint: reset\nb: copy; hint: reset\n\nb: dead; hint: list\n";
        assert_eq!(super::without_repeated_hints(text), "a: copy; hint: reset\nb: copy\n\nb: dead; hint: list\n");
    }
}
