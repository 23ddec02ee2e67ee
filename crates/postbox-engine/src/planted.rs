//! Deliberate bugs that tests enable to prove that the simulator and the model checker detect such faults.
//!
//! Only the simulator enables the `planted` feature. Without it, [`is`] is `false` at compile time and the bugs are not
//! in the binary. A bug is enabled per thread, because each simulated run uses one thread.
//!
//! A *held row* tracks an event that cannot be published yet, so that the cursor (the saved position in the outbox) can pass
//! it. A *lane* is the relay's queue for one *key* (aggregate), and a *verdict* is an event's outcome. The *fence* rejects
//! writes from an earlier *epoch* of the lease.

/// A bug that can be planted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(
    not(feature = "planted"),
    expect(dead_code, unreachable_pub, reason = "public with the feature; some are planted in the simulator")
)]
pub enum Bug {
    /// A send without an outcome counts as success.
    UnknownIsSuccess,
    /// The outcomes of a batch come back in the wrong order.
    OutcomesReversed,
    /// An outage of the destination uses an attempt.
    OutageCostsAttempt,
    /// A lane continues with the events behind a failed one.
    LaneGoesOn,
    /// Draining reports unsent events as published.
    DrainPublishes,
    /// The relay keeps sending after its lease deadline.
    LeaseDeadlineIgnored,
    /// Claims are answered while verdicts on their keys are not yet settled.
    VerdictsLate,
    /// Released events count as published.
    ReleaseIsPublished,
    /// The cursor passes a page while events in it are undecided.
    CursorPassesUndecided,
    /// New events are claimed before released ones.
    FreshBeforeAgain,
    /// Events that wait behind a key are forgotten when the key unblocks.
    WaitingForgotten,
    /// A failed event is retried before it is due.
    RetryBeforeDue,
    /// A delayed event is sent before it is due.
    DelayIgnored,
    /// Held rows are claimed as they stand in the database while newer verdicts on them are unwritten.
    HeldRowsStale,
    /// A released held event is never claimed again.
    ReleasedHeldForgotten,
    /// Writes continue in the same epoch after a failed write, which may still take effect later.
    WritesAfterFailure,
    /// A relay that is stopped while the source is unavailable keeps its lease.
    StopKeepsLease,
    /// Blocked keys are not loaded when a lease term begins.
    TroubleNotLoaded,
    /// The first held row alone says whether a key is blocked.
    FirstRowDecides,
    /// An admin operation on held rows is not noticed.
    ActsIgnored,
    /// A verdict on a held event overwrites a concurrent admin operation.
    ActOverwritten,
    /// The database records verdicts of a relay that lost its lease.
    SettleNotFenced,
    /// The fence checks the owner but not the epoch, so late verdicts are recorded in the relay's next lease term.
    FenceByOwner,
    /// The lease is given to another relay before it has run out.
    LeaseTakenEarly,
    /// A relay releases a lease that another relay has acquired.
    ReleaseNotFenced,
    /// Resharding forgets the events that some shards had not reached.
    DivisionForgets,
    /// A stream that should halt for a dead event continues.
    HaltIgnored,
    /// When the events between two snapshots fill several pages, the log omits the first event of each later page.
    PageSkipsEvent,
}

#[cfg(feature = "planted")]
mod on {
    use super::Bug;
    use std::cell::Cell;

    thread_local! {
        static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
    }

    /// Whether this bug is enabled on the current thread.
    pub fn is(bug: Bug) -> bool {
        PLANTED.get() == Some(bug)
    }

    /// Enables a bug on the current thread. `None` disables it.
    pub fn plant(bug: Option<Bug>) {
        PLANTED.set(bug);
    }
}

#[cfg(feature = "planted")]
pub use on::{is, plant};

/// Always false: this build has no planted bugs.
#[cfg(not(feature = "planted"))]
pub(crate) const fn is(_: Bug) -> bool {
    false
}

#[cfg(not(feature = "planted"))]
const _: () = assert!(!is(Bug::LaneGoesOn), "the binary holds no planted bug");
