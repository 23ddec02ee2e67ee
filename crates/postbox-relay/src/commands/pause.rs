//! `postbox pause` and `postbox resume`: stop and restart the deliveries of a stream.

use super::output::{Format, print, print_json};
use crate::failure::Failure;
use crate::identity;
use crate::service::Service;
use postbox_sources::admin::PauseChange;
use serde_json::json;

pub(crate) const PAUSE_HELP: &str = "\
The pause is stored in the database, so it applies to all relays and survives restarts. Relays stop sending at their next
lease renewal, within a few seconds. Writers are not affected, and retention keeps the events that wait.

Examples:
  postbox pause --why 'broker maintenance'
  postbox pause billing";

pub(crate) const RESUME_HELP: &str = "\
The stream continues where it stopped, in order.

Examples:
  postbox resume
  postbox resume billing --why 'maintenance is over'";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The stream's name, as in `postbox status`. Optional if only one stream is configured
    stream: Option<String>,
    /// The reason to record in `postbox events log`
    #[arg(long, value_name = "TEXT")]
    why: Option<String>,
    #[command(flatten)]
    format: Format,
}

pub(crate) async fn run(service: &Service, args: Args, pauses: bool) -> Result<(), Failure> {
    let stream = service.stream_name(args.stream.as_deref())?;
    let record = service.set_paused(&PauseChange::new(stream, pauses, identity::operator(), args.why)).await?;
    if args.format.json {
        return print_json(&json!({ "stream": stream, "paused": pauses, "record": record }));
    }
    print(&match (record, pauses) {
        (Some(_), true) => format!("stream {stream} is paused; its relays stop sending at their next lease renewal\n"),
        (Some(_), false) => format!("stream {stream} is resumed\n"),
        (None, true) => format!("stream {stream} was paused already\n"),
        (None, false) => format!("stream {stream} was not paused\n"),
    })
}
