//! The command line: its input, and the commands that work alike on every source.

#[cfg(feature = "server-tests")]
mod bad_input;
#[cfg(feature = "server-tests")]
mod check;
mod command_line;
pub(crate) mod erase;
mod events;
#[cfg(feature = "server-tests")]
pub(crate) mod on_call;
#[cfg(feature = "server-tests")]
mod ordinary_input;
#[cfg(feature = "server-tests")]
mod reconcile;
#[cfg(feature = "server-tests")]
mod schedules;
#[cfg(feature = "server-tests")]
mod search;
#[cfg(feature = "server-tests")]
mod timers;
#[cfg(feature = "server-tests")]
mod verify;
#[cfg(feature = "server-tests")]
mod version;
