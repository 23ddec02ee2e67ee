//! A deterministic simulator for the relay engine. It runs the real [`postbox_engine::Relay`] and
//! [`postbox_engine::LogSource`] against an in-memory database and broker, in virtual time. Some runs put the real
//! `CaptureLog` of the WAL, MongoDB and DynamoDB sources between the two.
//!
//! Each seed produces one run in two phases. The fault phase injects crashes, pauses, partial failures, outages and
//! poison events, and tests safety: no invariant may be violated. The recovery phase stops the faults and tests
//! liveness: every event must be settled.
//!
//! The same seed always produces the same trace. Start reading at `run.rs`; the invariants are in `check.rs`.

#![allow(missing_docs, reason = "internal test crate: self-explanatory items are undocumented")]

mod capture;
mod check;
mod group;
mod log;
mod operator;
mod plan;
mod process;
mod run;
mod sink;
mod takeover;
mod watch;
mod world;

pub use postbox_engine::planted::Bug;
pub use takeover::TakeoverBug;

use serde::Serialize;
use std::fmt;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The kind of a trace step. The variants' order is part of the trace hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Commit,
    Acquire,
    Renew,
    Release,
    /// The database stored a relay's settlements.
    Record,
    Hold,
    /// The database refused a relay whose lease term was over.
    Fenced,
    Send,
    /// The broker stored a message.
    Accept,
    Reject,
    Fail,
    /// The sink returned a message's outcome to the relay.
    Answer,
    Start,
    Crash,
    Pause,
    Resume,
    Stop,
    Recovery,
    Reshard,
    Admin,
    Disconnect,
}

/// The combined results of a range of seeds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Summary {
    pub seeds: u64,
    #[serde(flatten)]
    pub stats: Stats,
    /// A hash of all traces. It is identical for the same seeds and code.
    pub trace: u64,
}

impl Summary {
    /// Merges in the results of other seeds.
    pub fn add(&mut self, other: &Summary) {
        self.seeds += other.seeds;
        self.stats.add(&other.stats);
        // A sum does not depend on the order in which the threads finish their seeds.
        self.trace = self.trace.wrapping_add(other.trace);
    }
}

/// Counters summed over runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Stats {
    pub events: u64,
    pub sends: u64,
    pub deliveries: u64,
    pub lost: u64,
    pub reordered: u64,
    pub duplicated: u64,
    pub dead: u64,
    pub crashes: u64,
    /// The number of times that a relay's process was frozen. This is unrelated to `postbox pause`.
    pub pauses: u64,
    pub stops: u64,
    pub lease_terms: u64,
    /// Renewals that succeeded after a failed renewal in the same lease term.
    pub renewed_late: u64,
    /// Held rows that admin operations changed or created.
    pub acts: u64,
    /// Relay crashes caused by a poison event.
    pub killed: u64,
    /// The number of times that the stream was resharded.
    pub divisions: u64,
    /// Slow keys whose queues moved to held rows.
    pub parked: u64,
    /// Leases that another relay took before they expired.
    pub early_takeovers: u64,
    /// Those among them whose holder only appeared to be disconnected.
    pub mistaken_takeovers: u64,
    /// Events that a relay claimed after its lease was taken early.
    pub stale_claims: u64,
    /// Lease terms that ran on `CaptureLog`.
    pub captured_terms: u64,
    pub virtual_seconds: u64,
}

impl Stats {
    fn add(&mut self, other: &Stats) {
        self.events += other.events;
        self.sends += other.sends;
        self.deliveries += other.deliveries;
        self.lost += other.lost;
        self.reordered += other.reordered;
        self.duplicated += other.duplicated;
        self.dead += other.dead;
        self.crashes += other.crashes;
        self.pauses += other.pauses;
        self.stops += other.stops;
        self.lease_terms += other.lease_terms;
        self.renewed_late += other.renewed_late;
        self.acts += other.acts;
        self.killed += other.killed;
        self.divisions += other.divisions;
        self.parked += other.parked;
        self.early_takeovers += other.early_takeovers;
        self.mistaken_takeovers += other.mistaken_takeovers;
        self.stale_claims += other.stale_claims;
        self.captured_terms += other.captured_terms;
        self.virtual_seconds += other.virtual_seconds;
    }
}

/// A seed whose run violated an invariant or panicked.
#[derive(Clone, Debug)]
pub struct Failure {
    pub seed: u64,
    /// The defect that was switched on deliberately, if any, to show that the simulator detects it.
    pub bug: Option<Bug>,
    /// The violated invariant and the event involved.
    pub violation: String,
    /// The last steps before the violation.
    pub trace: Vec<String>,
}

impl Failure {
    fn panicked(seed: u64, bug: Option<Bug>) -> Failure {
        Failure { seed, bug, violation: "the simulator panicked; see the output above".into(), trace: Vec::new() }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.trace {
            writeln!(f, "  {line}")?;
        }

        let Failure { seed, violation, .. } = self;
        write!(f, "seed {seed}: {violation}\nhint: reproduce it with `cargo x sim --seed {seed}`")
    }
}

impl std::error::Error for Failure {}

/// Runs the seeds on one thread per core, optionally with a planted bug.
///
/// # Errors
/// Returns the failure with the lowest seed.
pub fn run(seeds: Range<u64>, bug: Option<Bug>) -> Result<Summary, Failure> {
    run_with(seeds, bug, None)
}

/// Like [`run`], with a defect in early takeover.
///
/// # Errors
/// Returns the failure with the lowest seed.
pub fn run_with_takeover_bug(seeds: Range<u64>, bug: TakeoverBug) -> Result<Summary, Failure> {
    run_with(seeds, None, Some(bug))
}

/// What the threads have found so far.
#[derive(Default)]
struct Results {
    summary: Summary,
    /// The failure with the lowest seed.
    failure: Option<Failure>,
}

fn run_with(seeds: Range<u64>, bug: Option<Bug>, takeover_bug: Option<TakeoverBug>) -> Result<Summary, Failure> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let next = AtomicU64::new(seeds.start);
    let end = AtomicU64::new(seeds.end);
    let total = Mutex::new(Results::default());

    let work = || {
        loop {
            let seed = next.fetch_add(1, Relaxed);
            if seed >= end.load(Relaxed) {
                return;
            }

            let outcome = std::panic::catch_unwind(|| run::run_seed(seed, bug, takeover_bug));
            let outcome = outcome.unwrap_or_else(|_| Err(Failure::panicked(seed, bug)));

            let mut total = total.lock().expect("the mutex is poisoned");
            match outcome {
                Ok(summary) => total.summary.add(&summary),
                Err(failure) => {
                    // No higher seed starts now. Lower ones still finish, so the reported seed does not depend on timing.
                    end.fetch_min(seed, Relaxed);
                    if total.failure.as_ref().is_none_or(|known| failure.seed < known.seed) {
                        total.failure = Some(failure);
                    }
                }
            }
        }
    };

    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(work);
        }
    });

    let Results { summary, failure } = total.into_inner().expect("the mutex is poisoned");
    failure.map_or(Ok(summary), Err)
}
