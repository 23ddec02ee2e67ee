//! Tests the source suite itself: a correct in-memory source passes, and each planted bug fails a rule.
//!
//! A rule is one test of the suite. `TEST: BUG is caught by RULE as TEXT` generates a test that runs the rule with that
//! bug, and expects a panic whose message contains the text. "left" matches any failed `assert_eq!`.

use crate::memory::{Bug, Memory};
use postbox_testkit::source_suite;

// `None` plants no bug, so every rule must pass.
source_suite!(Memory(None));

crate::planted::planted! {
    source_suite, |bug| Memory(Some(bug));
    an_unfenced_settle: SettleUnfenced
        is caught by a_lost_lease_settles_nothing as "`settle` must fail without the lease"
    an_ignored_lease: LeaseIgnored
        is caught by a_lease_is_exclusive_until_released as "second relay got the lease"
    an_early_takeover: LeaseIgnored
        is caught by an_expired_lease_is_taken_over as "before the lease expired"
    an_early_retry: RetryTooEarly
        is caught by a_retry_survives_a_restart as "due after"
    forgotten_attempts: AttemptsForgotten
        is caught by a_retry_survives_a_restart as "left"
    // A new lease term does not learn of the dead event, and so does not block its aggregate.
    held_rows_not_loaded: HeldNotLoaded
        is caught by a_dead_event_blocks_its_key_under_block as "left"
    // The source skips the event after each page, so the rule waits for it in vain.
    a_skipped_event: ReadSkipsOne
        is caught by claims_respect_key_order_and_limits as "`claim` timed out"
    a_visible_rollback: RollbackVisible
        is caught by claims_return_only_committed_events_in_order as "left"
    a_read_that_loses_its_page: ReadNotCancelSafe
        is caught by a_dropped_claim_loses_nothing as "timed out waiting for events"
    an_ignored_delay: DelayIgnored
        is caught by a_delayed_event_does_not_block_its_key as "expected"
    // This rule is a property test, and the text is from proptest's report.
    a_history_with_a_skipped_event: ReadSkipsOne
        is caught by any_history_keeps_the_order_and_loses_nothing as "minimal failing input"
    a_trimmed_payload: PayloadTrimmed
        is caught by payloads_arrive_unchanged as "was altered"
    a_release_that_keeps_the_lease: ReleaseKeepsLease
        is caught by a_lease_is_exclusive_until_released as "lease"
}
