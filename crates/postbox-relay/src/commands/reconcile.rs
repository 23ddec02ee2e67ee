//! `postbox reconcile`: shows progress, prints the missing events, and resends them on request.

use super::confirm::Confirm;
use super::events::selection::moment;
use super::output::{Format, print, table};
use crate::config::Settings;
use crate::failure::Failure;
use crate::service::{ReconcileProgress, ReconcileRequest, Reconciliation, Service};
use crate::{console, escape, identity};
use postbox_sinks::internal::ExpectedEvent;
use postbox_sources::Location;
use postbox_sources::acts::Moment;
use serde_json::json;
use std::process::ExitCode;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);
/// The text output lists this many missing events of each stream.
const LISTED_MAX: usize = 1_000;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Looks for each event that the source still holds and counts as published. Reads Kafka, NATS, Redis and the PostgreSQL
sink without disturbing consumers. With any sink, --inbox compares with a consumer's inbox instead. Pending, dead,
discarded and filtered events are not missing. Changes nothing without --resend.

Exit codes: 0 if every event was found, 3 if any is missing, 4 if none is missing but some cannot be verified, for
example because the broker may have expired them.

Examples:
  postbox reconcile --since 1h
  postbox reconcile --since 2026-12-17T09:00:00Z --stream billing --resend
  postbox reconcile --since 1d --until 5m --inbox postgres://me@db/billing --consumer billing")]
pub(crate) struct Args {
    /// Only events written at or after: 2h (ago), 2026-12-17 (local time), or 2026-12-17T09:00:00Z
    #[arg(long, value_name = "TIME", value_parser = moment)]
    since: Option<Moment>,
    /// Only events written before this time
    #[arg(long, value_name = "TIME", value_parser = moment)]
    until: Option<Moment>,
    /// Only this stream, instead of all configured streams
    #[arg(long)]
    stream: Option<String>,
    /// Only the events for this topic; repeat it for several
    #[arg(long = "topic", value_name = "TOPIC")]
    topics: Vec<String>,
    /// Compare with the inbox in this database
    #[arg(long, value_name = "URL", requires = "consumer")]
    inbox: Option<String>,
    /// The consumer's name in that inbox. A consumer of this configuration needs no --inbox
    #[arg(long, value_name = "NAME")]
    consumer: Option<String>,
    /// The inbox's schema [default: postbox]
    #[arg(long, value_name = "NAME", requires = "inbox")]
    inbox_schema: Option<String>,
    /// Replay the missing events
    #[arg(long)]
    resend: bool,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    format: Format,
}

/// Ordered from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "snake_case")]
enum Verdict {
    Complete,
    NotVerifiable,
    Missing,
}

/// `scope` is `service` narrowed by `--source`, and selects the streams to compare. `service` has all sources, because the
/// consumer may be in another one.
pub(crate) async fn run(service: &Service, scope: &Service, args: &Args) -> Result<ExitCode, Failure> {
    let request = args.request(&service.settings)?;
    let streams = match (&args.stream, &args.consumer) {
        (None, None) if !scope.settings.stream.is_empty() => scope.settings.stream.keys().map(String::as_str).collect(),
        // Without a name, `stream_name` returns the only stream, and fails unless there is exactly one.
        (name, _) => vec![scope.stream_name(name.as_deref())?],
    };

    // An unknown stream is left to `Service::reconcile`, whose error lists the known ones.
    for stream in streams.iter().filter(|name| service.settings.stream.contains_key(**name)) {
        if !scope.settings.stream.contains_key(*stream) {
            return Err(
                Failure::usage(format!("stream {stream} reads another source")).remedy("correct --source or --stream")
            );
        }
        if request.consumer.as_ref().is_some_and(|consumer| !consumer.takes_from(stream)) {
            return Err(Failure::usage(format!("the consumer does not get stream {stream}"))
                .remedy("name one of its `streams`"));
        }
    }

    let mut results = Vec::new();
    for stream in streams {
        let progress = ReconcileProgress::default();
        let result = tokio::select! {
            biased; // the report never ends
            result = Box::pin(service.reconcile(stream, &request, &progress)) => result?,
            never = report_progress(stream, &progress) => never,
        };

        if let Some(warning) = &result.warning {
            console::warning(warning);
        }
        if !args.format.json {
            let section = service.settings.stream.get(stream);
            // `--resend` replays the events, which the DynamoDB source does not support.
            let can_replay =
                section.is_some_and(|stream| service.settings.database_of(stream).section.dynamodb.is_none());
            print(&text(&result, can_replay && !args.resend))?;
        }
        results.push(result);
    }

    let worst = results.iter().map(verdict).max().unwrap_or(Verdict::Complete);
    if args.format.json {
        print_json(worst, &results)?;
    }
    if args.resend && worst == Verdict::Missing {
        resend(service, &results, args.confirm).await?;
    }

    Ok(ExitCode::from(match worst {
        Verdict::Complete => 0,
        Verdict::Missing => 3,
        Verdict::NotVerifiable => 4,
    }))
}

