//! The process that the user has started. It starts the relay and then the application, forwards signals, reaps exited
//! children, and stops the two in the opposite order. It reads no configuration, and connects to nothing.
//!
//! Both children start as this binary, in a `Role`. The launcher asks Linux to stop it if the supervisor dies, and then
//! replaces itself with the application. The `Link` is a socket to the relay.

use super::application::{Application, is_in_foreground, orphans};
use super::link::{Link, Message};
use super::signals::{STOPPING, handle_signals};
use super::{Role, system_failure};
use crate::console;
use crate::failure::{Code, Failure};
use crate::signals::DEBOUNCE_WINDOW;
use futures_util::future::{join_all, select_all};
use rustix::process::{self, Pid, Signal, WaitOptions, WaitStatus};
use std::os::unix::process::CommandExt;
use std::pin::pin;
use std::process::{Command, ExitCode};
use std::time::Instant;
use tokio::signal::unix;

pub(crate) async fn run() -> Result<ExitCode, Failure> {
    // The handlers come first, so that no child exits unnoticed.
    let signals = handle_signals()?;

    // The application's orphans then become children of this process, as they do for process 1.
    #[cfg(target_os = "linux")]
    let _ = process::set_child_subreaper(Some(process::getpid()));

    // In its own group, the relay gets no Ctrl-C from the terminal.
    let (mut link, relay_end) = Link::pair().map_err(|error| system_failure("create a socket", error))?;
    let relay = Child::spawn(Role::Relay.command()?.stdin(relay_end).process_group(0))?;

    let mut supervisor = Supervisor { signals, relay, application: None, stopping_since: None };
    let code = match supervisor.wait_until_ready(&mut link).await {
        Startup::Ready => Some(supervisor.run_application(&mut link).await?),
        Startup::Interrupted(signal) => Some(code_of_signal(signal.as_raw())),
        Startup::Failed => None,
    };

    // Closing the link stops the relay, even if the application never started. The relay does not stop at a signal.
    drop(link);
    let relay_code = supervisor.wait_for_relay().await;
    Ok(ExitCode::from(code.unwrap_or(relay_code)))
}

enum Startup {
    Ready,
    Interrupted(Signal),
    /// The relay has printed why, and exits.
    Failed,
}

/// The signals that always ask for a stop. The others in [`STOPPING`] may also ask for a reload or a thread dump.
const CERTAIN_STOPS: [Signal; 2] = [Signal::TERM, Signal::INT];

/// One of the signals in [`STOPPING`], which was forwarded to the application.
#[derive(Clone, Copy)]
struct StopRequest {
    signal: Signal,
    at: Instant,
}

impl StopRequest {
    fn is_certain(self) -> bool {
        CERTAIN_STOPS.contains(&self.signal)
    }
}

struct Child {
    pid: Pid,
    /// Set once the process has exited.
    code: Option<u8>,
}

impl Child {
    fn spawn(command: &mut Command) -> Result<Child, Failure> {
        let child = command.spawn().map_err(|error| system_failure("start a process", error))?;
        Ok(Child { pid: Pid::from_child(&child), code: None })
    }
}

struct Supervisor {
    /// The forwarded signals, and SIGCHLD.
    signals: Vec<(Signal, unix::Signal)>,
    relay: Child,
    application: Option<Child>,
    /// When the first of the signals in [`STOPPING`] arrived.
    stopping_since: Option<Instant>,
}

impl Supervisor {
    async fn wait_until_ready(&mut self, link: &mut Link) -> Startup {
        let mut message = pin!(link.receive());
        loop {
            tokio::select! {
                biased; // after a signal to stop, the application must not start
                signal = self.next_signal() => {
                    if let Some(signal) = signal.filter(|signal| STOPPING.contains(signal)) {
                        return Startup::Interrupted(signal);
                    }
                }
                message = &mut message => return message.map_or(Startup::Failed, |_| Startup::Ready),
            }
        }
    }

    /// Runs the application until it or the relay exits, and stops what is left of it. Returns the exit code for the user.
    async fn run_application(&mut self, link: &mut Link) -> Result<u8, Failure> {
        // In a terminal's foreground, the application stays in this process group, so that its input and Ctrl-C work.
        let has_own_group = !is_in_foreground();
        let mut command = Role::Launcher.command()?;
        if has_own_group {
            command.process_group(0);
        }

        let child = self.application.insert(Child::spawn(&mut command)?);
        let application = Application { pid: child.pid, has_own_group };
        link.send(Message::Started(application)).await;

        let mut request = None;
        let code = loop {
            if let Some(code) = self.application.as_ref().and_then(|child| child.code) {
                break code;
            }
            if let Some(code) = self.relay.code {
                console::error(&format!("the relay has exited with code {code}, so the application stops too"), None);
                // Without a request, the application gets a deadline below, instead of as long as it needs.
                request = None;
                break Code::Failed as u8;
            }
            if let Some(signal) = self.next_signal().await {
                application.forward(signal);
                // A later signal replaces an ambiguous request, but never a certain one.
                if STOPPING.contains(&signal) && !request.is_some_and(StopRequest::is_certain) {
                    request = Some(StopRequest { signal, at: Instant::now() });
                }
            }
        };

        // An ambiguous signal, such as SIGHUP, counts as a stop request only if the application died of it.
        match request.filter(|request| request.is_certain() || code == code_of_signal(request.signal.as_raw())) {
            Some(request) if has_own_group => self.let_finish(&[application], request).await,
            // Without a group, only the wrapper got the signal. SIGINT differs: the terminal sends it to the children too.
            Some(request) if request.signal != Signal::INT => self.let_orphans_finish(request).await,
            _ => self.stop(&[application]).await,
        }

        link.send(Message::Exited).await;
        Ok(code)
    }

