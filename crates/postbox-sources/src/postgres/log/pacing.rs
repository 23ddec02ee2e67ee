//! When to poll: each millisecond or so while events come, ever less often while none does, and once a second asleep, when writers
//! notify. Before sleeping, every transaction that may have been told not to notify must have ended: see `Closing`.
//! This module does no I/O. Notifications come from `connection::listener`.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

/// Between polls while events come: the timer rounds up to the next millisecond, so that polls begin 1.0 to 1.5 ms apart.
/// Half of that is the price in latency, and a fifth of a core that in CPU.
const PAUSE_BUSY: Duration = Duration::from_micros(500);
/// Under load it grows, by steps of four, to what the machine leaves: each poll, and the small batches that the broker gets of
/// it, take from the writers what they need to commit. How full the machine is shows in how long answers take of late beyond the
/// shortest one ever (the way there and back, and the work): the square of that tells a full one from one that is at work.
const PAUSE_LOADED: RangeInclusive<Duration> = Duration::from_millis(4)..=Duration::from_millis(64);
const PAUSE_PER_SQUARE_MS: f64 = 16.0;
/// Of how many answers the time is averaged, the newest counting most.
const ANSWERS: u32 = 8;
/// Load is more than `LOAD` events for each millisecond of the pause, and more than a `BURST`; less than half of it is none.
const LOAD: u128 = 3;
const BURST: u128 = 8;
/// Between polls while awake and idle, also for ever where writers cannot notify: four statements a second.
const PAUSE_IDLE: Duration = Duration::from_millis(260);
/// Between polls asleep: for what no notification tells (another relay's wake lease, a lost listener not seen yet).
const PAUSE_ASLEEP: Duration = Duration::from_secs(1);
/// So long after the last event polls stay frequent.
const BUSY_FOR: Duration = Duration::from_millis(200);
/// So long after the last event the reader goes to sleep.
const AWAKE_FOR: Duration = Duration::from_secs(1);
/// How far the wake lease is set ahead: a dead relay's writers stay silent so long.
pub(super) const WAKE_LEASE: Duration = Duration::from_secs(5);
const HOLD_AGAIN: Duration = Duration::from_secs(1);

/// What to do beside the next poll.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WakeAction {
    None,
    /// Set the wake lease ahead: nobody needs to notify.
    Hold,
    /// End the wake lease, then take a transaction id and give it to `closing`.
    Release,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Awake,
    /// Writers notify from now on. Those that looked before had a transaction id below this: sleep once all of them ended.
    Closing(u64),
    Asleep,
}

#[derive(Debug)]
pub(super) struct PollPacer {
    mode: Mode,
    pause: Duration,
    /// The shortest: all shards of a stream, and all readers of a process, together poll as often as one would.
    busy: Duration,
    shards: u32,
    /// How long an answer takes of late, and the shortest.
    took: Duration,
    took_least: Duration,
    last_event: Instant,
    held: Option<Instant>,
}

impl PollPacer {
    pub(super) fn new(now: Instant, shards: u32) -> PollPacer {
        let busy = busy(shards);
        PollPacer {
            mode: Mode::Awake,
            pause: busy,
            busy,
            shards,
            took: Duration::ZERO,
            took_least: Duration::MAX,
            last_event: now,
            held: None,
        }
    }

    /// So many readers of this process share the database, and this one reads for `feeds` of them.
    pub(super) fn beside(&mut self, readers: u32, feeds: u32) {
        self.busy = busy(self.shards.div_ceil(feeds).max(readers.saturating_sub(feeds - 1)));
    }

    /// How long after the begin of the last poll the next one is due.
    pub(super) fn pause(&self) -> Duration {
        self.pause
    }

    /// Somebody writes, and not for this shard. The next event may be ours, and its writer silent, since another shard's relay
    /// holds the wake lease: nobody sleeps while anybody is busy.
    pub(super) fn others(&mut self, now: Instant) {
        if self.shards > 1 {
            (self.mode, self.last_event) = (Mode::Awake, now);
        }
    }

    /// Takes in a poll whose answer `took` so long and that found so many events. `xmin`: the oldest transaction that its snapshot has
    /// running.
    pub(super) fn polled(
        &mut self,
        now: Instant,
        took: Duration,
        found: usize,
        xmin: u64,
        listening: bool,
    ) -> WakeAction {
        self.took = (self.took * (ANSWERS - 1) + took) / ANSWERS;
        self.took_least = self.took_least.min(took);
        if found > 0 {
            let pause = self.loaded(found);
            let steady = self.mode == Mode::Awake; // a lone event is not worth two writes
            (self.mode, self.pause, self.last_event) = (Mode::Awake, pause, now);
            return if steady { self.busy(now) } else { WakeAction::None };
        }
        let quiet = now.saturating_duration_since(self.last_event);
        match self.mode {
            Mode::Closing(barrier) if listening && xmin >= barrier => {
                (self.mode, self.pause) = (Mode::Asleep, PAUSE_ASLEEP);
            }
            Mode::Asleep if listening => {}
            Mode::Awake if listening && quiet >= AWAKE_FOR => {
                self.held = None;
                return WakeAction::Release;
            }
            _ => {
                if !listening {
                    self.mode = Mode::Awake;
                }
                self.pause = if quiet < BUSY_FOR { self.busy } else { (self.pause * 2).min(PAUSE_IDLE) };
            }
        }
        WakeAction::None
    }

