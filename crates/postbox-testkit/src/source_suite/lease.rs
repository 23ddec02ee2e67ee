//! Source rules for leases and fencing: one relay at a time owns the lease, a time-limited lock,
//! and only the owner's verdicts are persisted.
//!
//! A rule is a test that every source (the relay's reader of an outbox) must pass. A relay claims (reads) events, and then
//! settles each with a verdict: published, retry, dead (failed permanently) or release (give it back). The event "a2" is
//! the second of the key (aggregate id) `a`. `open` acquires the lease, the right to deliver, as the relay `ONE` or `TWO`.
//! `claim` reads once, `take` claims exactly that many events, and the `publish` helpers settle events as published. The
//! number in `retry` and `dead` counts failed attempts. `assert_remaining` asserts that exactly the listed events can still
//! be claimed.

use super::helpers::*;
use super::{Harness, Outbox, Setup};
use crate::cancel_midway;
use postbox_engine::{Source, SourceErrorKind, Verdict};
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// A standby cannot acquire the lease while the owner renews it. After a clean stop, the next relay acquires the
/// lease without waiting for it to expire.
pub async fn a_lease_is_exclusive_until_released<H: Harness>(harness: &H) {
    let outbox = harness.outbox().await;
    write(&outbox, "a1 a2").await;
    let first = outbox.source(Setup { lease: LEASE_SHORT, ..ONE }).await;
    let granted = acquire(&first).await;
    assert!(
        granted <= LEASE_SHORT && granted > Duration::ZERO,
        "`acquire` granted {granted:?} for a lease of {LEASE_SHORT:?}"
    );

    let second = outbox.source(TWO).await;
    {
        let standby = second.acquire();
        tokio::pin!(standby);
        let until = Instant::now() + LEASE_SHORT * 2;
        while Instant::now() < until {
            // Poll the standby until the next renewal is due. It must not acquire the lease.
            let early = timeout(LEASE_SHORT / 8, &mut standby).await;
            assert!(early.is_err(), "the second relay got the lease while the first relay was renewing it");
            let granted = first.renew().await.expect("the owner cannot renew its lease");
            assert!(granted <= LEASE_SHORT, "{granted:?}");
        }
    }
    assert_eq!(publish_until(&first, "a2").await, sequence("a", 2));
    drop(first); // like a crash: the lease is not released

    timeout(wait_timeout(), second.acquire()).await.expect("the takeover timed out").expect("the takeover failed");
    timeout(wait_timeout(), second.release()).await.expect("`release` timed out").expect("`release` failed");
    second.release().await.expect("`release` must be idempotent");

    // The second relay's lease was `LEASE`, ten minutes, so only its release can explain a quick handover.
    let start = Instant::now();
    let third = open(&outbox, Setup { relay: "three", ..ONE }).await;
    assert!(start.elapsed() < LEASE / 4, "handing over a released lease of {LEASE:?} took {:?}", start.elapsed());
    let late = second.renew().await.expect_err("`renew` must fail after `release`");
    assert_eq!(late.kind, SourceErrorKind::LeaseLost);
    assert_remaining(&outbox, &third, &[]).await;
}

/// Another relay takes over from a crashed relay, but only after the duration that `acquire` returned has
/// passed.
pub async fn an_expired_lease_is_taken_over<H: Harness>(harness: &H) {
    let outbox = harness.outbox().await;
    write(&outbox, "a1 a2 b1").await;
    let first = outbox.source(Setup { lease: LEASE_SHORT, ..ONE }).await;
    let granted = acquire(&first).await;
    let lost_at = Instant::now() + granted; // slightly late, which makes the rule stricter by microseconds
    let taken = take(&first, 3).await;
    assert_eq!(taken.len(), 3);

    drop(first);
    let second = open(&outbox, TWO).await;
    let slack = Duration::from_millis(5); // covers the time between `acquire` returning and reading the clock
    assert!(Instant::now() + slack >= lost_at, "the second relay took over before the lease expired");

    let seen = names(&take(&second, 3).await);
    assert_eq!((of_key(&seen, "a"), of_key(&seen, "b")), (sequence("a", 2), sequence("b", 1)));
}

