//! Plans when the writers of `peers` and `polling` commit their events: at random times, in phases of different rates.

use super::Scale;
use postbox_engine::Rng;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The number of writer connections.
pub(super) const WRITERS: u64 = 8;
const TIME: Duration = Duration::from_secs(10);
/// The unmeasured time after the conditions have changed.
const SETTLE: Duration = Duration::from_secs(1);

pub(super) struct Phase {
    pub(super) rate: u64,
    pub(super) measured: Range<Instant>,
}

pub(super) struct Schedule {
    pub(super) phases: Vec<Phase>,
    /// When each event is written, in ascending order.
    pub(super) times: Arc<[Instant]>,
}

impl Schedule {
    /// Begins in a second, which lets the writers connect. The first phase is longer by `warm_up`.
    pub(super) fn new(rates: impl IntoIterator<Item = u64>, warm_up: Duration, scale: Scale) -> Schedule {
        let mut random = Rng::new(1);
        let mut phases = Vec::new();
        let mut times = Vec::new();
        let mut start = Instant::now() + SETTLE;

        for rate in rates {
            let unmeasured = scale.pause(if phases.is_empty() { warm_up } else { SETTLE });
            let measured = scale.time(TIME);

            for length in [unmeasured, measured] {
                let micros = length.as_micros() as u64;
                times.extend(
                    (0..rate * micros / 1_000_000).map(|_| start + Duration::from_micros(random.below(micros))),
                );
                start += length;
            }
            phases.push(Phase { rate, measured: start - measured..start });
        }

        // Each writer stays connected for a last event, because the CPU time of ended sessions would be counted.
        times.extend((0..WRITERS).map(|_| start + SETTLE / 2));
        times.sort();
        Schedule { phases, times: times.into() }
    }

    pub(super) fn events(&self) -> u64 {
        self.times.len() as u64
    }

    /// The numbers of the events that are written while a phase is measured.
    pub(super) fn events_in(&self, phase: &Phase) -> Range<u64> {
        let first_at = |time: Instant| self.times.partition_point(|due| *due < time) as u64;
        first_at(phase.measured.start)..first_at(phase.measured.end)
    }

    pub(super) fn due(&self) -> impl Fn(u64) -> Instant + Clone + Send + use<> {
        let times = self.times.clone();
        move |n| times[n as usize]
    }
}
