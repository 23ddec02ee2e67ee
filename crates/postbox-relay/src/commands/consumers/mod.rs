//! `postbox consumers`: its arguments. `list` prints the stored consumers, `relocate` moves one, `rebuild`
//! rebuilds one, and `change` runs the other subcommands.

pub(super) mod change;
mod list;
mod rebuild;
mod relocate;

use super::confirm::Confirm;
use super::events::selection::moment;
use super::output::Format;
use crate::failure::Failure;
use crate::service::Service;
use postbox_sources::acts::Moment;
use std::path::PathBuf;

#[derive(Clone, Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "\
The database lists its consumers. A file, --consumer, a worker and a migration all declare into that list, and only
`remove` and `set` take something out. Each change shows a preview, and is recorded in `postbox events log`.

Examples:
  postbox consumers
  postbox consumers add search --since 7d
  postbox consumers rebuild stats
  postbox consumers rename billing invoicing
  postbox consumers remove mail --type order.refunded
  postbox consumers remove mail --dry-run"
)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    format: Format,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum Command {
    /// Show each consumer, its types and topics, and who declares it
    List(Format),
    /// Declare a consumer or add to its types and topics, and optionally give it past events first
    #[command(after_help = "\
Run this before the consumer's first worker starts. With --since, it gets the events from that time on, in order, from
the archive and the outbox. No other consumer gets them again. The command refuses if some of them are gone.

Examples:
  postbox consumers add mail --type order.paid --type order.refunded
  postbox consumers add search --since 7d --yes
  postbox consumers add search --since all")]
    Add(Add),
    /// Give an existing consumer the past events that it lacks
    #[command(after_help = "\
Pauses the consumer meanwhile, and puts the past events ahead of those in its queue. The consumer may already have
applied a newer event of the same aggregate. The command then refuses, unless you add --allow-late.

Examples:
  postbox consumers backfill mail --ignored
  postbox consumers backfill search --since 2d --dry-run")]
    Backfill(Backfill),
    /// Apply a consumer's past events again, to rebuild a read model
    #[command(after_help = "\
Pauses the consumer, asks you to empty its tables, queues its history again and resumes it. For an event that it has applied
before, its handler publishes nothing, and a handler without a transaction is not called. The command refuses if some of the
events are gone. If it is interrupted, repeat it.

With --yes, nothing is asked, and the consumer must be paused already. A script runs `postbox pause NAME`, empties the
tables, runs this command, and then `postbox resume NAME`.

Examples:
  postbox consumers rebuild stats
  postbox consumers rebuild stats --since 2d --dry-run")]
    Rebuild(Rebuild),
    /// Rename a consumer or split it, which keeps its queue, inbox and position
    #[command(after_help = "\
Run this before you deploy the new name. Workers with the old name get no more events. If the new name has already run,
the two are merged, and no event that either has applied runs again. It refuses to put queued events after newer
effects, unless you add --allow-late.

Several new names split the consumer, and the old name may be among them. Deploy them first: they wait, and declare their
types. Each then gets the old inbox, and the queued events of its own types. To undo a split, rename any part to the old name.

Examples:
  postbox consumers rename billing invoicing
  postbox consumers rename app billing mail")]
    Rename(Rename),
    /// Move a consumer to its own database, behind a broker
    #[command(after_help = "\
Run this with the present service's configuration, once a stream sends the events to the broker, and before the new service
starts. The file of --to needs source.url and the table [receive.NAME]. The consumer keeps its queue, its inbox and its policy,
and each event has one effect. If the command is interrupted, repeat it.

Examples:
  postbox setup --config billing.toml
  postbox consumers move billing --to billing.toml")]
    Move(Relocate),
    /// Remove some of a consumer's types or topics, or the whole consumer with its queue
    #[command(after_help = "\
Run this after the deploy, because a process that starts declares its consumer and its types again.

Examples:
  postbox consumers remove mail --type order.refunded
  postbox consumers remove mail --why 'replaced by the notification service'")]
    Remove(Remove),
    /// Replace a consumer's types, its topics or both
    #[command(after_help = "\
Use this to limit a consumer that gets all types or topics. Its stored events of other types are not applied.

Examples:
  postbox consumers set mail --type order.paid --type order.shipped")]
    Set(Set),
    /// Let the stream deliver to the database's consumers again, after a broker
    #[command(after_help = "\
Stop the relays that deliver to the broker first. Each consumer gets the events that it has not received from the outbox,
and a relay without a sink can then run the stream again.

Examples:
  postbox consumers take-back --dry-run")]
    TakeBack(TakeBack),
}

