//! Decides when the reader polls: about every millisecond while events arrive, and with a growing interval while none
//! do. If writers notify, an idle reader sleeps and polls only once a second.
//!
//! A busy reader holds the wake lease, which tells writers to skip `NOTIFY`. Before the reader sleeps, every
//! transaction that may have seen that lease must have ended (see `Mode::Closing`).
//!
//! This module does no I/O. Notifications come from `connection::listener`.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

/// The poll interval while events arrive. The timer rounds up to the next millisecond, so polls start 1.0 to 1.5 ms
/// apart. This costs half of that time in latency, and a fifth of a core.
const INTERVAL_BUSY: Duration = Duration::from_micros(500);
/// Under load the interval grows by factors of four, because polls and the resulting small broker batches take CPU from
/// writers. Its limit, within this range, follows the queueing delay: the average response time minus the shortest one
/// seen (round trip plus work). Squaring that delay separates a saturated machine from a merely busy one.
const INTERVAL_LOADED: RangeInclusive<Duration> = Duration::from_millis(4)..=Duration::from_millis(64);
const INTERVAL_PER_SQUARE_MS: f64 = 16.0;
/// The number of polls in the exponential moving average of the response time.
const AVERAGED_POLLS: u32 = 8;
/// The interval grows when a poll finds more than this many events per millisecond of the interval, and more than
/// `BURST_EVENTS`. It shrinks below half of this rate.
const LOAD_EVENTS_PER_MS: u128 = 3;
const BURST_EVENTS: u128 = 8;
/// The interval while awake and idle: about four polls a second. If writers cannot notify, an idle reader stays here.
const INTERVAL_IDLE: Duration = Duration::from_millis(260);
/// The interval while asleep. These polls find events that came without a notification, because another relay holds the
/// wake lease or the listener's connection was lost unnoticed.
const INTERVAL_ASLEEP: Duration = Duration::from_secs(1);
/// How long polls stay frequent after the last event.
const BUSY_FOR: Duration = Duration::from_millis(200);
/// How long after the last event the reader goes to sleep.
const AWAKE_FOR: Duration = Duration::from_secs(1);
/// The duration of the wake lease. After a relay crashes, writers skip `NOTIFY` for at most this long.
pub(super) const WAKE_LEASE: Duration = Duration::from_secs(5);
const WAKE_RENEW_INTERVAL: Duration = Duration::from_secs(1);

/// What to do with the wake lease before the next poll.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WakeAction {
    None,
    /// Extend the wake lease, so that writers skip `NOTIFY`.
    Hold,
    /// End the wake lease, then take a transaction id and give it to `closing`.
    Release,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Awake,
    /// The wake lease is released. Writers that still saw it have transaction ids below this one, and the reader sleeps
    /// once all of them have ended.
    Closing(u64),
    Asleep,
}

#[derive(Debug)]
pub(super) struct PollPacer {
    mode: Mode,
    interval: Duration,
    /// The shortest interval. It is scaled so that all shards of a stream, and all readers of a process, together poll
    /// as often as a single reader would.
    interval_min: Duration,
    shards: u32,
    /// The moving average of a poll's response time.
    response_mean: Duration,
    response_min: Duration,
    last_event: Instant,
    wake_renewed_at: Option<Instant>,
}

impl PollPacer {
    pub(super) fn new(now: Instant, shards: u32) -> PollPacer {
        let interval_min = shortest_interval(shards);
        PollPacer {
            mode: Mode::Awake,
            interval: interval_min,
            interval_min,
            shards,
            response_mean: Duration::ZERO,
            response_min: Duration::MAX,
            last_event: now,
            wake_renewed_at: None,
        }
    }

    /// Scales the shortest interval: this process has `readers` on the database, and this one reads for `feeds` of
    /// them.
    pub(super) fn set_readers(&mut self, readers: u32, feeds: u32) {
        self.interval_min = shortest_interval(self.shards.div_ceil(feeds).max(readers.saturating_sub(feeds - 1)));
    }

    /// The time from the start of the last poll to the start of the next.
    pub(super) fn interval(&self) -> Duration {
        self.interval
    }

