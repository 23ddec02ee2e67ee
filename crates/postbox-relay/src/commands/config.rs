//! `postbox config`: prints the default or the effective configuration.

use super::output::print;
use crate::config::{DEFAULT_TOML, DEFAULT_URL, Database, Settings, effective_toml};
use crate::console;
use crate::failure::Failure;
use std::collections::BTreeMap;
use std::path::Path;

#[derive(Clone, Copy, Debug, clap::Subcommand)]
#[command(after_help = "\
Examples:
  postbox config default > postbox.toml
  postbox config print")]
pub(crate) enum Command {
    /// Print the default configuration, with every key explained
    Default,
    /// Print the effective configuration from the file and the environment, with secrets masked
    Print,
}

/// The environment. Unrelated variables that are not UTF-8 are skipped.
pub(crate) fn environment() -> Result<BTreeMap<String, String>, Failure> {
    let mut environment = BTreeMap::new();
    for (name, value) in std::env::vars_os() {
        match (name.into_string(), value.into_string()) {
            (Ok(name), Ok(value)) => {
                environment.insert(name, value);
            }
            (Ok(name), Err(_)) if name.starts_with("POSTBOX_") || name == "DATABASE_URL" => {
                return Err(Failure::usage(format!("environment variable {name}: its value is not UTF-8")));
            }
            _ => {}
        }
    }
    Ok(environment)
}

/// Loads the configuration for any command, and prints its warnings to stderr.
pub(crate) fn load(file: Option<&Path>, environment: &BTreeMap<String, String>) -> Result<Settings, Failure> {
    Ok(Settings::load_with(file, environment, |warning| console::warning(&warning))?)
}

/// Prints a note if a command is about to use the default database before that file exists. The usual cause is a shell
/// without `DATABASE_URL`.
pub(crate) fn note_missing_url(settings: &Settings) {
    if lacks_default_file(settings) {
        console::notice(&format!(
            "note: no database is configured, so postbox uses {DEFAULT_URL}; hint: set DATABASE_URL or source.url"
        ));
    }
}

/// Whether a source is the default SQLite file, and that file does not exist.
pub(crate) fn lacks_default_file(settings: &Settings) -> bool {
    let is_new = |database: &Database<'_>| database.location().sqlite_path().is_some_and(|path| !path.exists());
    settings.tenants.is_none() && settings.databases().iter().any(|database| database.is_default() && is_new(database))
}

/// Refuses a configuration that names neither a database nor a sink, as in a shell without `DATABASE_URL`.
pub(crate) fn require_database(settings: &Settings) -> Result<(), Failure> {
    let main = settings.stream.get(crate::config::MAIN_STREAM).filter(|main| main.sink_is_implicit);

    if settings.tenants.is_none() && main.is_some_and(|main| settings.database_of(main).is_default()) {
        return Err(Failure::usage("no database is configured")
            .remedy("set DATABASE_URL, as in postgres://USER:PASSWORD@HOST/DATABASE"));
    }
    Ok(())
}

pub(crate) fn print_default() -> Result<(), Failure> {
    print(DEFAULT_TOML)
}

pub(crate) fn print_effective(file: Option<&Path>, environment: &BTreeMap<String, String>) -> Result<(), Failure> {
    load(file, environment)?; // report an invalid configuration instead of printing it
    print(&effective_toml(file, environment)?)
}
