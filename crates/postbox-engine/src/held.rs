//! The types for held rows, shared by the backlog and the database logs.
//!
//! A shard has one cursor. An event that cannot be published yet (failed, delayed, or queued behind a failure) gets a
//! held row, so that the cursor can pass it and other keys continue. Replays and dead letters use held rows too.

use crate::event::{Event, HeldId};
use crate::source::{ClaimLimit, Letter, SourceError, SourceErrorKind};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// What a dead event does to the events of its key behind it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DeadPolicy {
    /// They go on.
    #[default]
    Skip,
    /// They wait for an operator.
    Block,
}

/// The state of an event that the cursor has passed but that was not published then.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum HeldState {
    /// Failed; tried again when due.
    Retry,
    /// Behind a failed event of its key.
    Waiting,
    /// Not available before it is due.
    Delayed,
    /// Never again without an operator.
    Dead,
    /// Published before, and asked for again by an operator; not before it is due.
    Replay,
    /// Given up by an operator: never sent.
    Discarded,
    /// Published after all.
    Done,
}

impl HeldState {
    /// As it stands in held rows, whatever the database.
    pub fn name(self) -> &'static str {
        match self {
            HeldState::Retry => "retry",
            HeldState::Waiting => "waiting",
            HeldState::Delayed => "delayed",
            HeldState::Dead => "dead",
            HeldState::Replay => "replay",
            HeldState::Discarded => "discarded",
            HeldState::Done => "done",
        }
    }
}

/// From its [`name`](HeldState::name) in a held row. A word that is none of ours is refused, whatever the database: taken
/// for another state, the event could go out of turn or never.
impl std::str::FromStr for HeldState {
    type Err = SourceError;
    fn from_str(name: &str) -> Result<HeldState, SourceError> {
        use HeldState::{Dead, Delayed, Discarded, Done, Replay, Retry, Waiting};
        [Retry, Waiting, Delayed, Dead, Replay, Discarded, Done].into_iter().find(|state| state.name() == name).ok_or_else(|| {
            let message = format!(
                "a held event has the state {name:?}, which this postbox does not know: use the newer one that wrote it"
            );
            SourceError::new(SourceErrorKind::Refused, message)
        })
    }
}

/// A held row to write: inserted, or updated when the event is held already.
#[derive(Clone, Debug)]
pub struct HeldChange {
    /// The event that the row is about.
    pub event: Event,
    /// What the row says from now on.
    pub state: HeldState,
    /// Answers about the event so far; what is never tried or got no answer is not counted.
    pub attempts: u32,
    /// The pauses that it was given between them.
    pub failing: Duration,
    /// From the database's now; zero where it does not matter.
    pub due: Duration,
    /// What the destination said last, for people.
    pub error: Option<Arc<str>>,
    /// By when the relay had handed the event to the sink; `None` when that is not known, or has not changed.
    pub sent: Option<Instant>,
    /// The operator's act that the row knew when the event was taken from it. Where another one has changed the row
    /// since, that stands, and this change is left out; but what was published is so.
    pub act: i64,
}

impl HeldChange {
    /// An event in a state, of which nothing else is to be said.
    pub fn new(event: Event, state: HeldState) -> HeldChange {
        HeldChange {
            event,
            state,
            attempts: 0,
            failing: Duration::ZERO,
            due: Duration::ZERO,
            error: None,
            sent: None,
            act: 0,
        }
    }
}

/// What the held rows say.
#[derive(Clone, Debug, Default)]
pub struct Loaded {
    /// Per key with rows that hold later events of the key up (retry, waiting, and dead under policy block): how
    /// many such rows, and whether any of them must wait for its time or for an operator (retry, dead). Not the first
    /// alone: an event whose time came late waits with a smaller id behind one that failed.
    pub keys: Vec<(u64, u32, bool)>,
    /// Until the first of retry, delayed and replay is due; zero when one is.
    pub next_due: Option<Duration>,
    /// The newest act of an operator on this stream, as it was no later than the rows were read: each has a greater number
    /// than those before it.
    pub acts: i64,
}

/// Which held events to fetch.
#[derive(Clone, Debug)]
pub struct HeldQuery {
    /// How many at most.
    pub limit: ClaimLimit,
    /// Keys whose waiting events may go.
    pub open: Vec<u64>,
    /// Those in the relay's hands already.
    pub skip: Vec<HeldId>,
}

/// Held events that may go now.
#[derive(Clone, Debug, Default)]
pub struct HeldPage {
    /// As [`HeldEvent::in_turn`] has them.
    pub events: Vec<HeldEvent>,
    /// Until the next of retry, delayed and replay is due, these here left out; zero when more are due now.
    pub next_due: Option<Duration>,
    /// All rows that were due by then are here or in the relay's hands: now by the database's clock, or just before the first
    /// of more. In microseconds since 1970-01-01 UTC.
    pub due_until: i64,
}

/// A held event with what its row says.
#[derive(Clone, Debug)]
pub struct HeldEvent {
    /// The event itself, as it stands in the outbox.
    pub event: Event,
    /// Answers about the event before now.
    pub attempts: u32,
    /// See [`Claimed::failing`].
    pub failing: Duration,
    /// Of a dead letter: what the row of its event says, see [`Event::dead_id`].
    pub letter: Option<Letter>,
    /// Why it is held.
    pub state: HeldState,
    /// The operator's act that changed the row last: comes back in [`HeldChange::act`].
    pub act: i64,
}

impl HeldEvent {
    /// Events that may go now, each with the time since when, in the order in which they go: delayed ones in that of their times,
    /// and before all others; the others as they come, in that of their ids.
    pub fn in_turn(mut held: Vec<(i64, HeldEvent)>) -> Vec<HeldEvent> {
        held.sort_by_key(|(due, held)| if held.state == HeldState::Delayed { (0, *due) } else { (1, 0) });
        held.into_iter().map(|(_, held)| held).collect()
    }
}