#[derive(Clone, Debug, clap::Args)]
struct Add {
    /// The consumer's name
    name: String,
    #[command(flatten)]
    selected: Selected,
    #[command(flatten)]
    past: Past,
    #[command(flatten)]
    change: Change,
}

#[derive(Clone, Debug, clap::Args)]
struct Backfill {
    /// The consumer's name
    name: String,
    /// Only the events that it has ignored before it wanted their type
    #[arg(long, required_unless_present = "since")]
    ignored: bool,
    #[command(flatten)]
    past: Past,
    #[command(flatten)]
    change: Change,
}

#[derive(Clone, Debug, clap::Args)]
struct Rebuild {
    /// The consumer's name
    name: String,
    /// Apply the events written at or after: 2h (ago), 2026-12-17 (local time), 2026-12-17T09:00:00Z, or all
    #[arg(long, value_name = "TIME", value_parser = moment, default_value = "all")]
    since: Moment,
    /// Go on even if its workers would repeat more than their own writes
    #[arg(long)]
    allow_repeats: bool,
    #[command(flatten)]
    change: Change,
}

#[derive(Clone, Debug, clap::Args)]
struct Rename {
    /// The consumer's present name
    old: String,
    /// Its new name, or several for a split
    #[arg(required = true)]
    new: Vec<String>,
    /// Apply queued events even after newer events of their aggregates
    #[arg(long)]
    allow_late: bool,
    #[command(flatten)]
    change: Change,
}

#[derive(Clone, Debug, clap::Args)]
struct Relocate {
    /// The consumer's name
    name: String,
    /// The configuration of the service that runs the consumer from now on
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    #[command(flatten)]
    change: Change,
}

#[derive(Clone, Debug, clap::Args)]
struct Remove {
    /// The consumer's name
    name: String,
    #[command(flatten)]
    selected: Selected,
    #[command(flatten)]
    change: Change,
}

#[derive(Clone, Debug, clap::Args)]
struct Set {
    /// The consumer's name
    #[arg(requires = "Selected")]
    name: String,
    #[command(flatten)]
    selected: Selected,
    #[command(flatten)]
    change: Change,
}

#[derive(Clone, Debug, clap::Args)]
struct TakeBack {
    /// Deliver the missing events even after newer events of their aggregates
    #[arg(long)]
    allow_late: bool,
    #[command(flatten)]
    change: Change,
}

#[derive(Clone, Debug, clap::Args)]
struct Selected {
    /// An event type; repeat it for several
    #[arg(long = "type", value_name = "TYPE", value_parser = one_type)]
    types: Vec<String>,
    /// A topic; separate several by commas
    #[arg(long = "topic", value_name = "TOPIC", value_delimiter = ',')]
    topics: Vec<String>,
}

#[derive(Clone, Debug, clap::Args)]
struct Past {
    /// Deliver the events written at or after: 2h (ago), 2026-12-17 (local time), 2026-12-17T09:00:00Z, or all
    #[arg(long, value_name = "TIME", value_parser = moment)]
    since: Option<Moment>,
    /// The stream that has published them, if the consumer gets several
    #[arg(long)]
    stream: Option<String>,
    /// Deliver them even after newer events of their aggregates
    #[arg(long)]
    allow_late: bool,
}

#[derive(Clone, Debug, clap::Args)]
struct Change {
    /// The source whose database has the consumer
    #[arg(long, value_name = "NAME")]
    source: Option<String>,
    /// Show the preview, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// The reason to record in `postbox events log`
    #[arg(long, value_name = "TEXT")]
    why: Option<String>,
    #[command(flatten)]
    confirm: Confirm,
}

/// Refuses `--type a,b`. An event type may contain a comma, so the text is not split as `--topic` is. Taken as one type,
/// such a list would make the consumer ignore every event.
fn one_type(text: &str) -> Result<String, String> {
    if text.contains(',') {
        return Err("repeat --type for each type; declare a type with a comma in SQL".into());
    }
    Ok(text.into())
}

pub(crate) async fn run(service: &Service, args: Args) -> Result<(), Failure> {
    match args.command.unwrap_or(Command::List(args.format)) {
        Command::List(format) => list::run(service, format.json).await,
        Command::Add(args) => Box::pin(change::add(service, args)).await,
        Command::Backfill(args) => Box::pin(change::backfill(service, args)).await,
        Command::Rebuild(args) => Box::pin(rebuild::run(service, args)).await,
        Command::Rename(args) => Box::pin(change::rename(service, args)).await,
        Command::Move(args) => Box::pin(relocate::run(service, args)).await,
        Command::Remove(args) => Box::pin(change::remove(service, args)).await,
        Command::Set(args) => Box::pin(change::set(service, args)).await,
        Command::TakeBack(args) => Box::pin(change::take_back(service, args)).await,
    }
}
