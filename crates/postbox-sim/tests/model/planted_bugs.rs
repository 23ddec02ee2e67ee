//! Checks that the model finds each planted bug within its scope. The simulator's own tests cover the others.
//!
//! A *planted* bug is a deliberate one that a test switches on. The model explores every interleaving of two relays and three
//! events. These belong to one aggregate, except in `TWO_KEYS`. `DELAYED` delays the first, and `OPERATED` lets an operator
//! retry or discard once. A *pipelined* sink may have several events of an aggregate in flight.

use crate::{DELAYED, ONE_KEY, OPERATED, Outbox, Setup, TWO_KEYS};
use postbox_engine::DeadPolicy;
use postbox_engine::planted::Bug;

/// Whether the model can detect a bug.
enum Scope {
    /// Detected with this setup. The flag selects a pipelined sink.
    Found(Setup, bool),
    /// Not detectable, for this reason.
    Outside(&'static str),
}

use Scope::{Found, Outside};

/// Generates `BUGS` and the exhaustive match in `scope` from one list, so that an unlisted bug is a compile error.
macro_rules! scopes {
    ($($bug:ident: $scope:expr;)+) => {
        const BUGS: &[Bug] = &[$(Bug::$bug),+];
        fn scope(bug: Bug) -> Scope {
            match bug { $(Bug::$bug => $scope),+ }
        }
    };
}

// `Bug` describes each bug. A row names one setup that exposes it, which need not be the only one.
scopes! {
    LeaseDeadlineIgnored: Found(TWO_KEYS, false);
    LeaseTakenEarly: Found(TWO_KEYS, false);
    ReleaseNotFenced: Found(TWO_KEYS, false);
    SettleNotFenced: Found(TWO_KEYS, false);
    FenceByOwner: Found(TWO_KEYS, false);
    WritesAfterFailure: Found(TWO_KEYS, false);
    UnknownIsSuccess: Found(TWO_KEYS, false);
    DrainPublishes: Found(TWO_KEYS, false);
    ReleaseIsPublished: Found(TWO_KEYS, false);
    CursorPassesUndecided: Found(TWO_KEYS, false);
    LaneGoesOn: Found(TWO_KEYS, false);
    VerdictsLate: Found(TWO_KEYS, false);
    TroubleNotLoaded: Found(TWO_KEYS, false);
    HeldRowsStale: Found(TWO_KEYS, false);
    FreshBeforeAgain: Found(ONE_KEY, false);
    WaitingForgotten: Found(TWO_KEYS, false);
    ReleasedHeldForgotten: Found(DELAYED, true);
    // A delayed event can wait behind a failed one with a higher id, so the first held row is not the one that blocks.
    FirstRowDecides: Found(DELAYED, false);
    DelayIgnored: Found(DELAYED, false);
    ActsIgnored: Found(OPERATED, false);
    ActOverwritten: Found(OPERATED, false);
    RetryBeforeDue: Outside("the model has no clock, so a retry may happen at any time");
    OutageCostsAttempt: Outside("the model does not count attempts");
    OutcomesReversed: Outside("the model's batches contain one event");
    StopKeepsLease: Outside("the bug only delays a takeover, and the model has no clock");
    DivisionForgets: Outside("the model has one shard");
    HaltIgnored: Outside("the model does not halt streams");
    PageSkipsEvent: Outside("log reading is specific to each database and has its own tests");
}

#[test]
fn each_planted_bug_has_a_counterexample() {
    for &bug in BUGS {
        match scope(bug) {
            Found(setup, pipelined) => {
                let outbox = Outbox::new(setup, DeadPolicy::Skip, pipelined, Some(bug));
                let trace = outbox.counterexample().unwrap_or_else(|| panic!("the model missed {bug:?}"));
                println!("{bug:?}:\n{trace}");
            }
            Outside(why) => println!("{bug:?} is left to the simulator: {why}\n"),
        }
    }
}
