//! Reports how far a long command has come.

use crate::console;
use std::time::{Duration, Instant};

/// A short command prints nothing, and a long one does not flood a log.
const INTERVAL: Duration = Duration::from_secs(2);

/// Takes the count so far, and prints lines such as `queued events: 52000 of 80000`.
pub(super) fn reporter(what: &'static str, total: Option<u64>) -> impl FnMut(u64) + Send {
    let mut printed_at = Instant::now();

    move |count| {
        if printed_at.elapsed() >= INTERVAL {
            printed_at = Instant::now();

            // The total is from the preview, and more may have come since.
            let total = total.map(|total| format!(" of {}", total.max(count))).unwrap_or_default();
            console::notice(&format!("{what}: {count}{total}"));
        }
    }
}
