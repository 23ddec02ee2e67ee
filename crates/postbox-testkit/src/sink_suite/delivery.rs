//! Sink rules for normal delivery: one outcome per message, per-key order and batch sizes.
//!
//! A rule is a test that every sink (the relay's connector for a broker) must pass. The message "a2" is the second of the
//! key (aggregate id) `a`. `send_ok` asserts that each send succeeds. `assert_order` asserts that exactly the given
//! messages arrived, with each key's first deliveries in order.

use super::helpers::*;
use super::{Destination, Harness};
use futures_util::future::join_all;
use postbox_engine::Sink;
use tokio::time::timeout;

/// `send` returns one outcome per message. Each message arrives once, in per-key order, with its id, key and body.
pub async fn messages_arrive_once_and_in_order<H: Harness>(harness: &H) {
    let destination = harness.destination().await;
    let sink = destination.sink().await;
    let names: Vec<_> = (1..=12).flat_map(|i| ["a", "b", "c"].map(|key| format!("{key}{i}"))).collect();
    let sent = messages(&destination.name(), &names.join(" "));

    send_ok(&sink, &sent).await;
    let all = received(&destination, sent.len()).await;

    assert_order(&all, &sent);
    for message in &sent {
        let arrived = sole_delivery(&all, message);
        assert_eq!(arrived.body.as_deref(), message.body());
        // Not every destination passes the message key on to its consumers.
        if destination.capabilities().keyed {
            assert_eq!(arrived.key, message.event.aggregate_id());
        }
    }
}

/// With up to `in_flight_max` concurrent batches, the messages of a key arrive in the order of the `send` calls.
pub async fn calls_keep_the_order_of_a_key<H: Harness>(harness: &H) {
    let destination = harness.destination().await;
    let sink = destination.sink().await;
    let limits = sink.limits();
    // There is one key for each concurrent batch. `messages` takes a name's first letter as its key, which allows 26.
    let keys: Vec<String> = ('a'..='z').map(String::from).take(limits.in_flight_max.min(26)).collect();

    // `keeps_key_order` is the sink's promise to keep a key's order even across concurrent batches. Without it, a key's
    // calls never overlap, so more rounds would only keep a slow emulator busy.
    let rounds = if limits.keeps_key_order { 10 } else { 3 };

    let mut sent = Vec::new();
    for round in 1..=rounds {
        let for_key = |key: &String| messages(&destination.name(), &format!("{key}{round}"));
        // With `keeps_key_order`, every batch contains every key. Otherwise concurrent batches must not share a key.
        // Names can repeat within a round, but each message gets a new event id, by which the order is checked.
        let for_all_keys = || keys.iter().flat_map(for_key).collect::<Vec<_>>();
        let batches: Vec<Vec<_>> = if limits.keeps_key_order {
            (0..limits.in_flight_max).map(|_| for_all_keys()).collect()
        } else {
            keys.iter().map(for_key).collect()
        };

        let calls: Vec<_> = batches.iter().map(|batch| sink.send(batch)).collect();
        let outcomes = timeout(wait_timeout(), join_all(calls)).await.expect("concurrent sends timed out");
        for (outcomes, batch) in outcomes.into_iter().zip(&batches) {
            assert_eq!(outcomes.len(), batch.len());
            assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
        }
        sent.extend(batches.into_iter().flatten());
    }

    let all = received(&destination, sent.len()).await;
    assert_eq!(all.len(), sent.len());
    assert_order(&all, &sent);
}

/// The sink delivers `batch_max` messages (capped at 5,000 here).
pub async fn a_full_batch_arrives<H: Harness>(harness: &H) {
    let destination = harness.destination().await;
    let sink = destination.sink().await;
    let n = sink.limits().batch_max.min(5000);
    let sent: Vec<_> = (0..n).map(|i| message(&destination.name(), &format!("key-{i}"), Some(b"{}"))).collect();

    send_ok(&sink, &sent).await;
    let all = received(&destination, n).await;

    assert_eq!(all.len(), n);
    assert_order(&all, &sent);
}

/// Two sinks can share a destination, as two relays would. Dropping one sink does not affect the other.
pub async fn two_sinks_can_share_a_destination<H: Harness>(harness: &H) {
    let destination = harness.destination().await;
    let first = destination.sink().await;
    let second = destination.sink().await;
    let sent = messages(&destination.name(), "a1 b1 a2 b2 a3 b3");

    send_ok(&first, &sent[..2]).await;
    send_ok(&second, &sent[2..4]).await;
    drop(first);
    send_ok(&second, &sent[4..]).await;

    assert_order(&received(&destination, sent.len()).await, &sent);
}

/// Sending an empty batch returns no outcomes and leaves the sink usable.
pub async fn an_empty_batch_has_no_outcomes<H: Harness>(harness: &H) {
    let destination = harness.destination().await;
    let sink = destination.sink().await;

    let outcomes = timeout(wait_timeout(), sink.send(&[])).await.expect("sending an empty batch timed out");
    assert!(outcomes.is_empty(), "{outcomes:?}");

    let sent = messages(&destination.name(), "a1");
    send_ok(&sink, &sent).await;
    assert_order(&received(&destination, 1).await, &sent);
}
