//! The application's processes, as the supervisor and the relay signal them.
//!
//! The supervisor is the process of `postbox run`, which starts both the relay and the user's command.

use super::signals::STOPPING;
use crate::console;
use rustix::process::{self, Pid, Signal};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long processes may take to exit after SIGTERM, unless the user has sent it. Docker allows the same.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, PartialEq)]
pub(super) struct Application {
    /// The process that runs the user's command.
    pub(super) pid: Pid,
    /// Whether it leads a process group, through which a signal also reaches its children. In the foreground of a
    /// terminal it stays in the supervisor's group instead, so that its input, Ctrl-C and Ctrl-Z work as usual.
    pub(super) has_own_group: bool,
}

impl Application {
    /// Forwards a signal that the supervisor has received. It is not an error if the process has already exited.
    pub(super) fn forward(self, signal: Signal) {
        if signal != Signal::INT {
            // Only the main process gets the signal, so that a server can stop its own workers in order.
            let _ = process::kill_process(self.pid, signal);
        } else if self.has_own_group || !is_in_foreground() {
            // Like Ctrl-C, it goes to all processes. In the foreground, the terminal has delivered it already, and many
            // programs take a second one as "exit at once".
            self.signal_all(signal);
        }

        if STOPPING.contains(&signal) {
            self.signal_all(Signal::CONT); // a suspended process handles no signal
        }
    }

    /// Stops whatever is left of the application: with SIGTERM, and later with SIGKILL.
    pub(super) async fn stop(self) {
        self.terminate();

        if timeout(STOP_TIMEOUT, self.exited()).await.is_err() {
            console::warning("the application's processes did not exit after SIGTERM, so they get SIGKILL");
            self.signal_all(Signal::KILL);
        }
    }

    pub(super) fn terminate(self) {
        self.signal_all(Signal::TERM);
        self.signal_all(Signal::CONT);
    }

    pub(super) async fn exited(self) {
        while self.is_running() {
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) fn signal_all(self, signal: Signal) {
        let _ = if self.has_own_group {
            process::kill_process_group(self.pid, signal)
        } else {
            process::kill_process(self.pid, signal)
        };
    }

    fn is_running(self) -> bool {
        if self.has_own_group {
            process::test_kill_process_group(self.pid).is_ok()
        } else {
            process::test_kill_process(self.pid).is_ok()
        }
    }
}

/// The children of this process that are in its group. In the foreground of a terminal, they are what an exited
/// application has left behind. Only Linux reparents them to the supervisor, and lists them in /proc.
pub(super) fn orphans() -> Vec<Application> {
    let parent_and_group = [process::getpid(), process::getpgrp()].map(|id| id.as_raw_pid().to_string());

    let as_orphan = |entry: std::fs::DirEntry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let stat = std::fs::read_to_string(entry.path().join("stat")).ok()?;

        // The program's name is in parentheses. The state, the parent and the group follow it.
        let (_, fields) = stat.rsplit_once(')')?;
        let is_orphan = fields.split_whitespace().skip(1).take(2).eq(&parent_and_group);
        is_orphan.then_some(Application { pid, has_own_group: false })
    };
    std::fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(as_orphan).collect()
}

/// Whether this process is in the foreground of its controlling terminal.
pub(super) fn is_in_foreground() -> bool {
    let Ok(terminal) = std::fs::File::open("/dev/tty") else { return false };
    rustix::termios::tcgetpgrp(terminal) == Ok(process::getpgrp())
}
