//! Limits how far a log source reads ahead of its persisted cursor, which bounds the duplicates after a crash.
//!
//! The unit is a window: the most that a relay claims at a time (`events_max` and `bytes_max`).

/// How many events can go out once more after a crash, by what a relay has in hand at most: the promise of SEMANTICS.
pub const fn repeated_max(events_max: usize) -> usize {
    REPEATED_WINDOWS.saturating_mul(events_max)
}

/// One is of held events. The others are of new ones, where the cursor cannot pass what is undecided: all that is read
/// behind that may be published and yet unrecorded.
const REPEATED_WINDOWS: usize = 4;
/// With so many unrecorded nothing more is read. A page is one hand at most. In the ordinary case there is one in hand,
/// and a part of a page published before it.
pub(crate) const UNRECORDED_WINDOWS: usize = REPEATED_WINDOWS - 2;
