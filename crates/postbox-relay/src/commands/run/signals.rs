//! The signals that `postbox run` handles, in place of their default effects.

use super::system_failure;
use crate::failure::Failure;
use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};

/// `postbox run` supervises the user's application, and passes these signals on to it.
const FORWARDED: [Signal; 7] =
    [Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT, Signal::USR1, Signal::USR2, Signal::WINCH];
/// A terminal suspends and resumes a job with these. Without one, they are meant for the application: Sidekiq stops
/// taking work at SIGTSTP, and Gunicorn adds a worker at SIGTTIN.
const JOB_CONTROL: [Signal; 4] = [Signal::TSTP, Signal::TTIN, Signal::TTOU, Signal::CONT];
/// The signals that usually ask a process to stop. They end the supervisor if the application has not started yet.
pub(super) const STOPPING: [Signal; 4] = [Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT];

/// Installs handlers for the forwarded signals, and for SIGCHLD, at which the supervisor reaps its children.
pub(super) fn handle_signals() -> Result<Vec<(Signal, unix::Signal)>, Failure> {
    let has_terminal = std::fs::File::open("/dev/tty").is_ok();
    let job_control = JOB_CONTROL.into_iter().filter(|_| !has_terminal);

    let mut handlers = Vec::new();
    for signal in FORWARDED.into_iter().chain(job_control).chain([Signal::CHILD]) {
        // A handler would undo `nohup`, for the application too.
        if signal == Signal::HUP && ignores_hangup() {
            continue;
        }

        let handler = unix::signal(SignalKind::from_raw(signal.as_raw()));
        handlers.push((signal, handler.map_err(|error| system_failure("handle signals", error))?));
    }
    Ok(handlers)
}

/// Whether this process was started with SIGHUP ignored. Only Linux reports that, in a mask whose lowest bit is SIGHUP.
fn ignores_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & 1 == 1)
}
