//! Limits how far a log source reads ahead of its persisted cursor, which bounds the duplicates after a crash.
//!
//! The unit is a window: the most that a relay claims at a time (`events_max` and `bytes_max`).
//!
//! The *cursor* is the saved position in the outbox. *Held* events are unpublished ones behind it, such as retries. An event
//! is *undecided* until it is published or held.

/// The maximum number of events that are sent again after a crash, for a relay that claims at most `events_max` at a
/// time. docs/concepts/duplicates.md guarantees this bound.
pub const fn repeated_max(events_max: usize) -> usize {
    REPEATED_WINDOWS.saturating_mul(events_max)
}

/// One window is for held events. The others are for new events: the cursor cannot pass an undecided event, so
/// everything read after it may be published but not yet recorded.
const REPEATED_WINDOWS: usize = 4;
/// Reading stops at this many unrecorded windows. The last page read can add one more. Normally one window is claimed,
/// and part of a page before it is published.
pub(crate) const UNRECORDED_WINDOWS: usize = REPEATED_WINDOWS - 2;
