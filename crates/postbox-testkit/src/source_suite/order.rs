//! Source rules for claims: which events they return and in what order, including after cancellation, a crash or a
//! clean stop.
//!
//! A rule is a test that every source (the relay's reader of an outbox) must pass. A relay claims (reads) events, and then
//! settles each with a verdict: published, retry, dead (failed permanently) or release (give it back). The event "a2" is
//! the second of the key (aggregate id) `a`. `open` acquires the lease, the right to deliver, as the relay `ONE` or `TWO`.
//! `claim` reads once, `take` claims exactly that many events, and the `publish` helpers settle events as published. The
//! number in `retry` and `dead` counts failed attempts. `assert_remaining` asserts that exactly the listed events can still
//! be claimed.

use super::helpers::*;
use super::{End, Harness, Outbox, Setup};
use crate::cancel_midway;
use postbox_engine::{ClaimLimit, Claimed, Source, Verdict};
use std::time::Duration;

/// The events of a key are claimed in commit order. Rolled-back events are never claimed.
pub async fn claims_return_only_committed_events_in_order<H: Harness>(harness: &H) {
    let outbox = harness.outbox().await;
    write(&outbox, "a1 b1 a2").await;
    outbox.write(&drafts("a9 c9"), End::Rollback).await;
    write(&outbox, "a3").await;

    let source = open(&outbox, ONE).await;
    let mut seen = publish_until(&source, "a3").await;
    outbox.write(&drafts("a9"), End::Rollback).await;
    write(&outbox, "b2 a4").await;
    seen.extend(publish_until(&source, "a4").await);

    assert_eq!(of_key(&seen, "a"), sequence("a", 4));
    assert_eq!(of_key(&seen, "b"), sequence("b", 2));
    assert_eq!(seen.len(), 6, "{seen:?}");
    assert_remaining(&outbox, &source, &[]).await;
}

/// Consecutive claims without a settle return each key's events in order, once each. Every claim respects its limits,
/// except that a single event may exceed `bytes_max`.
pub async fn claims_respect_key_order_and_limits<H: Harness>(harness: &H) {
    let outbox = harness.outbox().await;
    for i in 1..=20 {
        write(&outbox, &format!("a{i} b{i} c{i}")).await;
    }
    let source = open(&outbox, ONE).await;

    let mut seen = Vec::new();
    let mut largest = 0;
    let limits = [
        ClaimLimit { events_max: 7, bytes_max: 16 << 20 },
        ClaimLimit { events_max: 1000, bytes_max: 1000 },
        ClaimLimit { events_max: 1000, bytes_max: 1 },
        ClaimLimit { events_max: 1, bytes_max: 16 << 20 },
    ];
    for limit in limits.into_iter().cycle() {
        let claimed = claim_within(&source, limit).await;
        let bytes: usize = claimed.iter().map(|c| c.event.bytes()).sum();
        assert!(!claimed.is_empty() && claimed.len() <= limit.events_max, "{} events for {limit:?}", claimed.len());
        assert!(
            bytes <= limit.bytes_max || claimed.len() == 1,
            "{bytes} bytes in {} events for {limit:?}",
            claimed.len()
        );

        largest = largest.max(claimed.len());
        seen.extend(claimed);
        if seen.len() >= 60 {
            break;
        }
    }

    assert!(largest > 1, "no claim returned more than one event");
    for key in ["a", "b", "c"] {
        assert_eq!(of_key(&names(&seen), key), sequence(key, 20));
    }
    publish(&source, &seen).await;
    assert_remaining(&outbox, &source, &[]).await;
}

/// A claim on an empty outbox waits, and returns when an event is committed.
pub async fn a_waiting_claim_wakes_for_a_new_event<H: Harness>(harness: &H) {
    let outbox = harness.outbox().await;
    let source = open(&outbox, ONE).await;

    let writes = async {
        tokio::task::yield_now().await; // let `join!` poll the claim before the write starts
        write(&outbox, "a1").await;
    };
    let (claimed, ()) = tokio::join!(biased; claim(&source), writes);
    assert_eq!(names(&claimed), ["a1"]);
}

/// `claim` is cancel-safe: wherever a call is dropped, each event is still claimed exactly once and in order.
pub async fn a_dropped_claim_loses_nothing<H: Harness>(harness: &H) {
    let outbox = harness.outbox().await;
    let source = open(&outbox, ONE).await;

    let mut seen = Vec::new();
    let mut written = 0;
    for step in 0..60 {
        written += 1;
        write(&outbox, &format!("a{written} b{written}")).await;
        let limit = ClaimLimit { events_max: 3, ..LIMIT };
        // `cancel_midway` varies the polls and the wait with `step`, so the claims are dropped at every stage of their work.
        if let Some(claimed) = cancel_midway(source.claim(limit), step, Duration::from_micros(5)).await {
            let claimed = claimed.expect("`claim` failed").events;
            if step % 3 == 0 {
                publish(&source, &claimed).await;
            }
            seen.extend(names(&claimed));
        }
    }

    while seen.len() < 2 * written {
        seen.extend(names(&claim(&source).await));
    }
    for key in ["a", "b"] {
        assert_eq!(of_key(&seen, key), sequence(key, written));
    }
}

