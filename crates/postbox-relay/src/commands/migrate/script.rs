//! `postbox migrate --print`: chooses the SQL dialect, and prints migrations or grants for a client or a migration tool.

use super::{Args, check_mysql_args};
use crate::commands::output::print;
use crate::config::{Database, Settings};
use crate::console;
use crate::failure::Failure;
use crate::service::Service;
use postbox::schema::MYSQL;
use postbox_sources::admin::Roles;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Dialect {
    #[value(alias = "postgresql")]
    Postgres,
    #[value(alias = "mariadb")]
    Mysql,
    Sqlite,
}

impl Dialect {
    fn of(database: Database<'_>) -> Dialect {
        match database.location() {
            location if location.is_mysql() => Dialect::Mysql,
            location if location.sqlite_path().is_some() => Dialect::Sqlite,
            _ => Dialect::Postgres,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Dialect::Postgres => "PostgreSQL",
            Dialect::Mysql => "MySQL and MariaDB",
            Dialect::Sqlite => "SQLite",
        }
    }

    /// Printing never connects, so only the scheme of this URL matters.
    fn url(self) -> &'static str {
        match self {
            Dialect::Postgres => "postgres://localhost/postbox",
            Dialect::Mysql => "mysql://localhost/postbox",
            Dialect::Sqlite => "sqlite:postbox.db",
        }
    }
}

pub(super) fn run(service: &Service, args: &Args) -> Result<(), Failure> {
    let name = Settings::select(args.targets(&service.settings), args.source.as_deref())?.name;
    let chosen = args.dialect.map(|dialect| Service::new(&with_dialect(&service.settings, name, dialect)));
    let service = chosen.as_ref().unwrap_or(service);
    // One database can be both an outbox and a queue.
    let targets = Vec::from_iter(args.targets(&service.settings).into_iter().filter(|target| target.name == name));
    let scripts = targets.iter().map(|target| script(service, *target, args)).collect::<Result<String, _>>()?;
    if targets[0].section.url.is_none() {
        console::notice(
            "no database URL is set, so this SQL is for SQLite; hint: pass --dialect postgres, mysql or sqlite",
        );
    }
    print(&format!("-- Dialect: {}\n{scripts}", Dialect::of(targets[0]).name()))
}

fn script(service: &Service, database: Database<'_>, args: &Args) -> Result<String, Failure> {
    let parts = args.parts_for(&service.settings, database);
    let dialect = Dialect::of(database);
    Ok(match dialect {
        Dialect::Mysql => mysql_script(service, database, args, &parts)?,
        Dialect::Postgres if args.from.is_some() => {
            return Err(Failure::usage("--from is for MySQL, MariaDB and SQLite").remedy("omit --from"));
        }
        _ => {
            let scripts = parts.iter().map(|part| match args.from {
                Some(installed) => Ok(service.installer(database)?.upgrade_script(part, installed)?),
                None => service.script(database, part, args.roles.as_ref()),
            });
            let script = scripts.collect::<Result<String, _>>()?;
            if args.no_transaction { without_transaction(&script, dialect) } else { script }
        }
    })
}

/// The settings, with the named source moved to a database of this dialect.
fn with_dialect(settings: &Settings, name: Option<&str>, dialect: Dialect) -> Settings {
    let mut settings = settings.clone();
    let source = name.and_then(|name| settings.sources.get_mut(name)).unwrap_or(&mut settings.source);
    source.url = Some(dialect.url().into());
    (source.listen_url, source.password, source.password_file) = (None, None, None);
    settings
}

/// A script for the `mysql` client. Only the outbox, which the relay must read, needs a build with MySQL support.
fn mysql_script(service: &Service, database: Database<'_>, args: &Args, parts: &[&str]) -> Result<String, Failure> {
    check_mysql_args(database, args, parts)?;
    if args.no_transaction {
        let problem = "--no-transaction is for PostgreSQL and SQLite, because MySQL commits every schema change";
        return Err(Failure::usage(problem).remedy("omit --no-transaction"));
    }
    let mut script = String::new();
    for part in parts.iter().filter_map(|name| MYSQL.iter().find(|part| part.name == *name)) {
        if let ("queue", Some(roles)) = (part.name, &args.roles) {
            script += &mysql_queue_grants(&database.section.schema, roles);
            continue;
        }
        script += &match (part.name, args.from) {
            ("outbox", None) => service.script(database, part.name, args.roles.as_ref())?,
            ("outbox", Some(from)) => service.installer(database)?.upgrade_script(part.name, from)?,
            (_, from) => postbox_sources::mysql::script(&database.section.schema, part, from.unwrap_or(0)),
        };
    }
    Ok(script)
}

fn mysql_queue_grants(schema: &str, Roles { writer, relay }: &Roles) -> String {
    let quote = |name: &str| format!("`{}`", name.replace('`', "``"));
    let schema = quote(schema);
    format!(
        "GRANT EXECUTE ON {schema}.* TO {};\nGRANT EXECUTE, SELECT, INSERT, UPDATE, DELETE ON {schema}.* TO {};\n",
        quote(writer),
        quote(relay.as_ref().unwrap_or(writer))
    )
}

/// The scripts have each of these statements on a line of its own. SQLite cannot change the journal mode inside a
/// transaction, and the relay sets it at startup.
const TRANSACTION_CONTROL: [&str; 4] = ["BEGIN;", "BEGIN IMMEDIATE;", "COMMIT;", "PRAGMA journal_mode = WAL;"];

/// What the PostgreSQL scripts change with `SET LOCAL`. A tool may run further migrations in the same transaction.
const LOCAL_SETTINGS: &str = "unnest('{lock_timeout,client_min_messages,standard_conforming_strings}'::text[]) name";

/// Adapts a script to a migration tool, which begins and commits the transaction itself.
fn without_transaction(script: &str, dialect: Dialect) -> String {
    let lines = script.split_inclusive('\n').filter(|line| !TRANSACTION_CONTROL.contains(&line.trim_end()));
    let mut script = String::from_iter(lines);
    if dialect == Dialect::Postgres {
        script = format!(
            "DO $postbox$ BEGIN -- saves the settings that this script changes\n\
             PERFORM set_config('postbox.saved_' || name, current_setting(name), true) FROM {LOCAL_SETTINGS};\n\
             END $postbox$;\n\
             {script}\
             DO $postbox$ BEGIN -- restores the settings for the rest of the transaction\n\
             PERFORM set_config(name, saved, true) FROM {LOCAL_SETTINGS},\n  \
             current_setting('postbox.saved_' || name, true) saved WHERE saved <> '';\n\
             END $postbox$;\n"
        );
    }
    format!("-- Run this script inside a transaction. It neither begins nor commits one.\n{script}")
}