/// A relay that lost its lease without noticing is fenced: `settle` and `renew` return `LeaseLost` and change
/// nothing.
pub async fn a_lost_lease_settles_nothing<H: Harness>(harness: &H) {
    let outbox = harness.outbox().await;
    write(&outbox, "a1 a2 b1 c1").await;
    let first = open(&outbox, Setup { lease: LEASE_SHORT, ..ONE }).await;
    let taken = take(&first, 4).await;
    let second = open(&outbox, TWO).await; // waits for the first lease to expire

    let late = [
        verdict(find(&taken, "a1"), Verdict::Published),
        verdict(find(&taken, "a2"), dead(7)),
        verdict(find(&taken, "b1"), retry(Duration::ZERO, 7)),
        verdict(find(&taken, "c1"), Verdict::Published),
    ];
    let refused = try_settle(&first, &late).await.expect_err("`settle` must fail without the lease");
    assert_eq!(refused.kind, SourceErrorKind::LeaseLost, "{refused}");

    let taken = take(&second, 4).await;
    // The seven attempts in the refused verdicts must not have been stored.
    assert!(taken.iter().all(|c| c.attempts == 0));
    assert_eq!(of_key(&names(&taken), "a"), sequence("a", 2));

    try_settle(&first, &late).await.expect_err("a repeated `settle` must also fail");
    let renewed = first.renew().await.expect_err("`renew` must fail without the lease");
    assert_eq!(renewed.kind, SourceErrorKind::LeaseLost, "{renewed}");
    publish(&second, &taken).await;

    // A release by the previous owner must not affect the current owner.
    first.release().await.expect("`release` must succeed without the lease");
    second.renew().await.expect("the previous owner's release ended the current lease");
    assert_remaining(&outbox, &second, &[]).await;
}

/// A relay loses its lease with a batch half settled, and is then stopped at any point while it reacquires the lease.
/// It must not persist state from the old lease term under the new one.
pub async fn a_stop_while_acquiring_persists_no_stale_state<H: Harness>(harness: &H) {
    let outbox = harness.outbox().await;
    write(&outbox, "a1 a2 b1 c1").await;
    let first = open(&outbox, Setup { lease: LEASE_SHORT, ..ONE }).await;
    let taken = take(&first, 4).await;
    settle(&first, &[verdict(find(&taken, "a1"), Verdict::Published), verdict(find(&taken, "b1"), dead(1))]).await;

    let second = open(&outbox, TWO).await; // waits for the first lease to expire
    write(&outbox, "a3").await;
    publish_until(&second, "a3").await;
    second.release().await.expect("`release` failed");

    // Each step cancels `acquire` at another stage. `release` then has the chance to write what is left of the old term.
    for step in 0..24 {
        let _ = cancel_midway(first.acquire(), step, Duration::from_micros(100)).await;
        timeout(wait_timeout(), first.release()).await.expect("`release` timed out").expect("`release` failed");
    }

    drop(first);
    let third = open(&outbox, Setup { relay: "three", ..ONE }).await;
    // A stale cursor would make the events that the second relay has published claimable again.
    assert_remaining(&outbox, &third, &[]).await;
}

/// `settle` is idempotent, because the relay may repeat a call whose outcome is unknown.
pub async fn a_repeated_settle_changes_nothing<H: Harness>(harness: &H) {
    let outbox = harness.outbox().await;
    write(&outbox, "a1 b1 c1").await;
    let source = open(&outbox, ONE).await;
    let taken = take(&source, 3).await;
    let verdicts = [
        verdict(find(&taken, "a1"), Verdict::Published),
        verdict(find(&taken, "b1"), retry(Duration::ZERO, 1)),
        verdict(find(&taken, "c1"), dead(1)),
    ];

    settle(&source, &verdicts).await;
    settle(&source, &verdicts).await;
    let again = take(&source, 1).await;
    assert_eq!((name(&again[0]), again[0].attempts), ("b1".into(), 1));

    // A ticket identifies one claim of an event. This uses b1's old ticket while b1 is in flight under a new one.
    settle(&source, &verdicts).await;
    publish(&source, &again).await;
    publish(&source, &again).await;
    settle(&source, &verdicts).await;
    assert_remaining(&outbox, &source, &[]).await;
}
