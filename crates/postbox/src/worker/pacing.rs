//! How long the dispatcher waits between two calls, unless a notification or a finished lease wakes it. The database
//! names the wait for a worker that listens. Otherwise it doubles while nothing happens.
//! This module has no clock and no I/O.

use super::{IDLE_MIN, RECONNECT_DELAY};
use std::time::Duration;

/// The longest interval between two calls. Each call renews the worker's leases.
pub(super) const HEARTBEAT: Duration = Duration::from_secs(1);

pub(super) struct Pacing {
    poll_interval: Duration,
    pub(super) pause: Duration,
}

impl Pacing {
    pub(super) fn new(poll_interval: Duration) -> Pacing {
        Pacing { poll_interval, pause: IDLE_MIN }
    }

    /// A call has given a lease, or something has woken the dispatcher.
    pub(super) fn reset(&mut self) {
        self.pause = IDLE_MIN;
    }

    /// The database sees no reason to call for this long. The poll interval still covers a lost notification.
    pub(super) fn wait(&mut self, wait: Duration) {
        self.pause = wait.min(self.poll_interval).min(HEARTBEAT);
    }

    /// `since_answer` is the time since the database last answered a call. It can span several waits, because a
    /// dispatcher that wants no events skips its calls until the heartbeat is due.
    pub(super) fn found_nothing(&mut self, since_answer: Duration) {
        let until_heartbeat = HEARTBEAT.saturating_sub(since_answer).max(IDLE_MIN);
        self.pause = (self.pause * 2).min(self.poll_interval).min(until_heartbeat);
    }

    pub(super) fn failed(&mut self) {
        self.pause = (self.pause * 2).min(RECONNECT_DELAY);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECONDS: u64 = 100;
    const HANDLER_MS: u64 = 2;

    /// The calls per second in virtual time, for a worker that has a free slot and is notified of each event, if the
    /// database names no wait.
    fn calls_per_second(rate: u64, poll_interval: Duration) -> u64 {
        let mut pacing = Pacing::new(poll_interval);
        let mut calls = 0;
        let mut due_at = 0;
        let mut finishes_at = None;

        for now in 0..SECONDS * 1_000 {
            let has_event = rate > 0 && now % (1_000 / rate) == 0;
            let is_woken = has_event || finishes_at == Some(now);
            if is_woken {
                pacing.reset();
            } else if now < due_at {
                continue;
            }

            calls += 1;
            if has_event {
                finishes_at = Some(now + HANDLER_MS);
            } else {
                pacing.found_nothing(Duration::ZERO);
            }
            due_at = now + pacing.pause.as_millis() as u64;
        }
        calls / SECONDS
    }

    #[test]
    fn calls_are_in_proportion_to_the_events() {
        let calls = [0, 2, 20, 200].map(|rate| calls_per_second(rate, Duration::from_millis(500)));
        // An idle worker calls once per poll interval. An event causes a call when it arrives and when it is finished.
        // Further calls follow after waits of 20, 40, 80 and 160 ms, until the next event. That makes 6, 3 and 2 per event.
        assert_eq!(calls, [2, 12, 60, 400]);
    }

    #[test]
    fn a_long_poll_interval_leaves_the_heartbeat() {
        assert_eq!(calls_per_second(0, Duration::from_secs(60)), 1);
    }
}
