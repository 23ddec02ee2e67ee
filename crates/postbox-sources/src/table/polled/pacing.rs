//! Decides when to poll next. The pause is half the time since the last new row, between 25 ms and `poll_interval`.
//! A slow query lengthens the pause, so a missing index cannot keep the database busy.

use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Lets a few rows collect, so that each of them does not cost its own queries. A short `poll_interval` lowers it.
const PAUSE_MIN: Duration = Duration::from_millis(25);
const PAUSE_MAX_DEFAULT: Duration = Duration::from_millis(100);
/// The pause is this fraction of the time for which the table has been idle.
const IDLE_DIVISOR: u32 = 2;
/// After an empty poll, the pause is at least this multiple of its duration.
const EMPTY_POLL_FACTOR: u32 = 4;
/// Caps that pause, because one poll can be slow for a passing reason, such as a lock.
const SLOW_PAUSE_MAX: Duration = Duration::from_secs(5);

pub(super) struct Pacing {
    /// The `poll_interval` setting. Only a slow query makes the pause longer than this.
    pause_max: Duration,
    last_found: Instant,
    next_poll: Instant,
}

impl Pacing {
    pub(super) fn new(pause_max: Option<Duration>) -> Pacing {
        let now = Instant::now();
        Pacing { pause_max: pause_max.unwrap_or(PAUSE_MAX_DEFAULT), last_found: now, next_poll: now }
    }

    pub(super) async fn wait(&self) {
        if self.next_poll > Instant::now() {
            sleep_until(self.next_poll).await;
        }
    }

    /// Records a poll that has just ended and sets the time of the next. The poll listed `found` rows of at most
    /// `limit`.
    pub(super) fn polled(&mut self, started: Instant, found: usize, limit: usize) {
        let now = Instant::now();
        if found > 0 {
            self.last_found = now;
        }

        // A full list means that more rows are waiting.
        if found >= limit {
            self.next_poll = now;
            return;
        }

        let load_factor = if found > 0 { 1 } else { EMPTY_POLL_FACTOR };
        let for_load = ((now - started) * load_factor).min(SLOW_PAUSE_MAX);

        let pause_min = PAUSE_MIN.min(self.pause_max / 4);
        let for_idleness = ((now - self.last_found) / IDLE_DIVISOR).clamp(pause_min, self.pause_max);

        self.next_poll = now + for_load.max(for_idleness);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_pause_follows_idleness_and_cost() {
        let mut pacing = Pacing::new(None);
        let mut pause_ms = async |took_ms, found| {
            let started = Instant::now();
            tokio::time::advance(Duration::from_millis(took_ms)).await;
            pacing.polled(started, found, 100);
            let pause = pacing.next_poll - Instant::now();
            pacing.wait().await;
            pause.as_millis()
        };
        assert_eq!([pause_ms(1, 7).await, pause_ms(50, 100).await, pause_ms(1, 0).await], [25, 0, 25]);
        assert_eq!([pause_ms(500, 0).await, pause_ms(1, 0).await, pause_ms(1, 1).await], [2_000, 100, 25]);
    }

    #[tokio::test(start_paused = true)]
    async fn polls_per_second_at_ordinary_rates() {
        for (rate, interval_ms, expected) in [(0, 100, 10), (20, 100, 40), (200, 100, 40), (200, 20, 200)] {
            let mut pacing = Pacing::new(Some(Duration::from_millis(interval_ms)));
            let start = Instant::now();
            let mut read = 0;
            let mut polls = 0;

            while start.elapsed().as_secs() < 60 {
                pacing.wait().await;
                let written = start.elapsed().as_millis() as usize * rate / 1_000;
                pacing.polled(Instant::now(), written - read, 100);
                read = written;
                polls += 1;
            }
            assert_eq!(polls / 60, expected, "{rate} rows a second");
        }
    }
}
