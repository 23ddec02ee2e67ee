//! `postbox setup`: installs or upgrades all that an application needs, or prints the SQL for that.

mod releases;
mod script;

use super::confirm::Confirm;
use super::migrate::script::DialectArg;
use super::migrate::{confirm_old_sqlite, report};
use crate::config::Database;
use crate::console;
use crate::failure::Failure;
use crate::service::{Service, SetupStep};
use releases::Release;
use std::time::Duration;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Installs or upgrades the outbox and the consumers' queue. On PostgreSQL, it turns commit order on, unless
source.commit_order is false. Events then wait in the outbox until the first consumer starts.

It is safe to repeat, and to run from several processes at once. With [tenants], it sets up each tenant.
`postbox migrate` installs single parts, such as `requests`, and prints grants.

Examples:
  DATABASE_URL=postgres://me@db/shop postbox setup
  postbox setup --print --dialect postgres --no-transaction > postbox.sql    # for your own migration tool
  postbox setup --print --dialect postgres --from 0.5.0                      # only what has changed since")]
pub(crate) struct Args {
    /// Print the SQL instead of running it
    #[arg(long)]
    print: bool,
    /// Print the SQL for this database instead of the configured one
    #[arg(long, requires = "print", ignore_case = true)]
    dialect: Option<DialectArg>,
    /// Omit BEGIN and COMMIT, for a migration tool that runs the SQL in its own transaction
    #[arg(long, requires = "print")]
    no_transaction: bool,
    /// Print only what this release of postbox has not installed
    #[arg(long, requires = "print", value_name = "RELEASE", value_parser = Release::parse)]
    from: Option<&'static Release>,
    /// Set up only `[sources.NAME]`
    #[arg(long, value_name = "NAME")]
    source: Option<String>,
    /// SQLite: go on even if the file was last written by a version that is too old for postbox's tables
    #[arg(short, long)]
    yes: bool,
}

impl Args {
    pub(crate) fn is_printed(&self) -> bool {
        self.print
    }
}

pub(crate) async fn run(service: &Service, args: &Args) -> Result<(), Failure> {
    if args.print {
        return script::run(service, args);
    }

    let narrowed =
        args.source.as_ref().map(|name| service.settings.only_sources(std::slice::from_ref(name))).transpose()?;
    let narrowed = narrowed.as_ref().map(Service::new);
    let service = narrowed.as_ref().unwrap_or(service);

    let steps = SetupStep::all(&service.settings);
    for step in &steps {
        require_url(step.database)?;
        // An invalid URL must fail before any database is changed.
        service.admin(step.database)?;
    }

    console::print_schema_warnings();
    for step in steps {
        let outcome = install(service, step, Confirm { yes: args.yes }).await;
        outcome.map_err(|failure| Failure { what: step.database.label(&failure.what), ..failure })?;
    }
    Ok(())
}

/// The default database is a SQLite file, which cannot have consumers.
fn require_url(database: Database<'_>) -> Result<(), Failure> {
    if database.is_default() {
        return Err(Failure::usage("no database is configured").remedy(
            "set DATABASE_URL, as in postgres://USER:PASSWORD@HOST/DATABASE, or add --print --dialect postgres",
        ));
    }
    Ok(())
}

async fn install(service: &Service, step: SetupStep<'_>, confirm: Confirm) -> Result<(), Failure> {
    let SetupStep { database, part } = step;

    // The warning says how a first migration could affect the application that owns the database.
    if part == "outbox"
        && let Some(warning) = service.install_warning(database).await?
    {
        console::warning(&warning);
        confirm_old_sqlite(database, confirm)?;
    }

    report(database, part, service.set_up(step, Duration::ZERO).await?, false);

    if let Some(note) = order_note(step) {
        console::notice(&database.label(note));
    }
    Ok(())
}

/// What the application's writers must do to keep an aggregate's events in order.
fn order_note(step: SetupStep<'_>) -> Option<&'static str> {
    let database = step.database;
    let is_mysql_outbox = step.part == "outbox" && database.is_own_outbox() && database.location().is_mysql();

    match step.commit_order() {
        Some(true) => Some("commit order is on"),
        Some(false) => Some("commit order is off, so a transaction must update its row before it publishes"),
        None if is_mysql_outbox => {
            Some("MySQL and MariaDB have no commit order, so a transaction must update its row before it publishes")
        }
        None => None,
    }
}
