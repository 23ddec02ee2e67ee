//! The signals that stop a [`Consumer`](super::Consumer).

/// Resolves at SIGTERM or SIGINT. If they cannot be watched, they keep their usual effect, and this never resolves.
pub(super) async fn stop() {
    match next().await {
        Ok(()) => tracing::info!("a signal stops the consumer"),
        Err(error) => {
            tracing::warn!(%error, "cannot watch for signals, so one will end the process at once");
            std::future::pending().await
        }
    }
}

#[cfg(unix)]
async fn next() -> std::io::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};

    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;

    tokio::select! {
        biased; // both have the same effect
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    }
}

#[cfg(not(unix))]
async fn next() -> std::io::Result<()> {
    tokio::signal::ctrl_c().await
}
