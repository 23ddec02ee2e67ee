//! `postbox seek`: moves a consumer to a time, or to the start or the end of its topics.
//!
//! The consumer's receiver, which moves a broker's messages into its queue, then continues from there.

use super::confirm::Confirm;
use super::events::selection::moment;
use crate::failure::Failure;
use crate::service::{SeekRequest, Service};
use crate::{console, identity};
use postbox_sinks::internal::receive::Target;

const REREAD_NOTICE: &str = "A message that is read again is dropped if its id is still in the inbox.";

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Changes the position that the consumer's database stores for Kafka, NATS or Redis. A running receiver follows within a few
seconds, and moves the broker's group. Events that are already in the queue stay there.

Examples:
  postbox seek billing --to 2h --dry-run
  postbox seek billing --to start --topic order
  postbox seek billing --to end --why 'skip the load test' --yes")]
pub(crate) struct Args {
    /// The consumer's name
    consumer: String,
    /// start, end, 2h (ago), 2026-12-17 (local time), or 2026-12-17T09:00:00Z
    #[arg(long, value_name = "PLACE", value_parser = target)]
    to: Target,
    /// Only these topics; separate several by commas
    #[arg(long, value_name = "TOPIC", value_delimiter = ',')]
    topic: Vec<String>,
    /// Apply events again that the inbox has forgotten, or whose ids have changed
    #[arg(long)]
    allow_repeats: bool,
    /// Show the new positions, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// The reason to record in `postbox events log`
    #[arg(long, value_name = "TEXT")]
    why: Option<String>,
    #[command(flatten)]
    confirm: Confirm,
}

fn target(text: &str) -> Result<Target, String> {
    match &*text.trim().to_lowercase() {
        "start" | "oldest" | "earliest" | "beginning" => Ok(Target::Start),
        "end" | "now" | "latest" => Ok(Target::End),
        _ => {
            let now = jiff::Timestamp::now().as_microsecond();
            let micros = moment(text).map_err(|error| format!("{error}; `start` and `end` also work"))?.micros(now);
            if micros > now {
                return Err("the time is in the future; check its time zone, or use `end` to skip all messages".into());
            }
            // The target is in milliseconds since 1970, and must not be negative.
            Ok(Target::Time(micros.max(0) / 1_000))
        }
    }
}

pub(crate) async fn run(service: &Service, args: Args) -> Result<(), Failure> {
    let Args { consumer, to, topic, allow_repeats, dry_run, why, confirm } = args;
    let request = SeekRequest {
        consumer: consumer.clone(),
        topics: topic,
        target: to,
        allows_repeats: allow_repeats,
        who: identity::operator(),
        why,
    };

    let plan = Box::pin(service.plan_seek(request)).await?;
    for line in &plan.preview {
        // `label` adds the name of the consumer's source, if the configuration has named sources.
        console::notice(&service.settings.label(&consumer, line));
    }
    if dry_run {
        console::notice("dry run: nothing was changed");
        return Ok(());
    }

    confirm.ask(REREAD_NOTICE)?;
    service.seek(&plan).await?;
    console::notice(&service.settings.label(&consumer, "done: the receiver continues there"));
    Ok(())
}
