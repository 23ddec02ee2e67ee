//! Tests the simulator: the unmodified engine passes, every planted bug is detected, and runs are deterministic.
//!
//! `run` simulates relays under random faults, once per seed, and fails if an invariant breaks, for example by a lost or
//! reordered event. Its second argument *plants* a deliberate bug. In an *early takeover*, a relay gets the lease of a
//! disconnected holder before it expires.

use postbox_sim::{Bug, TakeoverBug, run, run_with_takeover_bug};

#[test]
fn three_hundred_seeds_pass() {
    let summary = run(0..300, None).unwrap_or_else(|failure| panic!("{failure}"));
    assert_eq!(summary.seeds, 300);

    let stats = summary.stats;
    // Guard against vacuous runs: each kind of fault must actually occur.
    // `pauses` counts frozen processes.
    assert!(stats.crashes > 100 && stats.pauses > 50 && stats.stops > 100, "{stats:?}");
    assert!(stats.lease_terms > 500 && stats.duplicated > 100 && stats.dead > 100, "{stats:?}");
    // `renewed_late` counts renewals that succeeded after a failed one, and `acts` the rows that admin operations changed.
    assert!(stats.deliveries > 10_000 && stats.renewed_late > 20 && stats.acts > 1_000, "{stats:?}");
    // `killed` counts the crashes that a poison event caused.
    assert!(stats.killed > 50 && stats.parked > 50, "{stats:?}");
    // A takeover is mistaken if the holder only appeared to be disconnected. `early_takeovers` includes those.
    assert!(stats.mistaken_takeovers > 50 && stats.early_takeovers > stats.mistaken_takeovers + 20, "{stats:?}");
    // A stale claim follows the early takeover of the relay's lease. A captured term reads a change log through
    // `CaptureLog`.
    assert!(stats.stale_claims > 0 && stats.captured_terms > 100, "{stats:?}");
}

#[test]
fn finds_each_defect_in_early_takeover() {
    use TakeoverBug::{NoWindowNeeded, WindowIgnored, WindowNotAwaited};

    // In these bugs, the database gives the lease away during the send window, the holder sends after its window, or a
    // holder that has stored no window is replaced early. Each lets the old holder send without the lease.
    for (bug, seeds) in [(WindowNotAwaited, 0..300), (WindowIgnored, 0..300), (NoWindowNeeded, 600..3_000)] {
        let failure = run_with_takeover_bug(seeds, bug).err().unwrap_or_else(|| panic!("{bug:?} was not detected"));
        println!("{bug:?}: seed {}", failure.seed);
        assert!(failure.violation.contains("without the lease"), "{bug:?}: {failure}");
    }
}

#[test]
fn finds_a_sink_that_transmits_after_the_window_full_tier() {
    let failure = run_with_takeover_bug(0..3_000, TakeoverBug::SendsOutliveWindow).expect_err("it was not detected");

    println!("seed {}", failure.seed);
    assert!(failure.violation.contains("transmits without the lease"), "{failure}");
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let trace = |seed| run(seed..seed + 1, None).unwrap_or_else(|failure| panic!("{failure}")).trace;

    for seed in 7_000..7_020 {
        assert_eq!(trace(seed), trace(seed), "seed {seed}");
        assert_ne!(trace(seed), trace(seed + 1), "seed {seed}");
    }
}

#[test]
fn a_failure_names_the_seed_and_the_command() {
    let failure = run(0..300, Some(Bug::UnknownIsSuccess)).expect_err("the planted bug was not detected");
    let again =
        run(failure.seed..failure.seed + 1, Some(Bug::UnknownIsSuccess)).expect_err("the failure did not reproduce");

    assert_eq!((&failure.violation, &failure.trace), (&again.violation, &again.trace));
    assert!(failure.to_string().contains(&format!("cargo x sim --seed {}", failure.seed)), "{failure}");
    assert!(!failure.trace.is_empty());
}

/// Generates one test per planted bug: a seed in the range must fail with a message that contains one of the fragments.
/// For a rare bug, the range is near its first failing seed, to keep debug builds fast.
macro_rules! planted_bug_tests {
    ($($name:ident: $bug:ident within $seeds:expr, by $($fragment:literal)|+;)+) => {$(
        #[test]
        fn $name() {
            let failure = run($seeds, Some(Bug::$bug)).expect_err(concat!(stringify!($bug), " was not found"));
            println!("{}: seed {}: {}", stringify!($bug), failure.seed, failure.violation);
            assert!([$($fragment),+].iter().any(|fragment| failure.violation.contains(fragment)), "{failure}");
        }
    )+};
}

// `Bug` describes each defect. One defect can break several invariants, and the seed decides which breaks first.
planted_bug_tests! {
    finds_unknown_is_success: UnknownIsSuccess within 0..300, by "never delivered";
    finds_outcomes_reversed: OutcomesReversed within 0..300, by "never delivered" | "without a reason" | "before it is due";
    finds_outage_costs_attempt: OutageCostsAttempt within 0..300, by "attempts" | "without a reason";
    finds_lane_goes_on: LaneGoesOn within 0..300, by "reached the broker before" | "before it" | "behind a dead event";
    finds_drain_publishes: DrainPublishes within 0..300, by "never delivered";
    finds_lease_deadline_ignored: LeaseDeadlineIgnored within 0..300, by "without the lease";
    finds_verdicts_late: VerdictsLate within 0..300, by "reached the broker before" | "over the limit" | "before it";
    finds_release_is_published: ReleaseIsPublished within 0..300, by "lost";
    finds_cursor_passes_undecided: CursorPassesUndecided within 0..300, by "lost" | "not settled long after";
    finds_fresh_before_again: FreshBeforeAgain within 0..1_000, by "before it";
    finds_waiting_forgotten: WaitingForgotten within 0..300, by "not settled long after";
    finds_retry_before_due: RetryBeforeDue within 0..300, by "before it is due";
    finds_delay_ignored: DelayIgnored within 0..300, by "before it is available";
    finds_held_rows_stale: HeldRowsStale within 0..300, by "again" | "before";
    finds_released_held_forgotten: ReleasedHeldForgotten within 3_400..3_600, by "not settled long after";
    finds_writes_after_failure_full_tier: WritesAfterFailure within 0..3_000,
        by "moves backwards" | "held again" | "before it is due";
    finds_stop_keeps_lease: StopKeepsLease within 0..300, by "without releasing its lease";
    finds_trouble_not_loaded: TroubleNotLoaded within 0..300,
        by "reached the broker before" | "before it" | "not settled long after";
    finds_first_row_decides: FirstRowDecides within 0..3_000, by "reached the broker before" | "before it";
    finds_acts_ignored: ActsIgnored within 0..300, by "not settled long after";
    finds_division_forgets: DivisionForgets within 0..300, by "lost";
    finds_act_overwritten: ActOverwritten within 0..300, by "held again";
    finds_settle_not_fenced: SettleNotFenced within 0..300, by "was accepted in epoch";
    finds_fence_by_owner: FenceByOwner within 0..300, by "was accepted in epoch";
    finds_lease_taken_early: LeaseTakenEarly within 0..300, by "without the lease";
    finds_release_not_fenced: ReleaseNotFenced within 0..300, by "without the lease";
    finds_halt_ignored: HaltIgnored within 0..3_000, by "while the stream is halted";
    finds_page_skips_event: PageSkipsEvent within 0..300, by "lost" | "before it";
}
