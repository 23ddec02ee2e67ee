//! The send window, which makes early takeover safe.
//!
//! A closed database connection suggests that a relay has crashed, but the relay may still be running. So each renewal
//! also stores a short window, and the relay starts sends only inside that window. Another relay may then take the lease
//! as soon as the window has ended, whatever the state of its holder.

use std::time::Duration;
use tokio::time::Instant;

/// The usual window. It bounds the wait after a crash, and costs a busy relay four renewals a second.
const LENGTH_MIN: Duration = Duration::from_millis(500);
/// The window lasts at least this many round trips, so that a slow database does not stop the relay from sending.
const ROUND_TRIPS: u32 = 4;

#[derive(Debug)]
pub(super) struct SendWindow {
    /// The length that the next renewal requests.
    length: Duration,
    /// When the last renewal was requested. The database starts the window later than this.
    requested: Instant,
    open_until: Instant,
    renew_at: Instant,
}

impl SendWindow {
    /// A window that stays closed until the first renewal.
    pub(super) fn new(now: Instant) -> SendWindow {
        SendWindow { length: LENGTH_MIN, requested: now, open_until: now, renew_at: now }
    }

    pub(super) fn is_open(&self, now: Instant) -> bool {
        now < self.open_until
    }

    /// When a relay that has events to send should renew.
    pub(super) fn renew_at(&self) -> Instant {
        self.renew_at
    }

    /// Starts a renewal, and returns the length to request.
    pub(super) fn request(&mut self, now: Instant) -> Duration {
        self.requested = now;
        self.length
    }

    /// The renewal has succeeded. As with the lease, the relay uses 90% of the time, because clock rates differ.
    pub(super) fn granted(&mut self, now: Instant) {
        self.open_until = self.open_until.max(self.requested + self.length * 9 / 10);
        self.renew_at = self.requested + self.length / 2;
        self.length = LENGTH_MIN.max((now - self.requested) * ROUND_TRIPS);
    }

    /// The renewal has failed.
    pub(super) fn retry_at(&mut self, time: Instant) {
        self.renew_at = time;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn the_window_counts_from_the_request() {
        let start = Instant::now();
        let mut window = SendWindow::new(start);
        assert_eq!(window.request(start), ms(500));
        assert!(!window.is_open(start), "a request alone opens nothing");
        window.granted(start + ms(100));
        assert!(window.is_open(start + ms(449)) && !window.is_open(start + ms(450)));
        assert_eq!(window.renew_at(), start + ms(250));
    }

    #[test]
    fn the_length_follows_the_round_trip() {
        let start = Instant::now();
        let mut window = SendWindow::new(start);
        window.request(start);
        window.granted(start + ms(600));
        assert!(!window.is_open(start + ms(600)));
        assert_eq!(window.request(start + ms(600)), ms(2_400));
        window.granted(start + ms(601));
        assert_eq!(window.request(start + ms(700)), ms(500));
        window.granted(start + ms(701));
        assert!(window.is_open(start + ms(2_700)), "a shorter window does not cut a longer one short");
    }
}