    /// The pause after a poll that found so many events: four times as long or as short as before, since one poll may lie.
    fn loaded(&self, found: usize) -> Duration {
        let (least, most) = PAUSE_LOADED.into_inner();
        let least = least.max(self.busy);
        let waited_ms = self.took.saturating_sub(self.took_least).as_secs_f64() * 1e3;
        let left = Duration::from_secs_f64(waited_ms.powi(2) * PAUSE_PER_SQUARE_MS / 1e3).clamp(least, most);
        if self.pause > most {
            return self.busy;
        }
        let (found, load) = (found as u128, LOAD * self.pause.as_micros() / 1000);
        if found > load.max(BURST) {
            (self.pause * 4).min(left)
        } else if found < load / 2 {
            Some(self.pause / 4).filter(|less| *less >= least / 2).unwrap_or(self.busy)
        } else {
            self.pause.min(left)
        }
    }

    /// While events come: whether the wake lease is due again.
    pub(super) fn busy(&mut self, now: Instant) -> WakeAction {
        self.last_event = now;
        if self.held.is_some_and(|at| now.saturating_duration_since(at) < HOLD_AGAIN) {
            return WakeAction::None;
        }
        self.held = Some(now);
        WakeAction::Hold
    }

    /// The wake lease is ended; `transaction` was taken after that.
    pub(super) fn closing(&mut self, transaction: u64) {
        self.mode = Mode::Closing(transaction);
    }
}

fn busy(readers: u32) -> Duration {
    PAUSE_BUSY.saturating_mul(readers.max(1)).min(*PAUSE_LOADED.end())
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
        assert_eq!(pacer.polled(start + MS, MS, 1, 100, true), WakeAction::None, "held a moment ago");
        assert_eq!(pacer.polled(start + 100 * MS, MS, 0, 100, true), WakeAction::None);
        assert_eq!(pacer.pause(), PAUSE_BUSY);
        for n in 0..20 {
            assert_eq!(pacer.polled(start + (400 + n) * MS, MS, 0, 100, true), WakeAction::None);
        }
        assert_eq!(pacer.pause(), PAUSE_IDLE);
        assert_eq!(pacer.polled(start + 1150 * MS, MS, 0, 100, true), WakeAction::Release);
        pacer.closing(105);
        assert_eq!(pacer.polled(start + 1200 * MS, MS, 0, 104, true), WakeAction::None);
        assert_eq!(pacer.pause(), PAUSE_IDLE, "a transaction that may stay silent is still running");
        assert_eq!(pacer.polled(start + 1300 * MS, MS, 0, 105, true), WakeAction::None);
        assert_eq!(pacer.pause(), PAUSE_ASLEEP);
        assert_eq!(
            pacer.polled(start + 60_000 * MS, MS, 1, 200, true),
            WakeAction::None,
            "one event is not worth a hold"
        );
        assert_eq!(pacer.polled(start + 60_002 * MS, MS, 1, 200, true), WakeAction::Hold);
        assert_eq!(pacer.pause(), PAUSE_BUSY);
    }

    #[test]
    fn polls_are_rarer_under_load_and_as_frequent_as_before_after_it() {
        let start = Instant::now();
        let mut pacer = PollPacer::new(start, 1);
        let mut pauses = |took: Duration, found: &[usize]| -> Vec<f64> {
            found
                .iter()
                .map(|n| (pacer.polled(start, took, *n, 100, true), pacer.pause().as_secs_f64() * 1e3).1)
                .collect()
        };
        assert_eq!(pauses(MS / 2, &[1, 8, 3, 1]), [0.5, 0.5, 0.5, 0.5], "a thousand a second and a small burst");
        assert_eq!(pauses(MS / 2, &[40, 4, 1, 1]), [2.0, 2.0, 0.5, 0.5], "a large burst");
        assert_eq!(
            pauses(MS / 2, &[9, 20, 40, 40]),
            [2.0, 4.0, 4.0, 4.0],
            "five thousand a second, where there is room"
        );
        let full = pauses(3 * MS, &[300; 20]);
        assert!(full.is_sorted() && full[0] < 10.0, "one slow answer may lie: {full:?}");
        assert_eq!(full[19], 64.0, "and where the machine is full");
        assert_eq!(pauses(MS / 2, &[100, 60, 10, 2]), [64.0, 16.0, 4.0, 0.5], "there is less to do");
        assert_eq!(pauses(MS / 2, &[300; 20])[19], 4.0, "there is room again");
    }

    #[test]
    fn a_shard_without_events_rests_only_when_the_others_do() {
        let start = Instant::now();
        for shards in [1, 4] {
            let mut pacer = PollPacer::new(start, shards);
            for n in 1..60 {
                pacer.others(start + n * 100 * MS);
                let wake_action = pacer.polled(start + n * 100 * MS, MS, 0, 100, true);
                assert_eq!(wake_action == WakeAction::Release, shards == 1 && n >= 10, "{shards} shards, {n}");
            }
            assert_eq!(pacer.pause() == PAUSE_BUSY * 4, shards == 4, "together they poll as often as one");
        }
    }

    #[test]
    fn without_a_listener_nobody_rests() {
        let start = Instant::now();
        let mut pacer = PollPacer::new(start, 1);
        for n in 0..40 {
            assert_eq!(pacer.polled(start + n * 100 * MS, MS, 0, 100, false), WakeAction::None);
        }
        assert_eq!(pacer.pause(), PAUSE_IDLE);
        pacer.polled(start + 5000 * MS, MS, 0, 100, true);
        pacer.closing(100);
        pacer.polled(start + 5300 * MS, MS, 0, 100, true);
        assert_eq!(pacer.pause(), PAUSE_ASLEEP);
        pacer.polled(start + 5400 * MS, MS, 0, 100, false);
        assert_eq!(pacer.pause(), PAUSE_IDLE, "the listener is lost");
    }
}
