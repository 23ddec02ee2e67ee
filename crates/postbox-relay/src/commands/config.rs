//! `postbox config`: prints the default or the effective configuration.

use super::output::print;
use crate::config::{DEFAULT_TOML, Settings, effective_toml};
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

/// Loads the configuration for any command, and prints its warnings to stderr.
pub(crate) fn load(file: Option<&Path>, environment: &BTreeMap<String, String>) -> Result<Settings, Failure> {
    Ok(Settings::load_with(file, environment, |warning| console::notice(&format!("postbox: warning: {warning}")))?)
}

pub(crate) fn print_default() -> Result<(), Failure> {
    print(DEFAULT_TOML)
}

pub(crate) fn print_effective(file: Option<&Path>, environment: &BTreeMap<String, String>) -> Result<(), Failure> {
    load(file, environment)?; // report an invalid configuration instead of printing it
    print(&effective_toml(file, environment)?)
}