    /// Keeps the reader awake while other shards receive events. Their relays hold the wake lease, so the next event
    /// for this shard may come without a notification.
    pub(super) fn on_other_shard_events(&mut self, now: Instant) {
        if self.shards > 1 {
            (self.mode, self.last_event) = (Mode::Awake, now);
        }
    }

    /// Records a poll's response time and number of events. `xmin` is the oldest running transaction in its snapshot.
    pub(super) fn polled(
        &mut self,
        now: Instant,
        took: Duration,
        found: usize,
        xmin: u64,
        listening: bool,
    ) -> WakeAction {
        self.response_mean = (self.response_mean * (AVERAGED_POLLS - 1) + took) / AVERAGED_POLLS;
        self.response_min = self.response_min.min(took);
        if found > 0 {
            let interval = self.interval_under_load(found);
            let steady = self.mode == Mode::Awake; // a lone event is not worth two writes
            (self.mode, self.interval, self.last_event) = (Mode::Awake, interval, now);
            return if steady { self.on_events(now) } else { WakeAction::None };
        }
        let quiet = now.saturating_duration_since(self.last_event);
        match self.mode {
            Mode::Closing(barrier) if listening && xmin >= barrier => {
                (self.mode, self.interval) = (Mode::Asleep, INTERVAL_ASLEEP);
            }
            Mode::Asleep if listening => {}
            Mode::Awake if listening && quiet >= AWAKE_FOR => {
                self.wake_renewed_at = None;
                return WakeAction::Release;
            }
            _ => {
                if !listening {
                    self.mode = Mode::Awake;
                }
                self.interval =
                    if quiet < BUSY_FOR { self.interval_min } else { (self.interval * 2).min(INTERVAL_IDLE) };
            }
        }
        WakeAction::None
    }

    /// The interval after a poll that found events. It changes in steps of four, because one poll may be an outlier.
    fn interval_under_load(&self, found: usize) -> Duration {
        let (least, most) = INTERVAL_LOADED.into_inner();
        let least = least.max(self.interval_min);
        let waited_ms = self.response_mean.saturating_sub(self.response_min).as_secs_f64() * 1e3;
        let limit = Duration::from_secs_f64(waited_ms.powi(2) * INTERVAL_PER_SQUARE_MS / 1e3).clamp(least, most);
        if self.interval > most {
            return self.interval_min;
        }
        let (found, load) = (found as u128, LOAD_EVENTS_PER_MS * self.interval.as_micros() / 1000);
        if found > load.max(BURST_EVENTS) {
            (self.interval * 4).min(limit)
        } else if found < load / 2 {
            Some(self.interval / 4).filter(|less| *less >= least / 2).unwrap_or(self.interval_min)
        } else {
            self.interval.min(limit)
        }
    }

    /// Records that events are arriving, and returns `Hold` if the wake lease is due for renewal.
    pub(super) fn on_events(&mut self, now: Instant) -> WakeAction {
        self.last_event = now;
        if self.wake_renewed_at.is_some_and(|at| now.saturating_duration_since(at) < WAKE_RENEW_INTERVAL) {
            return WakeAction::None;
        }
        self.wake_renewed_at = Some(now);
        WakeAction::Hold
    }

    /// Records that the wake lease was released. The id `transaction` must be taken after the release.
    pub(super) fn closing(&mut self, transaction: u64) {
        self.mode = Mode::Closing(transaction);
    }
}