impl Args {
    fn request(&self, settings: &Settings) -> Result<ReconcileRequest, Failure> {
        let now = jiff::Timestamp::now().as_microsecond();
        let end = self.until.map_or(now, |until| until.micros(now));
        if self.since.is_some_and(|since| since.micros(now) >= end) {
            return Err(Failure::usage("the period is empty").remedy("make --since earlier than --until, and than now"));
        }

        let schema = self.inbox_schema.clone().unwrap_or("postbox".into());
        let location = self.inbox.clone().map(|url| Location { url, listen_url: None, password: None, schema });
        let consumer = self.consumer.as_ref().and_then(|name| settings.receive.get(name)).cloned();
        let configured_location = consumer.as_ref().map(|consumer| settings.queue_of(consumer).location());
        let inbox = location.or(configured_location).zip(self.consumer.clone());
        if let (Some(name), None) = (&self.consumer, &inbox) {
            return Err(Failure::usage(format!("consumer {name} is not in this configuration"))
                .remedy("name its database with --inbox"));
        }

        Ok(ReconcileRequest { since: self.since, until: self.until, topics: self.topics.clone(), inbox, consumer })
    }
}

/// Never returns. The return type only matches the other arm of the caller's `select!`.
async fn report_progress(stream: &str, progress: &ReconcileProgress) -> Reconciliation {
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let listed = progress.listed.load(Relaxed);
        let found = progress.found.load(Relaxed);
        console::notice(&format!("{stream}: {listed} events read from the source, {found} found"));
    }
}

async fn resend(service: &Service, results: &[Reconciliation], confirm: Confirm) -> Result<(), Failure> {
    let incomplete = || results.iter().filter(|result| !result.missing.is_empty());
    let count = |result: &Reconciliation| {
        service.settings.label(&result.stream, &format!("{} missing events", result.missing_count()))
    };
    let counts = Vec::from_iter(incomplete().map(count)).join("; ");
    confirm.ask(&format!("resend: {counts}, which arrive after newer events of their aggregates"))?;

    for result in incomplete() {
        let queued = service.resend(result, &identity::operator()).await?;
        let done = format!("{}: queued {queued} events; a running relay sends them now", result.stream);
        console::notice(&service.settings.label(&result.stream, &done));
    }
    Ok(())
}

fn verdict(result: &Reconciliation) -> Verdict {
    match (result.missing.is_empty(), result.unverifiable.is_empty()) {
        (false, _) => Verdict::Missing,
        (true, false) => Verdict::NotVerifiable,
        (true, true) => Verdict::Complete,
    }
}

fn missing(result: &Reconciliation) -> impl Iterator<Item = (&str, &ExpectedEvent)> {
    result.missing.iter().flat_map(|(topic, events)| events.iter().map(move |event| (&**topic, event)))
}

/// `None` if the source does not know the time, which is stored as 0.
fn written_at(event: &ExpectedEvent) -> Option<String> {
    jiff::Timestamp::from_microsecond(event.written_at)
        .ok()
        .filter(|_| event.written_at != 0)
        .map(|time| format!("{time:.6}"))
}

fn text(result: &Reconciliation, suggests_resend: bool) -> String {
    let Reconciliation { stream, expected, found, .. } = result;
    let count = result.missing_count();

    let mut text = String::new();
    if count > 0 {
        let row = |(topic, event): (&str, &ExpectedEvent)| {
            vec![uuid::Uuid::from_bytes(event.id).to_string(), topic.into(), written_at(event).unwrap_or("-".into())]
        };
        let rows = Vec::from_iter(missing(result).take(LISTED_MAX).map(row));
        text += &table(&["MISSING EVENT", "TOPIC", "WRITTEN"], &rows);
        if count > LISTED_MAX {
            text += &format!("and {} more, which --json lists\n", count - LISTED_MAX);
        }
    }

    let hint = if suggests_resend { "; hint: add --resend to send them again" } else { "" };
    text += &match verdict(result) {
        Verdict::Complete => format!("{stream}: complete: found {found} of {expected} events\n"),
        Verdict::NotVerifiable => format!("{stream}: not verifiable: found {found} of {expected} events\n"),
        Verdict::Missing => format!("{stream}: {count} missing: found {found} of {expected} events{hint}\n"),
    };

    if result.ignored > 0 {
        text += &format!("{stream}: the consumer has ignored {} of them because of their type\n", result.ignored);
    }
    for (reason, events) in &result.unverifiable {
        // Zero means that the source cannot even list these events.
        let events = if *events > 0 { format!("{events} events") } else { "events".into() };
        text += &format!("{stream}: cannot verify {events}: {}\n", escape::line(reason));
    }

    let excluded = Vec::from_iter(result.excluded.iter().map(|(state, count)| format!("{count} {state}")));
    if !excluded.is_empty() {
        text += &format!("{stream}: not expected: {}\n", excluded.join(", "));
    }
    text
}

/// Prints the missing events one by one, because there may be millions.
fn print_json(worst: Verdict, results: &[Reconciliation]) -> Result<(), Failure> {
    let summary = |result: &Reconciliation| {
        json!({
            "stream": result.stream,
            "result": verdict(result),
            "expected": result.expected,
            "found": result.found,
            "ignored": result.ignored,
            "missing": result.missing_count(),
            "not_verifiable": result.unverifiable.values().sum::<u64>(),
            "reasons": Vec::from_iter(result.unverifiable.keys()),
            "excluded": result.excluded,
        })
    };

    let streams = json!(Vec::from_iter(results.iter().map(summary)));
    print(&escape::json(&format!("{{\"result\": {}, \"streams\": {streams:#}, \"missing\": [", json!(worst))))?;

    let all = results.iter().flat_map(|result| missing(result).map(|found| (&result.stream, found)));
    for (n, (stream, (topic, event))) in all.enumerate() {
        let id = uuid::Uuid::from_bytes(event.id).to_string();
        let line = json!({ "stream": stream, "event_id": id, "topic": topic, "written_at": written_at(event) });
        let separator = if n == 0 { "" } else { "," };
        print(&escape::json(&format!("{separator}\n  {line}")))?;
    }
    print("\n]}\n")
}
