//! One module per command, with its arguments, help and output. The work itself is done by the service layer.
//! Data goes to stdout. Messages and prompts go to stderr.
//!
//! Four modules are not commands: `scope` is the option `--source`, `once` is `postbox relay --once`, `confirm` asks before
//! an irreversible change, and `output` prints results.

pub(crate) mod allow_sink;
pub(crate) mod check;
pub(crate) mod completions;
pub(crate) mod config;
pub(crate) mod consumers;
pub(crate) mod dashboard;
pub(crate) mod events;
pub(crate) mod import;
pub(crate) mod init;
pub(crate) mod man;
pub(crate) mod pause;
pub(crate) mod publish;
pub(crate) mod rebase;
pub(crate) mod receive;
pub(crate) mod reconcile;
pub(crate) mod recover;
pub(crate) mod register;
pub(crate) mod relay;
pub(crate) mod repair;
pub(crate) mod reset_copy;
pub(crate) mod reshard;
pub(crate) mod retire;
pub(crate) mod run;
pub(crate) mod schedules;
pub(crate) mod schema;
pub(crate) mod scope;
pub(crate) mod seek;
pub(crate) mod setup;
pub(crate) mod status;
pub(crate) mod tenants;
pub(crate) mod trace;
pub(crate) mod verify;

mod confirm;
mod once;
mod output;
mod progress;
