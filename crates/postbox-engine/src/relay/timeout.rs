//! The adaptive send timeout: how long the relay waits for the sink before the outcome counts as unknown.

use std::time::Duration;
use tokio::time::Instant;

/// Caps the timeout at 16 times the configured value.
const DOUBLINGS_MAX: u32 = 4;

/// Doubles after each timeout, because a sink slower than `send_timeout` would otherwise get the same batch forever.
/// Fast and slow sends share the timeout, so it resets only after no send was slow for the length of the maximum
/// timeout.
#[derive(Debug)]
pub(super) struct AdaptiveTimeout {
    send_timeout: Duration,
    doublings: u32,
    /// When a send last timed out, or took at least half of `send_timeout`.
    slow_at: Option<Instant>,
}

impl AdaptiveTimeout {
    pub(super) fn new(send_timeout: Duration) -> Self {
        AdaptiveTimeout { send_timeout, doublings: 0, slow_at: None }
    }

    /// The timeout for the next send.
    pub(super) fn timeout(&self) -> Duration {
        self.send_timeout * (1 << self.doublings)
    }

    /// Records that a send timed out after `given`. Sends started before the last doubling do not double it again.
    pub(super) fn timed_out(&mut self, given: Duration) {
        if given == self.timeout() {
            self.doublings = (self.doublings + 1).min(DOUBLINGS_MAX);
        }
        self.slow_at = Some(Instant::now());
    }

    /// Records that a send completed after `took`.
    pub(super) fn answered(&mut self, took: Duration) {
        if took >= self.send_timeout / 2 {
            self.slow_at = Some(Instant::now());
        } else if self.slow_at.is_some_and(|at| at.elapsed() > self.send_timeout * (1 << DOUBLINGS_MAX)) {
            *self = AdaptiveTimeout::new(self.send_timeout);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn doubles_once_for_concurrent_sends_up_to_the_cap() {
        let mut adaptive = AdaptiveTimeout::new(30 * SECOND);

        for _ in 0..4 {
            adaptive.timed_out(30 * SECOND);
            sleep(SECOND).await;
        }
        assert_eq!(adaptive.timeout(), 60 * SECOND);

        for _ in 0..10 {
            adaptive.timed_out(adaptive.timeout());
        }
        assert_eq!(adaptive.timeout(), 480 * SECOND);
    }

    #[tokio::test(start_paused = true)]
    async fn resets_after_a_period_without_slow_sends() {
        let mut adaptive = AdaptiveTimeout::new(30 * SECOND);
        adaptive.timed_out(30 * SECOND);

        // Half of the configured 30 seconds counts as slow, so these sends keep postponing the reset.
        for _ in 0..100 {
            sleep(10 * SECOND).await;
            adaptive.answered(15 * SECOND);
        }
        adaptive.answered(SECOND);
        assert_eq!(adaptive.timeout(), 60 * SECOND, "one fast send does not reset the timeout");

        // The reset needs more than the maximum timeout, 16 times 30 seconds, without a slow send.
        sleep(480 * SECOND).await;
        adaptive.answered(SECOND);
        assert_eq!(adaptive.timeout(), 60 * SECOND);

        sleep(SECOND).await;
        adaptive.answered(SECOND);
        assert_eq!(adaptive.timeout(), 30 * SECOND);
    }
}
