//! `postbox schema register`: the only way in which postbox writes to a schema registry.

use super::output::{Format, print, print_json};
use crate::escape;
use crate::failure::Failure;
use crate::service::{RegisterRequest, Service};
use serde_json::json;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Registers each `file` in the `schemas` of [stream.NAME.registry], in the order of the list. It is safe to repeat. A relay
never registers a schema: it holds the events until their schema is registered.

If a subject contains the topic, the routes and the recent events supply it. --topic replaces both.

Examples:
  postbox schema register --dry-run
  postbox schema register
  postbox schema register --type order.placed --topic orders")]
pub(crate) struct Args {
    /// Only this stream's schemas
    #[arg(long, value_name = "NAME")]
    stream: Option<String>,
    /// Only the schemas of this event type
    #[arg(long = "type", value_name = "TYPE")]
    event_type: Option<String>,
    /// The topic for the subjects' names
    #[arg(long)]
    topic: Option<String>,
    /// Show the subjects and register nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    format: Format,
}

pub(crate) async fn run(service: &Service, args: Args) -> Result<(), Failure> {
    let Args { stream, event_type, topic, dry_run, format } = args;
    let results = service.register_schemas(&RegisterRequest { stream, event_type, topic, is_dry_run: dry_run }).await?;

    if format.json {
        let rows =
            results.iter().map(|(stream, line)| json!({ "stream": stream, "ok": line.is_ok(), "what": line.message }));
        print_json(&rows.collect::<serde_json::Value>())?;
    } else {
        let lines = results.iter().map(|(stream, line)| format!("stream {stream}: {}\n", escape::line(&line.message)));
        print(&String::from_iter(lines))?;
    }

    match results.iter().filter(|(_, line)| !line.is_ok()).count() {
        0 => Ok(()),
        failed => Err(Failure::failed(format!("{failed} of {} schemas could not be registered", results.len()))),
    }
}
