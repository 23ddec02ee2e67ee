//! `postbox trace`: shows whether and when an event was published.

use super::output::{Format, print, print_json, table};
use crate::failure::Failure;
use crate::service::{ErrorKind, Service};
use postbox_sources::admin::Trace;
use serde_json::json;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  postbox trace 019a2b3c-4d5e-7f60-8a9b-0c1d2e3f4a5b")]
pub(crate) struct Args {
    /// The event's UUID, from the `event_id` column or header, or its id in an existing table
    #[arg(value_name = "EVENT_ID")]
    event_id: String,
    #[command(flatten)]
    format: Format,
}

pub(crate) async fn run(service: &Service, args: &Args) -> Result<(), Failure> {
    match service.trace(service.event_uuid(&args.event_id).await?).await {
        Ok(traces) if args.format.json => print_json(&json!(traces)),
        Ok(traces) => print(&render(&traces)),
        Err(error) => {
            if args.format.json && error.kind == ErrorKind::EventNotFound {
                print_json(&json!([]))?;
            }
            Err(error.into())
        }
    }
}

/// A table with one row per stream.
pub(super) fn render(traces: &[Trace]) -> String {
    let or_dash = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".into());
    let rows: Vec<Vec<String>> = traces
        .iter()
        .map(|t| {
            let (stream, attempts) = (t.stream.clone(), t.attempts.to_string());
            let (sent, published, relay) = (or_dash(&t.sent_at), or_dash(&t.published_at), or_dash(&t.relay));
            vec![
                stream,
                t.state.clone(),
                t.written_at.clone(),
                sent,
                published,
                relay,
                attempts,
                or_dash(&t.error),
                or_dash(&t.operator),
            ]
        })
        .collect();
    table(&["STREAM", "STATE", "WRITTEN", "SENT", "PUBLISHED", "RELAY", "ATTEMPTS", "ERROR", "OPERATOR"], &rows)
}
