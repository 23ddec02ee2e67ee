//! `postbox reset-copy`: turns a copy of a database into a clean staging database.
//!
//! A copy inherits the original's unsent and queued events, which would otherwise be delivered and applied a second time.

use super::confirm::Confirm;
use crate::failure::Failure;
use crate::service::{ResetRequest, Service};
use crate::{console, escape, identity};
use postbox_sources::internal::copies::Inherited;

const WARNING: &str = "This includes the events that were written after the copy was made. None of them will be delivered \
     from this database, and this cannot be undone. If the database replaces the original, as after a restore, run \
     `postbox rebase` instead.";

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Deletes all events and timers in postbox's own outbox, the streams' progress and sinks, the queued events, and the
consumers' positions in brokers. Consumers, schedules, the inbox and your own tables stay. Connect as the tables' owner.

It refuses a database that has another name, one that is in use, and one that it cannot recognize as a copy. If the
database replaces the original, run `postbox rebase` instead.

Examples:
  postbox reset-copy shop_staging --dry-run
  postbox reset-copy shop_staging --why 'weekly refresh' --yes")]
pub(crate) struct Args {
    /// The copy's name, as a safeguard: the database on PostgreSQL, source.schema on MySQL, or the SQLite file's name
    database: String,
    /// Accept a copy that postbox cannot recognize: a snapshot, one without an outbox, or any on MySQL and SQLite
    #[arg(long)]
    unverified: bool,
    /// Show what would be deleted, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// The reason to record in `postbox events log`
    #[arg(long, value_name = "TEXT")]
    why: Option<String>,
    #[command(flatten)]
    confirm: Confirm,
}

pub(crate) async fn run(service: &Service, args: Args) -> Result<(), Failure> {
    let Args { database, unverified, dry_run, why, confirm } = args;
    let request = ResetRequest { database, allows_unverified: unverified, who: identity::operator(), why };
    // Planning changes nothing. It makes the refusals that the help lists, and counts what the copy has inherited.
    let plan = service.plan_reset(request).await?;

    let source = plan.database.section;
    console::notice(&format!("This deletes from schema {} in {}:", source.schema, source.url()));
    for line in preview(&plan.inherited) {
        console::notice(&line);
    }
    if !plan.inherited.is_proven_copy {
        console::warning("postbox could not verify that this database is a copy");
    }
    if dry_run {
        console::notice("dry run: nothing was changed");
        return Ok(());
    }

    confirm.ask(WARNING)?;
    service.reset_copy(plan).await?;
    console::notice("done: you can start the relays and workers, with brokers and sinks that are not the original's");
    Ok(())
}

fn preview(inherited: &Inherited) -> Vec<String> {
    let Inherited { events, timers, streams, queued, positions, consumers, .. } = inherited;
    // The names come from the database, so their control characters are escaped for the terminal.
    let names = |all: &[String]| if all.is_empty() { "none".into() } else { escape::line(&all.join(", ")) };

    vec![
        format!("  events in the outbox: {events} (timers: {timers})"),
        format!("  streams, with their progress and sinks: {}", names(streams)),
        format!("  queued events: {queued} (consumers: {})", names(consumers)),
        format!("  positions in brokers: {positions}"),
    ]
}
