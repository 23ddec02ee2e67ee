//! `postbox migrate`: creates or upgrades the tables and functions, or prints their SQL.
//!
//! A `Database` here is either an outbox or the consumers' queue (`is_queue`), so one that has both is visited twice.
//! Side tables hold the relay's state for a source that postbox does not own.

pub(super) mod script;

use super::confirm::Confirm;
use super::output::for_each_database;
use crate::config::{Database, Settings, show_duration};
use crate::console;
use crate::failure::Failure;
use crate::service::Service;
use postbox_sources::admin::{Migrated, Roles};
use postbox_sources::internal::{Dialect, MigrateRequest};
use std::fs::File;
use std::io::Read;
use std::path::Path;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
A new application needs only `postbox setup`, which also turns commit order on.

Migrates every configured database. It is safe to repeat, and to run from several processes at once. With [tenants], it
migrates each tenant, and continues if one fails.

The relay needs only the `outbox` part. The other parts also work without an outbox: `inbox` deduplicates events in a
consumer, `requests` makes requests idempotent, and `audit` is an append-only audit trail. `queue` is the queue of
`postbox receive`, and includes the inbox. Without a PART, each stream's database gets `outbox`, and each consumer's `queue`.

`source.schema` (POSTBOX__SOURCE__SCHEMA, default `postbox`) is the schema on PostgreSQL, the database on MySQL and the
table prefix on SQLite. With `shop`, the outbox is shop.outbox or shop_outbox.

For an existing table or event store, `outbox` creates only the relay's side tables. Your table is not changed.

Examples:
  postbox migrate
  DATABASE_URL=postgres://me@db/billing postbox migrate inbox
  postbox migrate --print --dialect postgres --no-transaction > postbox.sql    # for your own migration tool
  postbox migrate --print --roles shop,shop_relay | psql                       # least privilege")]
pub(crate) struct Args {
    /// The schema parts to install
    #[arg(value_name = "PART", value_parser = ["outbox", "inbox", "queue", "requests", "audit"])]
    parts: Vec<String>,
    /// Print the SQL instead of running it
    #[arg(long)]
    print: bool,
    /// Print the SQL for this database instead of the configured one
    #[arg(long, requires = "print", ignore_case = true)]
    dialect: Option<script::DialectArg>,
    /// Omit BEGIN and COMMIT, for a migration tool that runs the SQL in its own transaction
    #[arg(long, requires = "print")]
    no_transaction: bool,
    /// Print the grants for these roles instead. In a queue, they are the worker and the receiver. An existing table needs
    /// only the relay
    #[arg(long, requires = "print", value_name = "WRITER,RELAY", value_parser = roles)]
    roles: Option<Roles>,
    /// Print only the migrations after this installed version of the part
    #[arg(long, requires = "print", conflicts_with = "roles", value_name = "VERSION")]
    #[arg(value_parser = clap::value_parser!(i32).range(0..))]
    from: Option<i32>,
    /// SQLite: migrate even if the file was last written by a version that is too old for postbox's tables
    #[arg(short, long)]
    yes: bool,
    /// Let relays remove expired events without archiving them. First remove `source.archive` from all relays
    #[arg(long, conflicts_with_all = ["print", "parts"])]
    stop_archiving: bool,
    /// Migrate only `[sources.NAME]`
    #[arg(long, value_name = "NAME")]
    source: Option<String>,
}

pub(crate) async fn run(service: &Service, args: &Args) -> Result<(), Failure> {
    if args.print {
        return script::run(service, args);
    }

    super::config::note_missing_url(&service.settings);
    console::print_schema_warnings();

    let mut databases = args.targets(&service.settings);
    let selected = Settings::select(databases.clone(), args.source.as_deref());
    if let Ok(database) = &selected {
        // In a build without the database's driver, `for_each_database` fails before it runs its closure. The request
        // is validated here first, because its error says what still works.
        args.request(&service.settings, *database)?;
    }
    // Otherwise all databases are migrated, and it does not matter that `select` could not choose a single one.
    if args.source.is_some() || databases.is_empty() {
        let name = selected?.name;
        databases.retain(|database| database.name == name);
    }

    let archiving = databases.iter().find(|database| database.section.archive.is_some());
    if args.stop_archiving
        && let Some(database) = archiving
    {
        return Err(Failure::usage(format!("--stop-archiving: {}.archive is still set", database.key()))
            .remedy("remove the key from all relays first, or select another source with --source"));
    }

    for_each_database(service, databases, async |database| {
        let parts = args.request(&service.settings, database)?.parts;

        // The warning says how a first migration could affect the application that owns the database.
        if let Some(warning) = service.install_warning(database).await? {
            console::notice(&format!("warning: {warning}"));
            confirm_old_sqlite(database, Confirm { yes: args.yes })?;
        }

        for part in &parts {
            report(database, part, service.migrate(database, part).await?, ["outbox", "queue"].contains(part));
        }
        if let Some(notice) = Service::commit_order_notice(database).filter(|_| parts.contains(&"outbox")) {
            console::notice(&notice);
        }

        if args.stop_archiving && !database.is_queue {
            service.stop_archiving(database).await?;
            console::notice(&database.label("relays now remove expired events without archiving them"));
        }

        // A MySQL dump may have left the stored routines out.
        for change in service.restore_routines(database).await? {
            console::notice(&database.label(&change));
        }
        if parts.contains(&"queue") {
            // Declaring the configured consumers now lets their workers start before any relay has run.
            service.register_consumers(database).await?;

            if let Some(warning) = Service::waiting_workers_warning(database).await {
                console::warning(&warning);
            }
        }
        Ok(())
    })
    .await
}

