//! Tests of `postbox run`, which supervises an application and a relay. The applications here are shell scripts.

mod processes;
mod setup;
mod subscribers;
#[cfg(feature = "server-tests")]
mod surroundings;

use crate::support::harness::{Folder, POSTBOX, Running};
use std::os::unix::process::CommandExt;
use tokio::signal::unix::{SignalKind, signal};

// The exit code of a killed process is 128 plus the signal's number.
const KILLED_BY_SIGKILL: i32 = 128 + 9;
pub(crate) const KILLED_BY_SIGTERM: i32 = 128 + 15;

/// Prints `ready`, and then waits for a signal. A shell runs its traps at once only while it is in `wait`.
/// It gives up long after any deadline, so that an interrupted test leaves no process behind.
const WAIT: &str = "echo ready; waited=0; while [ $((waited += 1)) -le 900 ]; do sleep 1 & wait $!; done";

/// Lets the scripts find `postbox` and the system's programs.
fn with_programs(folder: Folder) -> Folder {
    let programs = std::path::Path::new(POSTBOX).parent().unwrap();
    folder.env("PATH", &format!("{}:{}", programs.display(), std::env::var("PATH").unwrap()))
}

/// An outbox on SQLite, whose events are printed.
fn printing() -> Folder {
    with_programs(Folder::with_config("source.url = 'sqlite:shop.db'\nstream.main.sink = 'stdout'"))
}

/// The arguments of `postbox run` with these options, and with `script` as the application.
fn arguments<'a>(options: &[&'a str], script: &'a str) -> Vec<&'a str> {
    [&["run"], options, &["--", "sh", "-c", script]].concat()
}

/// Starts `postbox` as a service manager does. It treats signals differently in the foreground of a terminal and under
/// `nohup`, so it must inherit neither from whoever runs the tests.
fn start_as_service(folder: &Folder, arguments: &[&str]) -> Running {
    // A child inherits an ignored signal, but not a handled one. Tokio never removes its handler.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
    runtime.block_on(async { drop(signal(SignalKind::hangup()).unwrap()) });

    folder.spawn(folder.command(arguments).process_group(0))
}

/// Starts a script that ends with [`WAIT`], and waits until it gets there.
pub(crate) fn start(folder: &Folder, options: &[&str], setup: &str) -> Running {
    let running = start_as_service(folder, &arguments(options, &format!("{setup}\n{WAIT}")));
    running.stdout.wait_for("ready");
    running
}
