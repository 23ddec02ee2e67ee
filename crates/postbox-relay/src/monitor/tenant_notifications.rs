//! Notifies operators of dead events, lag and failing tenants. Each kind of problem is one notification for all tenants,
//! which names the worst of them.
//!
//! The `Board` has the last known status of every tenant. Each relay has one, so only the first relay notifies.

use super::recipient::{Notice, Recipient};
use super::state::{Monitor, POLL_INTERVAL};
use crate::config::show_duration;
use crate::tenants::{Board, Health};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::sleep;

const ADVICE: &str = "To see the tenants, worst first: postbox status";

/// One recipient of one stream's notifications.
struct Subscription<'a> {
    stream: &'a str,
    recipient: &'a Recipient,
    /// The size of each kind of problem at the last check. A kind is absent until this relay has checked it.
    reported: BTreeMap<&'static str, u64>,
}

/// Checks the board until the future is dropped. Returns immediately if no stream has a recipient.
pub(super) async fn run(monitor: &Monitor, board: &Board) {
    let mut subscriptions = Vec::new();
    for served in &monitor.served {
        let subscribe = |recipient| Subscription { stream: &served.stream, recipient, reported: BTreeMap::new() };
        subscriptions.extend(served.recipients.iter().map(subscribe));
    }

    while !subscriptions.is_empty() {
        sleep(POLL_INTERVAL).await;
        let tenants = board.tenants();

        for subscription in &mut subscriptions {
            if !board.is_first_relay() {
                // Another relay notifies now, so these sizes would be stale if this one became the first again.
                subscription.reported.clear();
            } else if let Err(error) = subscription.check(&tenants).await {
                tracing::warn!(stream = subscription.stream, %error, "could not send a notification, retrying");
            }
        }
    }
}

impl Subscription<'_> {
    async fn check(&mut self, tenants: &[Health]) -> Result<(), String> {
        let stream = self.stream;

        let dead = tenants.iter().map(|tenant| tenant.dead(Some(stream))).sum();
        let worst = tenants.iter().max_by_key(|tenant| tenant.dead(Some(stream)));
        self.report("dead", dead, format!("dead events in stream {stream}: {dead}"), worst).await?;

        let worst = tenants.iter().max_by_key(|tenant| tenant.lag(Some(stream)));
        let lag = worst.map_or(Duration::ZERO, |tenant| tenant.lag(Some(stream)));
        // Lag has the size 0 or 1, so a growing lag notifies only once. A reported lag must fall to half the limit to end.
        let is_late = self.recipient.is_late(lag, self.reported.get("lag") == Some(&1));
        let summary = format!("stream {stream} is {} behind", show_duration(Duration::from_secs(lag.as_secs())));
        self.report("lag", is_late.into(), summary, worst).await?;

        // The lag of an unreachable tenant is unknown, so the recipients of lag notifications get this one instead.
        // An endless lag is late for exactly those recipients that have a `lag_max`.
        let is_failing = |tenant: &&Health| tenant.error.is_some() && self.recipient.is_late(Duration::MAX, false);
        let failing = tenants.iter().filter(is_failing).count() as u64;
        let first = tenants.iter().find(is_failing);
        self.report("tenants", failing, format!("tenants that stream {stream} cannot serve: {failing}"), first).await
    }

    /// Notifies when a problem begins, grows or ends. A size of 0 means that there is none.
    async fn report(
        &mut self,
        kind: &'static str,
        size: u64,
        summary: String,
        worst: Option<&Health>,
    ) -> Result<(), String> {
        let before = self.reported.get(kind).copied();
        let is_resolved = size == 0;

        let should_notify = match before {
            // An earlier relay may have left an incident open.
            None => !is_resolved || self.recipient.tracks_incidents(),
            Some(before) => size > before || (is_resolved && before > 0),
        };
        if should_notify {
            let detail = worst.filter(|_| !is_resolved).map(|tenant| ("Worst tenant", tenant.name.clone()));
            let advice = if is_resolved { "" } else { ADVICE };
            let notice = Notice { kind, is_resolved, summary, detail, advice: advice.into() };
            self.recipient.send(self.stream, &notice).await?;
        }

        self.reported.insert(kind, size);
        Ok(())
    }
}
