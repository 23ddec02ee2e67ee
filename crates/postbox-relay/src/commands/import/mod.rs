//! `postbox import debezium`: translates a Debezium connector's configuration into a postbox.toml.
//!
//! `file` reads Kafka Connect's formats into `Options`. `source`, `records` and `kafka` each take the options that they
//! translate, and `remaining` judges the rest. Any option that is not understood fails the import.

mod file;
mod kafka;
mod options;
mod output;
mod properties;
mod records;
mod remaining;
mod source;
#[cfg(test)]
mod tests;

use super::output::print;
use crate::failure::Failure;
use options::{Import, Options};
use std::collections::BTreeMap;
use std::path::PathBuf;

#[derive(Debug, clap::Subcommand)]
#[command(after_help = "\
Examples:
  postbox import debezium connector.json worker.properties > postbox.toml")]
pub(crate) enum Command {
    /// Print a postbox.toml that sends the same records as a Debezium outbox connector for PostgreSQL
    Debezium(Args),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The connector's configuration and the Kafka Connect worker's, in any order, as JSON or Java properties
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
}

pub(crate) fn debezium(args: &Args, environment: &BTreeMap<String, String>) -> Result<(), Failure> {
    let read = |path: &PathBuf| Ok((path.display().to_string(), file::read(path).map_err(Failure::usage)?));
    let files = args.files.iter().map(read).collect::<Result<Vec<_>, Failure>>()?;
    match translate(files, environment) {
        Ok(configuration) => print(&configuration),
        Err(problems) => super::output::report_errors(problems.into_iter().map(Failure::usage).collect()),
    }
}

/// Returns the text of postbox.toml, or every problem.
fn translate(files: Vec<(String, Options)>, environment: &BTreeMap<String, String>) -> Result<String, Vec<String>> {
    let mut import = Import::new(files, environment).map_err(|problem| vec![problem])?;
    let records = records::translate(&mut import);
    let source = source::translate(&mut import, records.decodes_messages);
    let kafka = kafka::translate(&mut import);
    let unused = remaining::judge(&mut import);
    let tables = [source.connection, source.wal, records.table, source.stream, kafka];
    import.finish().map(|()| output::render(&tables, &unused))
}
