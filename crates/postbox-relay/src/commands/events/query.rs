//! `postbox events list`, `show` and `log`: print events and past admin operations. They change nothing.

use super::selection::SelectionArgs;
use crate::commands::output::{
    Format, compact_table, print, print_json, report_errors, subject_heading, table, take_stack,
};
use crate::commands::trace;
use crate::failure::Failure;
use crate::service::{EventDetail, Partial, Service, WAITING_MAX, due_time_in, listed_json};
use crate::{console, escape};
use postbox_sources::acts::{Payload, Shown};
use postbox_sources::admin::Attempt;
use serde_json::json;
use std::io::IsTerminal;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    selection: SelectionArgs,
    /// The maximum number of rows
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: usize,
    #[command(flatten)]
    format: Format,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ShowArgs {
    /// The event's UUID, from the `event_id` column or header, or its id in an existing table
    #[arg(value_name = "EVENT_ID")]
    event_id: String,
    #[command(flatten)]
    format: Format,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct LogArgs {
    /// The maximum number of rows
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: usize,
    #[command(flatten)]
    format: Format,
}

pub(super) async fn list(service: &Service, args: &ListArgs) -> Result<(), Failure> {
    let mut selection = args.selection.selection(service).await?;
    let mut filter = args.selection.filter();
    Box::pin(service.narrow_to_group(None, &mut selection, &mut filter)).await?;

    let Partial { value: events, errors } = service.list(&selection, &filter, args.limit).await?;
    // If a database has failed, the command still prints the events of the others, and only then returns the error.
    let outcome = report_errors(errors);

    // A change log, such as PostgreSQL's WAL, has no table of all events.
    for database in service.settings.databases().into_iter().filter(|database| database.is_change_log()) {
        console::notice(
            &database.label("this source lists only events that it has stored, such as failed and delayed ones"),
        );
    }

    let due_times = service.due_times(&events).await;
    if args.format.json {
        print_json(&listed_json(&events, &due_times))?;
        return outcome;
    }
    if events.is_empty() {
        // A failed database may have matching events, so its error replaces the notice.
        outcome?;
        console::notice("no matching event");
        if selection.stream.as_ref().is_some_and(|name| service.settings.receive.contains_key(name)) {
            console::notice("a consumer's applied events are not listed; `postbox trace EVENT_ID` shows one of them");
        }
        return Ok(());
    }
    if events.len() == args.limit {
        console::notice(&format!("showing the newest {}; raise --limit for more", args.limit));
    }

    let subject = subject_heading(service, events.iter().map(|event| &event.stream));
    let has_timers = !due_times.is_empty();
    let rows = events.into_iter().map(|mut event| {
        // This cuts a consumer's error down to its first line. `events show` prints the rest, usually a stack trace.
        take_stack(service, &event.stream, &mut event.error);
        let aggregate = format!("{}/{}", event.aggregate_type, event.aggregate_id);
        let due_at = due_time_in(&due_times, &event).map_or("-".into(), String::clone);
        let error = event.error.unwrap_or_else(|| "-".into());

        let mut cells = vec![
            event.event_id,
            event.event_type,
            aggregate,
            event.stream,
            event.state,
            event.attempts.to_string(),
            event.written_at,
        ];
        cells.extend(has_timers.then_some(due_at));
        cells.push(error);
        cells
    });

    let mut names = vec!["EVENT", "TYPE", "AGGREGATE", subject, "STATE", "FAILURES", "WRITTEN"];
    names.extend(has_timers.then_some("DUE"));
    names.push("ERROR");

    print(&table(&names, &rows.collect::<Vec<_>>()))?;
    outcome
}

/// The characters of a payload that a terminal gets. A file or a pipe gets all of it.
const SHOWN_MAX: usize = 4_000;

pub(super) async fn show(service: &Service, args: &ShowArgs) -> Result<(), Failure> {
    let detail = service.show(service.event_uuid(&args.event_id).await?).await?;
    if args.format.json {
        return print_json(&detail.to_json());
    }

    // A trace is the event's state in one stream or consumer. Handlers' stack traces are printed after that table.
    let EventDetail { event, mut traces, failures, due_at, next_attempts, blocking } = detail;
    let stacks = trace::take_stacks(service, &mut traces);

    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".into());
    let mut fields = vec![
        ("event", event.event_id.clone()),
        ("type", event.event_type.clone()),
        ("aggregate", format!("{}/{}", event.aggregate_type, event.aggregate_id)),
        ("sequence", or_dash(event.aggregate_seq.map(|seq| seq.to_string()))),
        ("written", event.written_at.clone()),
        ("destination", or_dash(event.destination.clone())),
        ("content type", format!("{}, schema version {}", event.content_type, event.schema_version)),
        ("headers", event.headers.clone()),
    ];
    fields.extend(due_at.map(|time| ("due", time)));
    for (trace, blocking) in traces.iter().zip(blocking) {
        let name = &trace.stream;
        let at_least = if blocking.waiting == WAITING_MAX { "at least " } else { "" };
        let waiting = super::change::events(blocking.waiting as u64);

        fields.extend(next_attempts.get(name).map(|time| ("next attempt", format!("{time} ({name})"))));
        fields.extend(blocking.waits_for.map(|first| ("waits for", format!("{first} ({name})"))));
        fields.extend((blocking.waiting > 0).then(|| ("holds up", format!("{at_least}{waiting} ({name})"))));
    }

    let fields: String = fields.iter().map(|(name, value)| format!("{name:13} {}\n", escape::line(value))).collect();

    let payload = payload(&event, std::io::stdout().is_terminal());
    let failures = render_failures(service, failures);
    print(&format!("{fields}\n{}{stacks}\n{failures}{payload}\n", trace::render(service, &traces)))
}

fn render_failures(service: &Service, failures: Vec<Attempt>) -> String {
    if failures.is_empty() {
        return String::new();
    }

    let subject = subject_heading(service, failures.iter().map(|failure| &failure.stream));
    let row = |failure: Attempt| {
        let relay = failure.relay.unwrap_or_else(|| "-".into());
        vec![failure.at, failure.stream, failure.attempts.to_string(), failure.state, relay, failure.error]
    };
    let rows = Vec::from_iter(failures.into_iter().map(row));
    compact_table(&["FAILED AT", subject, "ATTEMPTS", "BECAME", "RELAY", "ERROR"], &["ATTEMPTS"], &rows) + "\n"
}

fn payload(event: &Shown, truncates: bool) -> String {
    match &event.payload {
        None => "no payload: a tombstone".into(),
        Some(Payload::Binary(bytes)) => format!("{} bytes of binary data; --json prints them as base64", bytes.len()),
        Some(Payload::Json(text)) => match text.char_indices().nth(SHOWN_MAX).filter(|_| truncates) {
            None => escape::json(text),
            Some((end, _)) => {
                format!("{}\n.. and {} bytes more; `| cat` shows all", escape::json(&text[..end]), text.len() - end)
            }
        },
    }
}

pub(super) async fn log(service: &Service, args: &LogArgs) -> Result<(), Failure> {
    let Partial { value: records, errors } = service.operation_log(args.limit).await;
    let outcome = report_errors(errors);

    if args.format.json {
        print_json(&json!(records))?;
        return outcome;
    }
    if records.is_empty() {
        outcome?;
        console::notice("no event has been retried, discarded or replayed yet, and no stream has been paused");
        return Ok(());
    }

    let subject = subject_heading(service, records.iter().map(|record| &record.stream));
    let rows = records.into_iter().map(|record| {
        let id = record.id.to_string();
        let events = record.events.to_string();
        let why = record.why.unwrap_or_else(|| "-".into());
        vec![id, record.at, record.verb, events, record.stream, record.who, why, record.selection]
    });
    print(&table(&["RECORD", "AT", "VERB", "EVENTS", subject, "WHO", "WHY", "SELECTION"], &rows.collect::<Vec<_>>()))?;
    outcome
}
