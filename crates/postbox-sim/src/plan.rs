//! Derives the parameters of a run from its seed: relays, writers, sizes, timings and fault rates. Each seed disables
//! some kinds of fault entirely, so that the other kinds are also tested in isolation.
//!
//! The order of the random draws defines what a seed means, and tests rely on known seeds. Each `with_` variation
//! therefore derives its choice from the seed, and leaves the run's generator alone.

use crate::TakeoverBug;
use postbox_engine::{DeadPolicy, Rng};
use std::ops::Range;
use std::time::Duration;

/// How the sink treats the order of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SinkKind {
    /// Like an idempotent Kafka producer: a key has several ordered messages in flight, and a failure also fails the
    /// later ones.
    Pipelined,
    /// Like a webhook: each message is sent independently.
    Single,
}

/// A probability in thousandths.
pub(crate) type PerMille = u64;

/// Fault rates. They apply only during the fault phase.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Faults {
    /// A database call fails.
    pub(crate) database: PerMille,
    pub(crate) database_slow: PerMille,
    /// This field and the next three are the rates of the matching `SendErrorKind` variants.
    pub(crate) failed: PerMille,
    pub(crate) rejected: PerMille,
    pub(crate) unavailable: PerMille,
    pub(crate) unknown: PerMille,
    /// A send hangs.
    pub(crate) hang: PerMille,
    /// `crash`, `pause` and `stop` apply each time a supervisor draws the next fault for its process.
    pub(crate) crash: PerMille,
    pub(crate) pause: PerMille,
    pub(crate) stop: PerMille,
}

/// The parameters of one run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) relays: u64,
    pub(crate) shards: usize,
    /// The number of reshards during the fault phase.
    pub(crate) reshards: u64,
    /// The number of aggregates.
    pub(crate) keys: u64,
    pub(crate) writers: u64,
    pub(crate) transactions: u64,
    /// The bound on a writer's pauses.
    pub(crate) writer_pause: u64,
    pub(crate) sink: SinkKind,
    /// The bound on the broker's ordinary response time, in milliseconds.
    pub(crate) latency_max: u64,
    pub(crate) policy: DeadPolicy,
    /// Whether the stream halts while an event is dead.
    pub(crate) halts: bool,
    pub(crate) batch_max: usize,
    pub(crate) bytes_max: usize,
    pub(crate) in_flight_max: usize,
    /// The relay's in-flight limit in events. The next field is the limit in bytes.
    pub(crate) events_max: usize,
    pub(crate) claimed_bytes_max: usize,
    /// The most events that one read of the outbox returns.
    pub(crate) page_max: usize,
    pub(crate) lease: Duration,
    /// Whether the database supports early takeover.
    pub(crate) early_takeover: bool,
    pub(crate) takeover_bug: Option<TakeoverBug>,
    /// Present if the outbox is read as a change log. The value is `ChangeReader::HOLDS_LOG`, which is true for the WAL.
    pub(crate) capture: Option<bool>,
    pub(crate) retry_base: Duration,
    pub(crate) retry_pause_max: Duration,
    pub(crate) attempts_max: u32,
    pub(crate) send_timeout: Duration,
    pub(crate) drain_timeout: Duration,
    /// The speed of the database clock, in thousandths of the relays' clock speed.
    pub(crate) clock: u64,
    pub(crate) faults: Faults,
    /// This field and the next four are the rates of the matching `EventKind` variants.
    pub(crate) poison: PerMille,
    pub(crate) flaky: PerMille,
    pub(crate) unroutable: PerMille,
    pub(crate) ignored: PerMille,
    /// Events that crash the relay that sends them.
    pub(crate) killers: PerMille,
    /// The rate of events with a future `available_at`, which is at most `delay_max` milliseconds away.
    pub(crate) delayed: PerMille,
    pub(crate) delay_max: u64,
    /// The length of the fault phase in milliseconds.
    pub(crate) fault_phase_ms: u64,
    /// The start and end of each outage, in milliseconds.
    pub(crate) broker_down: Vec<Range<u64>>,
    pub(crate) database_down: Vec<Range<u64>>,
    /// The longest interval between admin operations, in milliseconds. Zero disables the operator.
    pub(crate) operator_pause: u64,
}

impl Plan {
    pub(crate) fn new(rng: &mut Rng) -> Plan {
        let fault_phase_max = pick(rng, &[4_000, 12_000, 30_000]);
        let fault_phase_ms = between(rng, 2_000, fault_phase_max);

        // A value that is repeated in a list is drawn more often. The fixed values are defaults for the `with_` variations.
        Plan {
            relays: between(rng, 1, 3),
            shards: pick(rng, &[1, 1, 1, 2, 3, 4]),
            reshards: pick(rng, &[0, 0, 0, 1, 2]),
            keys: pick(rng, &[1, 2, 4, 12, 40]),
            writers: between(rng, 1, 4),
            transactions: pick(rng, &[1, 4, 12, 40, 80]),
            writer_pause: pick(rng, &[0, 5, 60, 900]),
            sink: pick(rng, &[SinkKind::Pipelined, SinkKind::Single]),
            policy: pick(rng, &[DeadPolicy::Skip, DeadPolicy::Skip, DeadPolicy::Block]),
            latency_max: 8,
            halts: false,
            batch_max: pick(rng, &[1, 2, 5, 16]),
            bytes_max: pick(rng, &[1, 700, 1 << 20, 1 << 20]),
            in_flight_max: pick(rng, &[1, 2, 5]),
            events_max: pick(rng, &[1, 4, 16, 64]),
            claimed_bytes_max: pick(rng, &[1, 1_000, 1 << 20, 1 << 20]),
            page_max: pick(rng, &[1, 3, 10, 50]),
            lease: millis(rng, 1_500, 10_000),
            early_takeover: false,
            takeover_bug: None,
            capture: None,
            retry_base: millis(rng, 5, 300),
            retry_pause_max: millis(rng, 100, 5_000),
            attempts_max: u32::try_from(between(rng, 1, 5)).expect("at most five"),
            send_timeout: millis(rng, 500, 5_000),
            drain_timeout: millis(rng, 300, 3_000),
            clock: pick(rng, &[960, 1_000, 1_000, 1_040]),
            faults: Faults::new(rng),
            poison: pick(rng, &[0, 0, 20, 60, 200]),
            flaky: optional_rate(rng, 200),
            unroutable: optional_rate(rng, 40),
            // A separate generator keeps the known seeds of rare bugs valid.
            ignored: optional_rate(&mut Rng::new(fault_phase_ms), 200),
            killers: 0,
            delayed: pick(rng, &[0, 0, 100, 400]),
            delay_max: pick(rng, &[30, 300, 8_000]),
            fault_phase_ms,
            broker_down: outages(rng, fault_phase_ms),
            database_down: outages(rng, fault_phase_ms),
            operator_pause: pick(rng, &[0, 0, 400, 4_000]),
        }
    }

