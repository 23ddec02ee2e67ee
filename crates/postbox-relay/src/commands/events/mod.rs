//! `postbox events`: the subcommands and their help. `query` reads events, `change` retries, discards or replays them,
//! `erase` deletes an aggregate, and `index` manages the search indexes.

mod change;
mod correction;
mod erase;
mod index;
mod query;
mod replay;
pub(super) mod selection;

use super::scope::Scoped;
use crate::failure::Failure;
use crate::service::Service;
use change::{ChangeArgs, ReplayOptions};
use postbox_sources::acts::Verb;
use std::path::PathBuf;

#[derive(Clone, Debug, clap::Subcommand)]
#[command(after_help = "\
These commands work whether or not a relay is running. `retry`, `discard`, `replay` and `erase` count the matching events
and ask for confirmation first.

Examples:
  postbox events list --state dead
  postbox events retry --type 'invoice.*' --why 'created the topic'
  postbox events replay --aggregate order/42 --dry-run")]
pub(crate) enum Command {
    /// List events with their state, newest first
    #[command(after_help = "\
Examples:
  postbox events list --state dead
  postbox events list --state delayed     # timers, and when they are due
  postbox events list --aggregate order/42
  postbox events list --header correlation_id=abc-123
  postbox events list --type 'order.*' --since 2h --json")]
    List(query::ListArgs),
    /// Show an event's headers, payload, delivery state and failed attempts
    #[command(after_help = "\
Examples:
  postbox events show 019a2b3c-4d5e-7f60-8a9b-0c1d2e3f4a5b
  postbox events show 019a2b3c-4d5e-7f60-8a9b-0c1d2e3f4a5b --json | jq -r .payload")]
    Show(query::ShowArgs),
    /// Retry dead or failing events now
    #[command(after_help = "\
Fix the cause first. Retrying a dead event retries all dead events of its aggregate, in order and before the events that
wait behind them. Their attempts restart at zero. The default states are dead and retry. --state discarded restores
discarded events, which are kept as long as published ones.

For a consumer, only the selected events are retried. --state early gives up the missing numbers before them.

Examples:
  postbox events retry                    # all dead and failing events
  postbox events retry 019a2b3c-4d5e-7f60-8a9b-0c1d2e3f4a5b
  postbox events retry --type 'invoice.*' --yes --why 'created the topic'
  postbox events retry --consumer billing --aggregate order/42 --state early
  postbox events retry 019a2b3c-4d5e-7f60-8a9b-0c1d2e3f4a5b --consumer billing --payload corrected.json")]
    Retry {
        #[command(flatten)]
        scoped: Scoped<ChangeArgs>,
        /// With one event id and --consumer: apply that event with the payload in this file
        #[arg(long, value_name = "FILE")]
        payload: Option<PathBuf>,
    },
    /// Discard events without sending them, and release the events that wait behind them
    #[command(after_help = "\
The default states are dead and retry. An event that you name by its id may also be delayed, which cancels a timer.
Published and pending events cannot be discarded.

Examples:
  postbox events discard 019a2b3c-4d5e-7f60-8a9b-0c1d2e3f4a5b --why 'a test order'
  postbox events discard --consumer billing --type order.refunded
  postbox events discard --aggregate order/42 --state delayed --stream main
  postbox events discard --state replay   # cancel a replay")]
    Discard(Scoped<ChangeArgs>),
    /// Send published events again, with the same ids and a replay header
    #[command(after_help = "\
Replayed events keep their order within an aggregate. New events do not wait for them. Each run sends each matching event
once more. --state skipped selects the events from before a stream's `begin`, which backfills a new consumer.
If the outbox has several streams, name one with --stream or --to.

With --consumer, only that consumer gets the events that its inbox does not have. A consumer's queue applies no replayed
event that is older than its inbox remembers, unless you name the consumer and add --allow-repeats.

Examples:
  postbox events replay --type 'order.*' --since 2026-12-17T09:00:00Z --until 2026-12-17T10:00:00Z --dry-run
  postbox events replay --aggregate order/42 --yes
  postbox events replay --since 90d --consumer search
  postbox events replay --since 3d --rate 200/s --to audit     # the events that audit skipped when it began
  postbox events replay --since 3d --stream main --to audit    # the events that main published
  postbox events replay --archive --aggregate order/42 --since 2026-03-01T00:00:00Z --yes
  postbox events replay --archive --until 2026-12-01T09:00:00Z --to audit")]
    Replay {
        #[command(flatten)]
        scoped: Scoped<ChangeArgs>,
        #[command(flatten)]
        options: ReplayOptions,
    },
    /// Delete one aggregate's events wherever postbox keeps them
    #[command(after_help = "\
Deletes the events from every configured outbox, archive and receive queue, with their held copies and errors. An erased
event cannot be replayed. Brokers, backups, the audit trail and tables that postbox does not own are not changed.
If the sources belong to different tenants, choose one with --source.

On PostgreSQL, connect as the role that runs `postbox migrate`. The command is safe to repeat.

Examples:
  postbox events erase --aggregate customer/42 --dry-run
  postbox events erase --aggregate customer/42 --why 'erasure request 1187'
  postbox events erase --aggregate customer/42 --discard --yes")]
    Erase(Scoped<erase::Args>),
    /// List past retries, discards, replays, erasures and pauses, with their operator and reason
    #[command(after_help = "\
Examples:
  postbox events log
  postbox events log --json | jq '.[0]'")]
    Log(query::LogArgs),
    /// List, create or drop the optional indexes that speed up searches (PostgreSQL and SQLite)
    #[command(after_help = "\
Without an index, a search by aggregate or header reads every retained event. An index makes it fast, and every write a
little slower. Changing an index needs the privileges of the outbox's owner. On SQLite, writers wait while it is built.

Examples:
  postbox events index
  postbox events index create --aggregate --header correlation_id
  postbox events index drop --header correlation_id")]
    Index(index::Args),
}

pub(crate) async fn run(service: Service, command: Command) -> Result<(), Failure> {
    // `Scoped` adds the option `--source`, and `narrow` limits the service to those sources. Retry, discard and replay share
    // `change::run`, so the first two pass empty replay options.
    match command {
        Command::List(args) => query::list(&service, &args).await,
        Command::Show(args) => query::show(&service, &args).await,
        Command::Log(args) => query::log(&service, &args).await,
        Command::Index(args) => index::run(&service, &args).await,
        Command::Erase(scoped) => erase::run(&scoped.narrow(service)?, scoped.args).await,
        Command::Retry { scoped, payload } => {
            change::run(&scoped.narrow(service)?, Verb::Retry, scoped.args, ReplayOptions::default(), payload).await
        }
        Command::Discard(scoped) => {
            change::run(&scoped.narrow(service)?, Verb::Discard, scoped.args, ReplayOptions::default(), None).await
        }
        Command::Replay { scoped, options } => {
            change::run(&scoped.narrow(service)?, Verb::Replay, scoped.args, options, None).await
        }
    }
}