/// Events settled with `Verdict::Release` can be claimed again immediately, in order and with unchanged attempt counts.
pub async fn a_release_costs_no_attempt<H: Harness>(harness: &H) {
    let outbox = harness.outbox().await;
    write(&outbox, "a1 a2 b1").await;
    let source = open(&outbox, ONE).await;

    for _ in 0..3 {
        let taken = take(&source, 3).await;
        assert_eq!(of_key(&names(&taken), "a"), sequence("a", 2));
        assert!(taken.iter().all(|c| c.attempts == 0 && !c.replay));
        let all: Vec<_> = taken.iter().map(|c| verdict(c, Verdict::Release)).collect();
        settle(&source, &all).await;
    }

    // A release must also keep a count that is not zero.
    let taken = take(&source, 3).await;
    let verdicts = [
        verdict(find(&taken, "a1"), Verdict::Published),
        verdict(find(&taken, "a2"), Verdict::Published),
        verdict(find(&taken, "b1"), retry(Duration::ZERO, 4)),
    ];
    settle(&source, &verdicts).await;

    for _ in 0..2 {
        let again = take(&source, 1).await;
        assert_eq!((name(&again[0]), again[0].attempts), ("b1".into(), 4));
        settle(&source, &[verdict(&again[0], Verdict::Release)]).await;
    }
    assert_remaining(&outbox, &source, &["b1"]).await;
}

/// Settles events a1..a10 through e1..e10 with a mix of all verdicts. The remaining events get `rest`, or stay
/// unsettled if it is `None`.
async fn settle_mixed(source: &impl Source, taken: &[Claimed], rest: Option<&Verdict>) {
    let verdict_for = |c: &Claimed| {
        let name = name(c);
        match name.split_at(1) {
            ("a", n) if n.parse::<u32>().expect("a number") <= 5 => Some(Verdict::Published),
            ("c", "1") => Some(retry(Duration::ZERO, 1)),
            ("b" | "c", _) => Some(Verdict::Release),
            ("d", "1") => Some(dead(1)),
            _ => rest.cloned(),
        }
    };

    let settled: Vec<_> = taken.iter().filter_map(|c| verdict_for(c).map(|v| verdict(c, v))).collect();
    settle(source, &settled).await;
}

/// A relay crashes with events in every state. The next relay claims all unfinished events in order.
pub async fn a_crash_loses_nothing<H: Harness>(harness: &H) {
    let outbox = harness.outbox().await;
    for i in 1..=10 {
        write(&outbox, &format!("a{i} b{i} c{i} d{i} e{i}")).await;
    }
    // Dropping the source without a release is the crash. The lease is short, because `TWO` may have to wait for its expiry.
    let source = open(&outbox, Setup { lease: LEASE_SHORT, ..ONE }).await;
    settle_mixed(&source, &take(&source, 50).await, None).await;
    drop(source);

    let source = open(&outbox, TWO).await;
    write(&outbox, "a11 b11 c11 d11 e11").await;
    let mut seen = Vec::new();
    for key in ["a", "b", "c", "d", "e"] {
        while !seen.contains(&format!("{key}11")) {
            let taken = claim(&source).await;
            publish(&source, &taken).await;
            seen.extend(names(&taken));
        }

        let seen = of_key(&seen, key);
        assert!(sequence(key, 11).ends_with(&seen), "key {key} has a gap or is out of order: {seen:?}");
        // These are lower bounds, because settled events may be claimed again after a crash.
        let at_least = match key {
            "a" => 6,  // a1 to a5 were published
            "d" => 10, // d1 is dead
            _ => 11,
        };
        assert!(seen.len() >= at_least, "key {key} lost events, claimed only {seen:?}");
    }
    assert_remaining(&outbox, &source, &[]).await;
}

/// After a clean stop, the next relay claims the remaining events and no published or dead event.
pub async fn a_clean_stop_repeats_nothing<H: Harness>(harness: &H) {
    let outbox = harness.outbox().await;
    for i in 1..=10 {
        write(&outbox, &format!("a{i} b{i} c{i} d{i} e{i}")).await;
    }
    let source = open(&outbox, ONE).await;
    settle_mixed(&source, &take(&source, 50).await, Some(&Verdict::Release)).await;
    source.release().await.expect("`release` failed");
    drop(source);

    let source = open(&outbox, TWO).await;
    // Of the 50 events, a1 to a5 are published and d1 is dead.
    let seen = names(&publish_next(&source, 44).await);
    assert_eq!(of_key(&seen, "a"), sequence("a", 10)[5..]);
    assert_eq!(of_key(&seen, "b"), sequence("b", 10));
    assert_eq!(of_key(&seen, "c"), sequence("c", 10));
    assert_eq!(of_key(&seen, "d"), sequence("d", 10)[1..]);
    assert_eq!(of_key(&seen, "e"), sequence("e", 10));
    assert_remaining(&outbox, &source, &[]).await;
}

/// Fan-out: each stream (a named delivery of the outbox) has its own lease, position and failed events.
pub async fn streams_are_independent<H: Harness>(harness: &H) {
    let outbox = harness.outbox().await;
    write(&outbox, "a1 b1").await;
    let main = open(&outbox, ONE).await;
    let audit = open(&outbox, Setup { stream: "audit", ..ONE }).await;

    let taken = take(&main, 2).await;
    settle(&main, &[verdict(find(&taken, "a1"), dead(1)), verdict(find(&taken, "b1"), Verdict::Published)]).await;
    write(&outbox, "a2").await;

    let audited = names(&publish_next(&audit, 3).await);
    assert_eq!(of_key(&audited, "a"), sequence("a", 2));
    assert_eq!(publish_until(&main, "a2").await, ["a2"]);
}
