//! `postbox pause` and `postbox resume`: stop and restart the deliveries of a stream.

use super::output::{Format, print, print_json};
use crate::failure::Failure;
use crate::service::Service;
use crate::{escape, identity};
use postbox_sources::admin::{Pause, PauseChange};
use serde_json::json;

pub(crate) const PAUSE_HELP: &str = "\
The pause is stored in the database, so it applies to all relays and survives restarts. Relays stop sending at their next
lease renewal, within a few seconds. Writers are not affected, and retention keeps the events that wait.

A paused consumer's workers get no events. The command waits for the running handlers, and fails if one still runs after
45 seconds. The consumer's receiver continues until the queue is full.

Examples:
  postbox pause --why 'broker maintenance'
  postbox pause billing";

pub(crate) const RESUME_HELP: &str = "\
The stream continues where it stopped, in order. For a consumer, this also ends a pause that a handler has asked for.

Examples:
  postbox resume
  postbox resume billing --why 'maintenance is over'";

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Args {
    /// The stream's or consumer's name, as in `postbox status`. Optional if only one is configured
    stream: Option<String>,
    /// The reason to record in `postbox events log`
    #[arg(long, value_name = "TEXT")]
    why: Option<String>,
    #[command(flatten)]
    format: Format,
}

pub(crate) async fn run(service: &Service, args: Args, pauses: bool) -> Result<(), Failure> {
    let stream = service.pausable_name(args.stream.as_deref())?;
    let change = PauseChange::new(stream, pauses, identity::operator(), args.why);
    // The change's id in `postbox events log`, or `None` if the stream was in that state already.
    let record = service.set_paused(&change).await?;

    let is_consumer = service.settings.receive.contains_key(stream);
    if is_consumer && pauses {
        let membership = service.membership(None, &[stream], identity::operator(), None).await?;
        membership.editor.wait_for_handlers(stream).await?;
    }

    if args.format.json {
        let source = service.settings.store_of(stream).and_then(|database| database.name);
        return print_json(&json!({ "source": source, "stream": stream, "paused": pauses, "record": record }));
    }

    let kind = if is_consumer { "consumer" } else { "stream" };
    let effect = if is_consumer {
        "its workers get no further events"
    } else {
        "its relays stop sending at their next lease renewal"
    };

    let earlier = service.earlier_pause(&change, record).await?.map(|Pause { who, why, since, .. }| {
        let why = why.map(|why| format!(" ({why})")).unwrap_or_default();
        escape::line(&format!(", at {since} by {who}{why}"))
    });

    let result = match (record, pauses) {
        (Some(_), true) => format!("{kind} {stream} is paused; {effect}\n"),
        (Some(_), false) => format!("{kind} {stream} is resumed\n"),
        (None, true) => format!("{kind} {stream} was paused already{}\n", earlier.unwrap_or_default()),
        (None, false) => format!("{kind} {stream} was not paused\n"),
    };
    print(&service.settings.label(stream, &result))
}
