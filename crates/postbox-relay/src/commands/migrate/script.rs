//! `postbox migrate --print`: prints migrations or grants for a client or a migration tool.

use super::Args;
use crate::commands::output::print;
use crate::config::{Database, Settings};
use crate::console;
use crate::failure::Failure;
use crate::service::Service;
use postbox_sources::internal::{Dialect, MigrateRequest};

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(in crate::commands) enum DialectArg {
    #[value(alias = "postgresql")]
    Postgres,
    #[value(alias = "mariadb")]
    Mysql,
    Sqlite,
}

impl From<DialectArg> for Dialect {
    fn from(argument: DialectArg) -> Dialect {
        match argument {
            DialectArg::Postgres => Dialect::Postgres,
            DialectArg::Mysql => Dialect::MySql,
            DialectArg::Sqlite => Dialect::Sqlite,
        }
    }
}

pub(super) fn run(service: &Service, args: &Args) -> Result<(), Failure> {
    // The script is for one source. Its name is `None` for `[source]`.
    let name = Settings::select(args.targets(&service.settings), args.source.as_deref())?.name;
    let chosen = args.dialect.map(|dialect| Service::new(&with_dialect(&service.settings, name, dialect.into())));
    let service = chosen.as_ref().unwrap_or(service);

    // One database can be both an outbox and a queue.
    let targets = Vec::from_iter(args.targets(&service.settings).into_iter().filter(|target| target.name == name));
    let scripts = targets.iter().map(|target| script(service, *target, args)).collect::<Result<String, _>>()?;

    if targets[0].section.url.is_none() {
        console::notice(
            "no database URL is set, so this SQL is for SQLite; hint: pass --dialect postgres, mysql or sqlite",
        );
    }
    print(&format!("-- Dialect: {}\n{scripts}", Dialect::of(&targets[0].location()).name()))
}

fn script(service: &Service, database: Database<'_>, args: &Args) -> Result<String, Failure> {
    let dialect = Dialect::of(&database.location());
    let request = args.request(&service.settings, database)?;

    let scripts = request.parts.iter().map(|part| part_script(service, database, part, &request));
    let script = scripts.collect::<Result<String, _>>()?;

    Ok(if args.no_transaction { dialect.without_transaction(&script) } else { script })
}

pub(in crate::commands) fn part_script(
    service: &Service,
    database: Database<'_>,
    part: &str,
    request: &MigrateRequest<'_>,
) -> Result<String, Failure> {
    let dialect = Dialect::of(&database.location());

    // MySQL's parts other than the outbox are printed without an `Admin`, which needs a build with the driver. The rest
    // come from the `Admin`: the steps after version `--from`, or else the whole part or, with `--roles`, its grants.
    Ok(match (dialect.script_without_admin(part, request), request.installed) {
        (Some(script), _) => script,
        (None, Some(installed)) => service.installer(database)?.upgrade_script(part, installed)?,
        (None, None) => service.script(database, part, request.roles)?,
    })
}

/// The settings, with the named source moved to a database of this dialect.
pub(in crate::commands) fn with_dialect(settings: &Settings, name: Option<&str>, dialect: Dialect) -> Settings {
    let mut settings = settings.clone();
    let source = name.and_then(|name| settings.sources.get_mut(name)).unwrap_or(&mut settings.source);

    // Nothing connects to this URL, which only selects the dialect. The real database's login does not apply to it.
    source.url = Some(dialect.example_url().into());
    source.listen_url = None;
    source.password = None;
    source.password_file = None;
    // An empty list means no command. Unlike `None`, it keeps dependent keys such as `password_lifetime` valid.
    source.password_command = Some(Vec::new());
    source.iam = None;
    source.iam_region = None;
    settings
}
