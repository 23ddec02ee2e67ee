//! Sink rules for health checks, outages and cancelled sends.
//!
//! A rule is a test that every sink (the relay's connector for a broker) must pass. The message "a2" is the second of the
//! key (aggregate id) `a`. `send_ok` asserts that each send succeeds. `assert_order` asserts that exactly the given
//! messages arrived, with each key's first deliveries in order.

use super::helpers::*;
use super::{Destination, Harness};
use crate::cancel_midway;
use postbox_engine::{SendErrorKind, Sink};
use std::time::Duration;
use tokio::time::timeout;

/// `check` succeeds without sending a message. If the sink has diagnostics, they report a missing destination.
pub async fn a_check_sends_no_message<H: Harness>(harness: &H) {
    let destination = harness.destination().await;
    let sink = destination.sink().await;

    for _ in 0..3 {
        timeout(wait_timeout(), sink.check())
            .await
            .expect("`check` timed out")
            .expect("`check` failed on a healthy destination");
    }

    if let Some(diagnostics) = destination.diagnostics(&sink, &destination.name()).await {
        assert_eq!(diagnostics, Vec::<String>::new());
    }
    if let Some(missing) = destination.capabilities().missing
        && let Some(diagnostics) = destination.diagnostics(&sink, &missing).await
    {
        assert!(diagnostics.iter().any(|c| c.contains(&missing)), "diagnostics must name {missing}: {diagnostics:?}");
    }

    // A real message gives the reader something to wait for. Anything that the checks had sent would arrive as well.
    let sent = messages(&destination.name(), "a1");
    send_ok(&sink, &sent).await;
    let all = received(&destination, 1).await;
    assert_eq!(all.len(), 1, "a check sent a message");
}

/// During an outage, `send` and `check` time out or return `Unavailable` or `Unknown`. They never report success or
/// blame a message. After the outage, the same sink delivers every message in per-key order.
pub async fn an_outage_is_never_success_and_loses_nothing<H: Harness>(harness: &H) {
    let destination = harness.destination().await;
    if !destination.capabilities().outage {
        return a_check_sends_no_message(harness).await; // this destination cannot have an outage
    }

    let sink = destination.sink().await;
    let sent = messages(&destination.name(), "a1 b1 c1 a2 b2 a3 a4 b3");
    send_ok(&sink, &sent[..3]).await;

    destination.down().await;
    // The first round may only discover that the connection is broken. The second tests a sink that already knows it.
    for _ in 0..2 {
        for batch in batches(sink.limits(), &sent[3..]) {
            // The relay treats a send that times out as having an unknown outcome.
            let Ok(outcomes) = timeout(SEND_TIMEOUT, sink.send(&batch)).await else { continue };
            assert_eq!(outcomes.len(), batch.len());
            for outcome in outcomes {
                let error = outcome.expect_err("`send` succeeded during an outage");
                let is_outage = matches!(error.kind, SendErrorKind::Unavailable | SendErrorKind::Unknown);
                assert!(
                    is_outage,
                    "an outage must be reported as Unavailable or Unknown, got {:?}: {error}",
                    error.kind
                );
            }
        }
    }

    if let Ok(checked) = timeout(wait_timeout(), sink.check()).await {
        let error = checked.expect_err("`check` succeeded during an outage");
        assert!(matches!(error.kind, SendErrorKind::Unavailable | SendErrorKind::Unknown), "{:?} {error}", error.kind);
    }

    destination.up().await;
    send_until_done(&sink, &sent[3..]).await;
    assert_order(&received_each(&destination, &sent).await, &sent);
    timeout(wait_timeout(), sink.check())
        .await
        .expect("`check` timed out")
        .expect("`check` failed after the outage ended");
}

/// `send` can be cancelled at any point. Resent messages arrive, and first deliveries stay in per-key order whether or
/// not the cancelled send reached the destination.
pub async fn a_dropped_send_acknowledges_nothing<H: Harness>(harness: &H) {
    let destination = harness.destination().await;
    let sink = destination.sink().await;

    let mut sent = Vec::new();
    for round in 0..12 {
        let names: Vec<_> = (1..=5).flat_map(|i| ["a", "b"].map(|key| format!("{key}{round}_{i}"))).collect();
        let round_messages = messages(&destination.name(), &names.join(" "));
        for batch in batches(sink.limits(), &round_messages) {
            // The round sets how far the send gets: a few polls, and in most rounds 100 microseconds times its square.
            let _ = cancel_midway(sink.send(&batch), round, Duration::from_micros(100)).await;
            send_until_done(&sink, &batch).await;
        }
        sent.extend(round_messages);
    }

    assert_order(&received_each(&destination, &sent).await, &sent);
}
