//! The send window, which makes early takeover safe.
//!
//! A closed database connection suggests that a relay has crashed, but the relay may still be running. So each renewal
//! also stores a short window, and the relay treats its end like that of the lease: it cancels the sends that are still
//! in flight. Another relay may then take the lease as soon as the window has ended, whatever the state of its holder.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The usual window. It bounds the wait after a crash. A shorter one would cancel sends whenever the database stutters.
const LENGTH_MIN: Duration = Duration::from_millis(1_500);
/// The window lasts at least this many round trips, so that a slow database does not stop the relay from sending.
const ROUND_TRIPS: u32 = 12;
/// It also lasts at least this many sends, so that a slow sink is not interrupted by a short stall of the database.
const SENDS: u32 = 2;

/// The relay's view of its send window. The lease term reports renewals and sends to it.
#[derive(Debug)]
pub(super) struct SendWindow {
    /// The length that the last renewal requested, and when. The database starts the window later than this.
    length: Duration,
    requested: Instant,
    /// How long the last successful renewal took.
    round_trip: Duration,
    /// How long the last answered send took.
    last_send: Duration,
    /// No send may start after this time.
    open_until: Instant,
    cutoff: Cutoff,
    renew_at: Instant,
}

/// The time at which sends are cancelled. Each renewal moves it, also for the sends in flight.
#[derive(Clone, Debug)]
pub(super) struct Cutoff(Arc<Mutex<Instant>>);

impl SendWindow {
    /// A window that stays closed until the first renewal.
    pub(super) fn new(now: Instant) -> SendWindow {
        SendWindow {
            length: LENGTH_MIN,
            requested: now,
            round_trip: Duration::ZERO,
            last_send: Duration::ZERO,
            open_until: now,
            cutoff: Cutoff(Arc::new(Mutex::new(now))),
            renew_at: now,
        }
    }

    /// Whether a send may start. Sends start only in the first 30% of the window, which leaves them time to finish.
    pub(super) fn is_open(&self, now: Instant) -> bool {
        now < self.open_until
    }

    pub(super) fn cutoff(&self) -> Cutoff {
        self.cutoff.clone()
    }

    /// When a relay that has events to send should renew.
    pub(super) fn renew_at(&self) -> Instant {
        self.renew_at
    }

    /// Records the duration of a send that the sink answered.
    pub(super) fn sent(&mut self, took: Duration) {
        self.last_send = took;
    }

    /// Starts a renewal, and returns the length to request.
    pub(super) fn request(&mut self, now: Instant) -> Duration {
        self.requested = now;
        self.length = LENGTH_MIN.max(self.round_trip * ROUND_TRIPS).max(self.last_send * SENDS);
        self.length
    }

    /// The renewal has succeeded. As with the lease, the relay uses 90% of the time, because clock rates differ.
    pub(super) fn granted(&mut self, now: Instant) {
        self.open_until = self.open_until.max(self.requested + self.length * 3 / 10);
        let mut cutoff = self.cutoff.lock();
        *cutoff = (*cutoff).max(self.requested + self.length * 9 / 10);

        // Renew well before `open_until`, so that a busy relay does not have to stop sending.
        self.renew_at = self.requested + self.length / 6;
        self.round_trip = now - self.requested;
    }

    /// The renewal has failed.
    pub(super) fn retry_at(&mut self, time: Instant) {
        self.renew_at = time;
    }
}

impl Cutoff {
    fn lock(&self) -> MutexGuard<'_, Instant> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `send` until the cutoff, and returns `None` if that comes first. `send` is never polled after the cutoff,
    /// because a poll could transmit.
    pub(super) async fn limit<T>(&self, send: impl Future<Output = T>) -> Option<T> {
        let mut send = pin!(send);
        let mut timer = pin!(sleep_until(Instant::now()));

        poll_fn(|cx| {
            let cutoff = *self.lock();
            if Instant::now() >= cutoff {
                return Poll::Ready(None);
            }
            if let Poll::Ready(result) = send.as_mut().poll(cx) {
                return Poll::Ready(Some(result));
            }

            if timer.deadline() != cutoff {
                timer.as_mut().reset(cutoff);
            }
            timer.as_mut().poll(cx).map(|()| None)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn the_window_counts_from_the_request() {
        let start = Instant::now();
        let mut window = SendWindow::new(start);

        assert_eq!(window.request(start), ms(1_500));
        assert!(!window.is_open(start), "a request alone opens nothing");

        window.granted(start + ms(100));
        // Of the 1,500 ms, sends may start in the first 30%, and the renewal is due after a sixth.
        assert!(window.is_open(start + ms(449)) && !window.is_open(start + ms(450)));
        assert_eq!(window.renew_at(), start + ms(250));
    }

    #[test]
    fn the_length_follows_the_round_trip_and_the_sink() {
        let start = Instant::now();
        let mut window = SendWindow::new(start);

        window.request(start);
        window.granted(start + ms(600));
        // The reply came after the 450 ms in which sends may start. The next window lasts 12 round trips of 600 ms.
        assert!(!window.is_open(start + ms(600)));
        assert_eq!(window.request(start + ms(600)), ms(7_200));

        window.granted(start + ms(601));
        assert_eq!(window.request(start + ms(700)), ms(1_500));

        window.granted(start + ms(701));
        // The long window stays open until 600 + 30% of 7,200 = 2,760 ms.
        assert!(window.is_open(start + ms(2_700)), "a shorter window does not cut a longer one short");

        window.sent(ms(2_000));
        assert_eq!(window.request(start + ms(800)), ms(4_000));
    }

    #[tokio::test(start_paused = true)]
    async fn a_send_ends_with_the_last_window() {
        let start = Instant::now();
        let mut window = SendWindow::new(start);
        let cutoff = window.cutoff();
        assert_eq!(cutoff.limit(async { unreachable!("polled before the first window") }).await, None::<()>);

        window.request(start);
        window.granted(start);
        let renew = async {
            sleep(ms(1_000)).await;
            window.request(Instant::now());
            window.granted(Instant::now());
        };
        let (short, long, ()) = tokio::join!(cutoff.limit(sleep(ms(2_000))), cutoff.limit(sleep(ms(3_000))), renew);

        // The renewal at 1,000 ms moves the cutoff to 1,000 + 90% of 1,500 = 2,350 ms.
        assert_eq!((short, long, start.elapsed()), (Some(()), None, ms(2_350)));
    }
}