impl Args {
    pub(crate) fn is_printed(&self) -> bool {
        self.print
    }

    /// The request for one database. Fails if its dialect does not support the options.
    fn request<'a>(&'a self, settings: &Settings, database: Database<'a>) -> Result<MigrateRequest<'a>, Failure> {
        let request = MigrateRequest {
            schema: &database.section.schema,
            parts: self.parts_for(settings, database),
            is_printed: self.print,
            omits_transaction: self.no_transaction,
            roles: self.roles.as_ref(),
            installed: self.from,
        };

        match Dialect::of(&database.location()).check(&request) {
            Ok(()) => Ok(request),
            Err(unsupported) => Err(Failure::usage(unsupported.problem).remedy(unsupported.hint)),
        }
    }

    /// The outboxes and queues that get at least one part.
    fn targets<'a>(&self, settings: &'a Settings) -> Vec<Database<'a>> {
        settings.stores().into_iter().filter(|database| !self.parts_for(settings, *database).is_empty()).collect()
    }

    /// The queue goes where the consumers are, and the other parts where the streams are. If the configuration has only one
    /// of the two, all parts go there.
    fn parts_for(&self, settings: &Settings, database: Database<'_>) -> Vec<&str> {
        let default = self.parts.is_empty().then_some(if database.is_queue { "queue" } else { "outbox" });
        let is_here = |part: &&str| match *part {
            "queue" => database.is_queue || settings.receive.is_empty(),
            _ => !database.is_queue || settings.databases().is_empty(),
        };
        let mut parts = Vec::from_iter(self.parts.iter().map(String::as_str).chain(default).filter(is_here));

        // The queue needs the inbox first. Grants and a partial script concern only the named part, though.
        let adds_inbox = self.roles.is_none() && self.from.is_none();
        if adds_inbox
            && let Some(queue) = parts.iter().position(|part| *part == "queue")
            && !parts[..queue].contains(&"inbox")
        {
            parts.retain(|part| *part != "inbox");
            parts.insert(queue, "inbox");
        }
        parts
    }
}

/// Asks for confirmation if the application's SQLite is known to be too old for postbox's tables.
pub(super) fn confirm_old_sqlite(database: Database<'_>, confirm: Confirm) -> Result<(), Failure> {
    /// Version 3.38.0, as the file's header encodes it.
    const SQLITE_MIN: u32 = 3_038_000;

    match database.location().sqlite_path().and_then(|path| last_writer_version(&path)) {
        Some(version) if version < SQLITE_MIN => {
            let minor = version / 1_000 % 1_000;
            confirm.ask(&format!("The file was last written by SQLite 3.{minor}. Upgrade that program first."))
        }
        _ => Ok(()),
    }
}

/// Bytes 96 to 99 of a SQLite file hold the version of the library that last changed it. Closing the file releases the
/// locks of every connection in this process, so only this command may read it, and the service layer may not.
fn last_writer_version(path: &Path) -> Option<u32> {
    let mut header = [0; 100];
    File::open(path).ok()?.read_exact(&mut header).ok()?;
    header.last_chunk().copied().map(u32::from_be_bytes)
}

/// `from` and `to` are the part's versions before and after the migration. `from` is 0 if the part was not installed.
pub(super) fn report(database: Database<'_>, part: &str, migrated: Migrated, suggests_check: bool) {
    let Migrated { from, to, retention_changed } = migrated;
    let notice = |message: String| console::notice(&database.label(&message));
    let next = if suggests_check { "; next: postbox check" } else { "" };

    if database.section.mongodb.is_some() && !retention_changed {
        return match from {
            0 => notice(format!("created the collections of the {part}{next}")),
            _ => notice(format!("the collections of the {part} exist already; nothing to do")),
        };
    }

    let part = if part == "outbox" && !database.is_own_outbox() { "side" } else { part };
    match from {
        0 => notice(format!("created the {part} tables at version {to}{next}")),
        _ if from < to => notice(format!("upgraded the {part} tables from version {from} to {to}")),
        _ if !retention_changed => notice(format!("the {part} tables are at version {to} already; nothing to do")),
        _ => {}
    }

    if retention_changed {
        let retention = show_duration(database.section.retention);
        notice(format!("published events are now kept for {retention}; restart any relay that has another retention"));
    }
}

fn roles(text: &str) -> Result<Roles, String> {
    let (writer, relay) = text.split_once(',').map_or((text, None), |(writer, relay)| (writer, Some(relay)));
    if writer.is_empty() || relay.is_some_and(|relay| relay.is_empty() || relay.contains(',')) {
        return Err("expected two role names, as in shop,shop_relay, or one for parts other than the outbox".into());
    }
    Ok(Roles { writer: writer.into(), relay: relay.map(Into::into) })
}
