//! `postbox migrate`: the tables and functions, made or brought up to date, or printed.

use super::{agreed, ask, print};
use crate::cli::{MigrateArgs, YesArgs};
use crate::config::{Config, SourceSection, show_duration};
use crate::database::{self, Database};
use crate::failure::Failure;
use crate::screen;
use postbox::schema::MYSQL;
use postbox_sources::AnyAdmin;
use postbox_sources::admin::{Migrated, Roles};
use std::fs::File;
use std::io::Read;
use std::path::Path;

pub(crate) async fn run(config: &Config, args: &MigrateArgs) -> Result<(), Failure> {
    let name = args.source.as_deref();
    let chosen = database::chosen(config, name);
    if let Ok(database) = &chosen
        && let Some(scripts) = mysql(database.section, args)
    {
        return print(&scripts?);
    }
    if args.from.is_some() {
        return Err(Failure::usage("--from is for MySQL and MariaDB").remedy("leave it out"));
    }
    if args.print {
        let admin = chosen?.admin()?;
        let script = |part: &String| match &args.roles {
            Some(roles) => admin.roles_script(part, roles).map_err(|error| Failure::usage(error.message)),
            None => Ok(admin.migrate_script(part)?),
        };
        return print(&args.parts.iter().map(script).collect::<Result<String, Failure>>()?);
    }
    let databases = if name.is_some() { vec![database::chosen(config, name)?] } else { database::all(config) };
    let (_, failed) = ask(databases, async |database, admin| {
        protect_application(database, args)?;
        for part in &args.parts {
            migrate(&database, &admin, part).await?;
        }
        Ok(())
    })
    .await;
    failed
}

/// Warns before the first change to an application's SQLite file, and asks if its SQLite is known to be too old.
fn protect_application(database: Database<'_>, args: &MigrateArgs) -> Result<(), Failure> {
    const SQLITE_MIN: u32 = 3_038_000;
    let Some(warning) = database.install_warning() else { return Ok(()) };
    screen::tell(&format!("warning: {warning}"));
    match database.location().sqlite_path().and_then(|path| last_writer_version(&path)) {
        Some(version) if version < SQLITE_MIN => {
            let minor = version / 1_000 % 1_000;
            agreed(
                &format!("The file was last written by SQLite 3.{minor}. Upgrade that program first."),
                YesArgs { yes: args.yes },
            )
        }
        _ => Ok(()),
    }
}

/// Bytes 96 to 99 of a SQLite file hold the version of the library that last changed it. No connection may be open in
/// this process, because closing the file would release that connection's locks.
fn last_writer_version(path: &Path) -> Option<u32> {
    let mut header = [0; 100];
    File::open(path).ok()?.read_exact(&mut header).ok()?;
    header.last_chunk().copied().map(u32::from_be_bytes)
}

/// Where the database is MySQL or MariaDB: what its own client is to run.
fn mysql(source: &SourceSection, args: &MigrateArgs) -> Option<Result<String, Failure>> {
    let url = source.url();
    let url = url.expose_secret().trim_start();
    if !["mysql://", "mariadb://"].iter().any(|scheme| url.starts_with(scheme)) {
        return None;
    }
    let part = |name: &String| {
        let part = MYSQL.iter().find(|part| part.name == name);
        let part = part.ok_or_else(|| Failure::usage(format!("there is no {name} for MySQL and MariaDB")))?;
        Ok(postbox_sources::mysql::script(&source.schema, part, args.from.unwrap_or(0)))
    };
    let scripts = args.parts.iter().map(part).collect::<Result<String, Failure>>();
    Some(scripts.map_err(|failure| failure.remedy("there are: inbox, requests")).and_then(|scripts| {
        if args.roles.is_some() {
            let grant = format!("GRANT EXECUTE ON `{}`.* TO the service's user", source.schema.replace('`', "``"));
            return Err(Failure::usage("on MySQL and MariaDB one grant is all").remedy(grant));
        }
        if !args.print {
            let command = format!("postbox migrate {} --print | mysql", args.parts.join(" "));
            return Err(Failure::usage("their own client runs the SQL of MySQL and MariaDB").remedy(command));
        }
        Ok(scripts)
    }))
}

async fn migrate(database: &Database<'_>, admin: &AnyAdmin, part: &str) -> Result<(), Failure> {
    let Migrated { from, to, retention_changed } = admin.migrate(part).await?;
    let tell = |what: String| screen::tell(&database.says(&what));
    let next = if part == "outbox" { "; next: postbox check" } else { "" };
    match from {
        0 => tell(format!("the tables of the {part} are there, at version {to}{next}")),
        _ if from < to => tell(format!("the tables of the {part} were at version {from} and are at {to} now")),
        _ if !retention_changed => tell(format!("the tables of the {part} are at version {to} already; nothing to do")),
        _ => {}
    }
    if retention_changed {
        let retention = show_duration(database.section.retention);
        tell(format!("published events stay for {retention} from now on; restart the relays that were told otherwise"));
    }
    Ok(())
}

/// "WRITER,RELAY" of the command line.
pub(crate) fn roles(text: &str) -> Result<Roles, String> {
    let (writer, relay) = text.split_once(',').map_or((text, None), |(writer, relay)| (writer, Some(relay)));
    if writer.is_empty() || relay.is_some_and(|relay| relay.is_empty() || relay.contains(',')) {
        return Err(
            "two role names with a comma between them, as in shop,shop_relay; one for parts without a relay".into()
        );
    }
    Ok(Roles { writer: writer.into(), relay: relay.map(Into::into) })
}