    /// Passes a requested stop on to the children of a wrapper that has exited without them, as `sh -c` does. They take
    /// as long as they need, as they would without the wrapper, unless the request is repeated or the relay exits.
    async fn let_finish(&mut self, remaining: &[Application], request: StopRequest) {
        for processes in remaining {
            processes.terminate();
        }

        let mut exited = pin!(join_all(remaining.iter().map(|processes| processes.exited())));
        while self.relay.code.is_none() {
            let signal = tokio::select! {
                biased; // a process that has exited needs no signal
                _ = &mut exited => return,
                signal = self.next_signal() => signal,
            };

            let is_stop = signal.is_some_and(|signal| CERTAIN_STOPS.contains(&signal));
            // One request can arrive twice, as from `timeout`, so signals within `DEBOUNCE_WINDOW` count as one.
            if is_stop && request.at.elapsed() >= DEBOUNCE_WINDOW {
                console::warning("after a second signal, the application's remaining processes get SIGKILL");
                for processes in remaining {
                    processes.signal_all(Signal::KILL);
                }
            }
        }
        self.stop(remaining).await;
    }

    /// Like `let_finish`, without a process group. An orphan may be a wrapper too, and leave further orphans.
    async fn let_orphans_finish(&mut self, request: StopRequest) {
        let mut remaining = orphans();
        while !remaining.is_empty() {
            self.let_finish(&remaining, request).await;
            remaining = orphans().into_iter().filter(|orphan| !remaining.contains(orphan)).collect();
        }
    }

    /// Stops processes within a deadline. One that has exited counts as running until `next_signal` has reaped it.
    async fn stop(&mut self, remaining: &[Application]) {
        let mut stopped = pin!(join_all(remaining.iter().map(|processes| processes.stop())));
        loop {
            tokio::select! {
                biased; // the order is arbitrary, but deterministic
                _ = &mut stopped => return,
                _ = self.next_signal() => {}
            }
        }
    }

    /// Waits while the relay drains. As in `postbox relay`, a repeated signal ends that at once.
    async fn wait_for_relay(&mut self) -> u8 {
        loop {
            if let Some(code) = self.relay.code {
                return code;
            }

            let is_stop = self.next_signal().await.is_some_and(|signal| STOPPING.contains(&signal));
            if is_stop && self.stopping_since.is_some_and(|since| since.elapsed() >= DEBOUNCE_WINDOW) {
                console::warning("exiting immediately; the next relay delivers the remaining events");
                let _ = process::kill_process(self.relay.pid, Signal::KILL);
            }
        }
    }

    /// Waits for a signal to forward. Returns `None` instead if children have exited, after reaping them.
    async fn next_signal(&mut self) -> Option<Signal> {
        let waits = self.signals.iter_mut().map(|(_, handler)| Box::pin(handler.recv()));
        let (_, index, _) = select_all(waits).await;
        let (signal, _) = self.signals[index];

        if signal == Signal::CHILD {
            self.reap_children();
            return None;
        }

        if STOPPING.contains(&signal) {
            self.stopping_since.get_or_insert_with(Instant::now);
        }
        Some(signal)
    }

    /// One SIGCHLD can stand for several children. Those that this process did not start are orphans.
    fn reap_children(&mut self) {
        while let Ok(Some((pid, status))) = process::wait(WaitOptions::NOHANG) {
            let mut started = std::iter::once(&mut self.relay).chain(&mut self.application);
            if let Some(child) = started.find(|child| child.pid == pid && child.code.is_none()) {
                child.code = Some(code_of_status(status));
            }
        }
    }
}

fn code_of_status(status: WaitStatus) -> u8 {
    match status.terminating_signal() {
        Some(signal) => code_of_signal(signal),
        None => status.exit_status().and_then(|code| code.try_into().ok()).unwrap_or(u8::MAX),
    }
}

/// A shell reports a process that a signal has ended with this code.
fn code_of_signal(signal: i32) -> u8 {
    u8::try_from(128 + signal).unwrap_or(u8::MAX)
}
