//! Decides whether a dead event blocks the later events of its aggregate.
//!
//! A dead event's held row records whether the event died under `skip` or under `block`. A change of the default therefore
//! neither starts nor ends a block, and an event that later events may have overtaken never starts to block.
//!
//! The record is in the row's `failing`, the total backoff, which a dead event does not need and a retry resets. The relays
//! of release 0.7.0 read it there. The view `held_event` shows it as `died_under`. Releases up to 0.6.0 left the backoff in
//! that column, so their rows have no record.

use std::time::Duration;

/// The stored records, which must never change. At 91 years, no real backoff reaches them, and every database can store them.
const DIED_UNDER_SKIP: Duration = Duration::from_secs(800_000 * 3600);
const DIED_UNDER_BLOCK: Duration = Duration::from_secs(800_001 * 3600);

/// How a dead event affects later events with the same key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DeadPolicy {
    /// Later events are still delivered. This also ends the blocks that exist.
    Skip,
    /// Later events wait until an operator retries or discards the dead event. A dead event without a record blocks too,
    /// because the release that stored it had the same setting.
    Block,
    /// Like `Skip`, for a stream that has not chosen a policy. The blocks that exist stay.
    SkipByDefault,
    /// Like `Block`, for a stream that has not chosen a policy. A dead event without a record blocks nothing, because the
    /// default of the release that stored it was `skip`.
    #[default]
    BlockByDefault,
}

/// Which of the stored dead events block their keys, by the value of their `failing`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blockers {
    /// No dead event blocks.
    None,
    /// Those with this value.
    Only(Duration),
    /// Those with any other value.
    AllExcept(Duration),
}

impl DeadPolicy {
    /// Whether an event that dies now blocks its key.
    pub fn blocks(self) -> bool {
        matches!(self, DeadPolicy::Block | DeadPolicy::BlockByDefault)
    }

    /// The `failing` to store for an event that dies now.
    pub(crate) fn record(self) -> Duration {
        if self.blocks() { DIED_UNDER_BLOCK } else { DIED_UNDER_SKIP }
    }

    /// Which of the events that are already dead block their keys.
    pub fn blockers(self) -> Blockers {
        match self {
            DeadPolicy::Skip => Blockers::None,
            DeadPolicy::Block => Blockers::AllExcept(DIED_UNDER_SKIP),
            DeadPolicy::SkipByDefault | DeadPolicy::BlockByDefault => Blockers::Only(DIED_UNDER_BLOCK),
        }
    }
}

impl Blockers {
    /// Whether a dead event with this `failing` blocks its key.
    pub fn include(self, failing: Duration) -> bool {
        match self {
            Blockers::None => false,
            Blockers::Only(value) => failing == value,
            Blockers::AllExcept(value) => failing != value,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::DeadPolicy::{Block, BlockByDefault, Skip, SkipByDefault};
    use std::time::Duration;

    #[test]
    fn a_stored_dead_event_blocks_by_the_policy_under_which_it_died() {
        let under_skip = Duration::from_secs(2_880_000_000);
        let under_block = Duration::from_secs(2_880_003_600);
        let without_record = Duration::from_secs(900);

        for (policy, record, expected) in [
            (Skip, under_skip, [false, false, false]),
            (SkipByDefault, under_skip, [false, true, false]),
            (BlockByDefault, under_block, [false, true, false]),
            (Block, under_block, [false, true, true]),
        ] {
            let blocks = [under_skip, under_block, without_record].map(|failing| policy.blockers().include(failing));

            assert_eq!(blocks, expected, "{policy:?}");
            assert_eq!(policy.record(), record, "{policy:?}");
        }
    }
}
