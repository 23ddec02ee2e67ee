//! Handles SIGTERM, Ctrl-C and a closed pipe. The first signal starts a graceful shutdown, and a second one exits
//! immediately.

use std::io;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::unix::pipe::Sender;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::Instant;

/// Signals within this window count as one request. `timeout` signals both its child and the child's process group, and
/// a wrapper may forward a signal that the terminal also delivers. An operator who forces an exit takes longer.
pub(crate) const DEBOUNCE_WINDOW: Duration = Duration::from_secs(1);

static IS_STOPPING: AtomicBool = AtomicBool::new(false);

/// Whether a signal has ended a relay in this process. A command that runs for one tenant after another then stops.
pub(crate) fn is_stopping() -> bool {
    IS_STOPPING.load(Relaxed)
}

/// Handlers for SIGINT and SIGTERM, active from construction.
pub(crate) struct Signals {
    interrupt: Signal,
    terminate: Signal,
}

impl Signals {
    pub(crate) fn new() -> io::Result<Signals> {
        let interrupt = signal(SignalKind::interrupt())?;
        let terminate = signal(SignalKind::terminate())?;
        Ok(Signals { interrupt, terminate })
    }

    /// Waits for the next signal and returns its number.
    pub(crate) async fn next(&mut self) -> i32 {
        tokio::select! {
            biased; // the order is arbitrary, but deterministic
            _ = self.terminate.recv() => SignalKind::terminate().as_raw_value(),
            _ = self.interrupt.recv() => SignalKind::interrupt().as_raw_value(),
        }
    }

    /// Resolves at the first signal. A second signal then exits the process with 128 plus the signal number.
    pub(crate) async fn stop(mut self) {
        let first = self.next().await;
        IS_STOPPING.store(true, Relaxed);
        let first_at = Instant::now();
        tracing::info!(signal = first, "stopping; to exit immediately, wait one second and signal again");

        tokio::spawn(async move {
            let mut second = self.next().await;
            while first_at.elapsed() < DEBOUNCE_WINDOW {
                tracing::info!(signal = second, "ignoring a repeated signal within one second");
                second = self.next().await;
            }

            tracing::warn!(signal = second, "exiting immediately; the next relay resends the events in flight");
            crate::console::flush();
            std::process::exit(128 + second);
        });
    }
}

/// Resolves when the reader of standard output exits, as `head` does, even if nothing is being printed.
pub(crate) async fn stdout_closed() {
    // A file cannot be watched, and has no reader. The unchecked form leaves the descriptor in blocking mode.
    if let Ok(stdout) = io::stdout().as_fd().try_clone_to_owned().and_then(Sender::from_owned_fd_unchecked) {
        while let Ok(state) = stdout.ready(Interest::WRITABLE).await {
            if state.is_write_closed() {
                return;
            }

            // Clears the readiness, so that the next call waits for a change.
            let _ = stdout.try_io(|| Err::<(), _>(io::ErrorKind::WouldBlock.into()));
        }
    }
    std::future::pending().await
}