fn shortest_interval(readers: u32) -> Duration {
    INTERVAL_BUSY.saturating_mul(readers.max(1)).min(*INTERVAL_LOADED.end())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn polls_become_rarer_and_then_writers_must_wake() {
        let start = Instant::now();
        let mut pacer = PollPacer::new(start, 1);
        assert_eq!(pacer.polled(start, MS, 1, 100, true), WakeAction::Hold);
        assert_eq!(pacer.polled(start + MS, MS, 1, 100, true), WakeAction::None, "the wake lease was just extended");
        assert_eq!(pacer.polled(start + 100 * MS, MS, 0, 100, true), WakeAction::None);
        assert_eq!(pacer.interval(), INTERVAL_BUSY);
        for n in 0..20 {
            assert_eq!(pacer.polled(start + (400 + n) * MS, MS, 0, 100, true), WakeAction::None);
        }
        assert_eq!(pacer.interval(), INTERVAL_IDLE);
        assert_eq!(pacer.polled(start + 1150 * MS, MS, 0, 100, true), WakeAction::Release);
        pacer.closing(105);
        assert_eq!(pacer.polled(start + 1200 * MS, MS, 0, 104, true), WakeAction::None);
        assert_eq!(pacer.interval(), INTERVAL_IDLE, "a transaction that may skip NOTIFY is still running");
        assert_eq!(pacer.polled(start + 1300 * MS, MS, 0, 105, true), WakeAction::None);
        assert_eq!(pacer.interval(), INTERVAL_ASLEEP);
        assert_eq!(
            pacer.polled(start + 60_000 * MS, MS, 1, 200, true),
            WakeAction::None,
            "one event is not worth a wake lease"
        );
        assert_eq!(pacer.polled(start + 60_002 * MS, MS, 1, 200, true), WakeAction::Hold);
        assert_eq!(pacer.interval(), INTERVAL_BUSY);
    }

    #[test]
    fn polls_are_rarer_under_load_and_as_frequent_as_before_after_it() {
        let start = Instant::now();
        let mut pacer = PollPacer::new(start, 1);
        let mut intervals = |took: Duration, found: &[usize]| -> Vec<f64> {
            found
                .iter()
                .map(|n| (pacer.polled(start, took, *n, 100, true), pacer.interval().as_secs_f64() * 1e3).1)
                .collect()
        };
        assert_eq!(intervals(MS / 2, &[1, 8, 3, 1]), [0.5, 0.5, 0.5, 0.5], "a thousand a second and a small burst");
        assert_eq!(intervals(MS / 2, &[40, 4, 1, 1]), [2.0, 2.0, 0.5, 0.5], "a large burst");
        assert_eq!(
            intervals(MS / 2, &[9, 20, 40, 40]),
            [2.0, 4.0, 4.0, 4.0],
            "five thousand a second, with spare capacity"
        );
        let full = intervals(3 * MS, &[300; 20]);
        assert!(full.is_sorted() && full[0] < 10.0, "one slow response may be an outlier: {full:?}");
        assert_eq!(full[19], 64.0, "the machine is saturated");
        assert_eq!(intervals(MS / 2, &[100, 60, 10, 2]), [64.0, 16.0, 4.0, 0.5], "the load falls");
        assert_eq!(intervals(MS / 2, &[300; 20])[19], 4.0, "the machine has spare capacity again");
    }

    #[test]
    fn a_shard_without_events_rests_only_when_the_others_do() {
        let start = Instant::now();
        for shards in [1, 4] {
            let mut pacer = PollPacer::new(start, shards);
            for n in 1..60 {
                pacer.on_other_shard_events(start + n * 100 * MS);
                let wake_action = pacer.polled(start + n * 100 * MS, MS, 0, 100, true);
                assert_eq!(wake_action == WakeAction::Release, shards == 1 && n >= 10, "{shards} shards, {n}");
            }
            assert_eq!(pacer.interval() == INTERVAL_BUSY * 4, shards == 4, "together they poll as often as one");
        }
    }

    #[test]
    fn without_a_listener_nobody_rests() {
        let start = Instant::now();
        let mut pacer = PollPacer::new(start, 1);
        for n in 0..40 {
            assert_eq!(pacer.polled(start + n * 100 * MS, MS, 0, 100, false), WakeAction::None);
        }
        assert_eq!(pacer.interval(), INTERVAL_IDLE);
        pacer.polled(start + 5000 * MS, MS, 0, 100, true);
        pacer.closing(100);
        pacer.polled(start + 5300 * MS, MS, 0, 100, true);
        assert_eq!(pacer.interval(), INTERVAL_ASLEEP);
        pacer.polled(start + 5400 * MS, MS, 0, 100, false);
        assert_eq!(pacer.interval(), INTERVAL_IDLE, "the listener is lost");
    }
}
