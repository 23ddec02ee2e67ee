//! The pause in a loop that polls for a condition. The loop, or its caller, must have a deadline.

use std::time::Duration;

/// Short enough to add little to a test, and long enough to leave the CPU to the servers.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until it is time to check the condition again.
pub async fn poll_pause() {
    tokio::time::sleep(POLL_INTERVAL).await;
}

/// Like [`poll_pause`], outside a runtime.
pub fn blocking_poll_pause() {
    std::thread::sleep(POLL_INTERVAL);
}
