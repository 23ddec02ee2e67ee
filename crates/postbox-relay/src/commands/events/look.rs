//! `postbox events list`, `show` and `log`: read only.

use super::{ListArgs, LogArgs, ShowArgs};
use crate::commands::{ask, print, print_json, table, trace};
use crate::config::Config;
use crate::database::{self, Database};
use crate::failure::Failure;
use crate::{escape, screen};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use postbox_sources::acts::{Listed, Payload, Record, Shown};
use serde_json::{Value, json};
use std::io::IsTerminal;

pub(super) async fn list(config: &Config, args: &ListArgs) -> Result<(), Failure> {
    let selection = args.selection.selection();
    let databases = match &selection.stream {
        Some(stream) => vec![database::with_stream(config, stream).await?],
        None => database::all(config),
    };
    let (listed, failed) = ask(databases, async |_, admin| Ok(admin.list(&selection, args.limit).await?)).await;
    let events: Vec<Listed> = newest(listed, args.limit, |event| &event.written_at);
    if args.output.json {
        print_json(&json!(events))?;
        return failed;
    }
    if events.is_empty() {
        failed?;
        screen::tell("no such event");
        return Ok(());
    }
    if events.len() == args.limit {
        screen::tell(&format!("the newest {}; --limit shows more", args.limit));
    }
    let rows = events.into_iter().map(|e| {
        let aggregate = format!("{}/{}", e.aggregate_type, e.aggregate_id);
        let error = e.error.unwrap_or_else(|| "-".into());
        vec![e.event_id, e.event_type, aggregate, e.stream, e.state, e.attempts.to_string(), e.written_at, error]
    });
    let names = ["EVENT", "TYPE", "AGGREGATE", "STREAM", "STATE", "FAILED", "WRITTEN", "ERROR"];
    print(&table(&names, &rows.collect::<Vec<_>>()))?;
    failed
}

/// Of what each database told, the newest first, the newest of all.
fn newest<T>(told: Vec<(Database<'_>, Vec<T>)>, limit: usize, at: fn(&T) -> &str) -> Vec<T> {
    let several = told.len() > 1;
    let mut all: Vec<T> = told.into_iter().flat_map(|(_, rows)| rows).collect();
    if several {
        all.sort_by(|a, b| at(b).cmp(at(a))); // else they are in an order of their own already
    }
    all.truncate(limit);
    all
}

/// A terminal gets so much of a payload; a file or a pipe gets all.
const SHOWN_MAX: usize = 4_000;

pub(super) async fn show(config: &Config, args: &ShowArgs) -> Result<(), Failure> {
    let id = args.event_id.to_string();
    let (shown, failed) = ask(database::all(config), async |_, admin| {
        let Some(event) = admin.show(&id).await? else { return Ok(None) };
        Ok(Some((event, trace::told(config, &admin, &id).await?)))
    })
    .await;
    let Some((event, traces)) = shown.into_iter().find_map(|(_, shown)| shown) else {
        failed?; // it may be there
        return Err(trace::unknown(args.event_id));
    };
    if args.output.json {
        return print_json(&to_json(&event, &json!(traces)));
    }
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".into());
    let fields = [
        ("event", event.event_id.clone()),
        ("type", event.event_type.clone()),
        ("aggregate", format!("{}/{}", event.aggregate_type, event.aggregate_id)),
        ("sequence", or_dash(event.aggregate_seq.map(|seq| seq.to_string()))),
        ("written", event.written_at.clone()),
        ("destination", or_dash(event.destination.clone())),
        ("content type", format!("{}, schema version {}", event.content_type, event.schema_version)),
        ("headers", event.headers.clone()),
    ];
    let fields: String = fields.iter().map(|(name, value)| format!("{name:13} {}\n", escape::line(value))).collect();
    print(&format!("{fields}\n{}\n{}\n", trace::shown(&traces), payload(&event, std::io::stdout().is_terminal())))
}

fn payload(event: &Shown, cut: bool) -> String {
    match &event.payload {
        None => "no payload: a tombstone".into(),
        Some(Payload::Binary(bytes)) => format!("{} bytes that are no JSON; --json has them as base64", bytes.len()),
        Some(Payload::Json(text)) => match text.char_indices().nth(SHOWN_MAX).filter(|_| cut) {
            None => escape::json(text),
            Some((end, _)) => {
                format!("{}\n.. and {} bytes more; `| cat` shows all", escape::json(&text[..end]), text.len() - end)
            }
        },
    }
}

fn to_json(event: &Shown, traces: &Value) -> Value {
    let (text, bytes) = match &event.payload {
        None => (None, None),
        Some(Payload::Json(text)) => (Some(text.as_str()), None),
        Some(Payload::Binary(bytes)) => (None, Some(STANDARD.encode(bytes))),
    };
    json!({
        "event_id": event.event_id,
        "event_type": event.event_type,
        "aggregate_type": event.aggregate_type,
        "aggregate_id": event.aggregate_id,
        "aggregate_seq": event.aggregate_seq,
        "schema_version": event.schema_version,
        "content_type": event.content_type,
        "headers": serde_json::from_str::<Value>(&event.headers).unwrap_or_else(|_| json!(event.headers)),
        "destination": event.destination,
        "written_at": event.written_at,
        "payload": text,
        "payload_base64": bytes,
        "streams": traces,
    })
}

pub(super) async fn log(config: &Config, args: &LogArgs) -> Result<(), Failure> {
    let (told, failed) = ask(database::all(config), async |_, admin| Ok(admin.records(args.limit).await?)).await;
    let records: Vec<Record> = newest(told, args.limit, |record| &record.at);
    if args.output.json {
        print_json(&json!(records))?;
        return failed;
    }
    if records.is_empty() {
        failed?;
        screen::tell("nobody has retried, discarded or replayed an event yet");
        return Ok(());
    }
    let rows = records.into_iter().map(|r| {
        let (id, events, why) = (r.id.to_string(), r.events.to_string(), r.why.unwrap_or_else(|| "-".into()));
        vec![id, r.at, r.verb, events, r.stream, r.who, why, r.selection]
    });
    print(&table(&["RECORD", "AT", "VERB", "EVENTS", "STREAM", "WHO", "WHY", "WHICH"], &rows.collect::<Vec<_>>()))?;
    failed
}