    /// Enables halting in a third of the runs with the `block` policy. Half of those have no database faults or pauses,
    /// so relays must notice a halt promptly.
    pub(crate) fn with_halts(self, seed: u64) -> Plan {
        let mut rng = Rng::new(!seed);
        let halts = self.policy == DeadPolicy::Block && rng.below(3) == 0;
        if !halts || rng.below(2) == 0 {
            return Plan { halts, ..self };
        }

        let faults = Faults { database: 0, database_slow: 0, pause: 0, ..self.faults };
        Plan { halts, faults, database_down: Vec::new(), ..self }
    }

    /// Slows the broker down in half of the runs that send one message per key, so that relays park keys under faults.
    pub(crate) fn with_slow_keys(self, seed: u64) -> Plan {
        // The variations alter the seed in different ways, so that they do not all choose the same runs.
        let slow = self.sink == SinkKind::Single && Rng::new(seed ^ 0x510e).below(2) == 0;
        Plan { latency_max: if slow { 400 } else { self.latency_max }, ..self }
    }

    /// Enables early takeover in half of the runs.
    pub(crate) fn with_early_takeover(self, seed: u64, takeover_bug: Option<TakeoverBug>) -> Plan {
        Plan { early_takeover: Rng::new(seed ^ 0xea41).below(2) == 0, takeover_bug, ..self }
    }

    /// Whether no fault can delay a relay's polls of the database.
    pub(crate) fn polls_reliably(&self) -> bool {
        let Faults { database, database_slow, pause, .. } = self.faults;
        database + database_slow + pause == 0 && self.database_down.is_empty()
    }

    /// Adds crash-inducing events to one run in eight, and disables other crashes there. Repeated unrelated crashes
    /// with the same single event in flight would be indistinguishable from a poison event.
    pub(crate) fn with_killers(self, seed: u64) -> Plan {
        let mut rng = Rng::new(seed);
        if rng.below(8) > 0 {
            return self;
        }

        let faults = Faults { crash: 0, pause: 0, database: 0, ..self.faults };
        Plan { killers: between(&mut rng, 5, 40), faults, database_down: Vec::new(), ..self }
    }

    /// Reads the outbox as a change log in half of the runs that have one shard throughout.
    pub(crate) fn with_capture(self, seed: u64) -> Plan {
        let is_possible = self.shards == 1 && self.reshards == 0 && self.takeover_bug.is_none();
        let is_chosen = seed % 4 < 2;
        let holds_log = seed % 4 == 1;
        Plan { capture: (is_possible && is_chosen).then_some(holds_log), ..self }
    }
}

impl Faults {
    fn new(rng: &mut Rng) -> Faults {
        Faults {
            database: pick(rng, &[0, 0, 5, 40, 150]),
            database_slow: optional_rate(rng, 60),
            failed: optional_rate(rng, 80),
            rejected: optional_rate(rng, 30),
            unavailable: optional_rate(rng, 60),
            unknown: optional_rate(rng, 60),
            hang: optional_rate(rng, 30),
            crash: optional_rate(rng, 300),
            pause: optional_rate(rng, 300),
            stop: optional_rate(rng, 200),
        }
    }
}

/// From `low` to `high`, both included.
pub(crate) fn between(rng: &mut Rng, low: u64, high: u64) -> u64 {
    low + rng.below(high - low + 1)
}

pub(crate) fn millis(rng: &mut Rng, low: u64, high: u64) -> Duration {
    Duration::from_millis(between(rng, low, high))
}

pub(crate) fn chance(rng: &mut Rng, per_mille: PerMille) -> bool {
    rng.below(1_000) < per_mille
}

pub(crate) fn pick<T: Copy>(rng: &mut Rng, from: &[T]) -> T {
    from[usize::try_from(rng.below(from.len() as u64)).expect("an index")]
}

/// Draws a rate that is zero for half of the seeds.
fn optional_rate(rng: &mut Rng, per_mille_max: PerMille) -> PerMille {
    if chance(rng, 500) { 0 } else { between(rng, 1, per_mille_max) }
}

/// Draws up to two outages within the fault phase.
fn outages(rng: &mut Rng, fault_phase_ms: u64) -> Vec<Range<u64>> {
    let count = pick(rng, &[0, 0, 1, 2]);
    let outage = |rng: &mut Rng| {
        let from = rng.below(fault_phase_ms);
        let until = from + between(rng, 100, 8_000);
        from..until.min(fault_phase_ms)
    };
    (0..count).map(|_| outage(rng)).collect()
}
