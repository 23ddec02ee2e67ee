//! Plans when the writers of the benchmarks `peers` and `polling` commit: at random times, in phases of different rates.

use super::Scale;
use postbox_engine::Rng;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The number of writer connections.
pub(super) const WRITERS: u64 = 8;
/// The measured part of each phase in a full run.
const TIME: Duration = Duration::from_secs(10);
/// The unmeasured time after the conditions have changed.
const SETTLE: Duration = Duration::from_secs(1);

pub(super) struct Phase {
    /// Events per second, of all writers together.
    pub(super) rate: u64,
    pub(super) measured: Range<Instant>,
}

pub(super) struct Schedule {
    pub(super) phases: Vec<Phase>,
    /// When each event is written, in ascending order.
    pub(super) times: Arc<[Instant]>,
}

impl Schedule {
    /// Begins in a second, which lets the writers connect. The first phase starts with `warm_up` instead of `SETTLE`.
    pub(super) fn new(rates: impl IntoIterator<Item = u64>, warm_up: Duration, scale: Scale) -> Schedule {
        let mut random = Rng::new(1);
        let mut phases = Vec::new();
        let mut times = Vec::new();
        let mut start = Instant::now() + SETTLE;

        for rate in rates {
            // `--small` shortens both periods, and `--seconds` sets only the measured one.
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

        // A last event keeps each writer connected until the measurement is over. The meter counts the CPU time of all
        // PostgreSQL sessions that have ended, so it would charge a writer's time to the relay.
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
