//! Decides when operators are notified of dead events and of lag. Many dead events produce one notification, and failed
//! notifications are retried. What was reported is kept only in memory, so a relay that takes over reports it again.
//!
//! A dead event has failed permanently. A recipient is a chat webhook or PagerDuty. Only PagerDuty `tracks_incidents`, so a
//! relay's first check also sends it a resolution, in case an earlier relay has left an incident open.

use super::recipient::{Notice, Recipient};
use super::state::{Monitor, MonitoredStream, POLL_INTERVAL};
use crate::config::show_duration;
use postbox_engine::Closed;
use postbox_sources::acts::{Listed, Selection};
use postbox_sources::admin::{Admin, StreamStatus};
use std::collections::HashSet;
use std::time::Duration;
use tokio::time::sleep;

/// How many of the newest dead events are listed. Beyond this limit, only the count reveals new ones.
const LISTED_MAX: usize = 1_000;

/// One recipient of one stream's notifications, and what has been reported to it.
struct Subscription<'a> {
    served: &'a MonitoredStream,
    recipient: &'a Recipient,
    reported: Reported,
}

#[derive(Default)]
struct Reported {
    dead_ids: HashSet<String>,
    /// The number of dead events. `None` until this relay's first successful check.
    dead: Option<u64>,
    /// This process's count of event deaths at the last check.
    deaths: u64,
    is_late: Option<bool>,
}

/// Checks the streams until the future is dropped. Returns immediately if none has a recipient.
pub(super) async fn run(monitor: &Monitor, admin: &dyn Admin) {
    let mut subscriptions = Vec::new();
    for served in &monitor.served {
        subscriptions.extend(served.recipients.iter().map(|recipient| Subscription {
            served,
            recipient,
            reported: Reported::default(),
        }));
    }

    while !subscriptions.is_empty() {
        sleep(POLL_INTERVAL).await;
        for subscription in &mut subscriptions {
            let served = subscription.served;
            if !is_responsible(served) {
                // Another relay reports in the meantime, so this relay's record would be outdated when it takes over.
                subscription.reported = Reported::default();
                continue;
            }

            let Some(status) = monitor.stream_status(&served.stream) else { continue };
            // The status lags behind a resumption, so either source of the pause counts.
            let is_paused = served.counters.is_paused_by_operator() || monitor.lock().is_paused(&served.stream);

            let dead = subscription.report_dead(&status, admin).await;
            // Lag is expected while an operator has paused the stream.
            let lag = if is_paused { Ok(()) } else { subscription.report_lag(&status).await };
            if let Err(error) = dead.and(lag) {
                tracing::warn!(stream = %served.stream, %error, "could not send a notification, retrying");
            }
        }
    }
}

/// The relay that holds shard 0 sends the notifications. A halted stream has no lease holder, so every relay does.
pub(super) fn is_responsible(served: &MonitoredStream) -> bool {
    let leads = served.counters.shards().into_iter().any(|(shard, own)| shard == 0 && own.snapshot().leading);
    leads || served.counters.closed() == Some(Closed::Halted)
}

impl Subscription<'_> {
    async fn report_dead(&mut self, status: &StreamStatus, admin: &dyn Admin) -> Result<(), String> {
        let stream = &*self.served.stream;
        let deaths = self.served.counters.snapshot().dead;

        let selection = Selection { states: vec!["dead".into()], stream: Some(stream.into()), ..Selection::default() };
        let listed = match status.dead {
            0 => Vec::new(),
            _ => admin.list(&selection, LISTED_MAX).await.map_err(|error| error.to_string())?,
        };
        let dead = if listed.len() < LISTED_MAX { listed.len() as u64 } else { status.dead }; // the status may be stale

        let unreported = listed.iter().find(|event| !self.reported.dead_ids.contains(&event.event_id));
        let should_notify = match dead {
            0 => self.recipient.tracks_incidents() && self.reported.dead != Some(0),
            // An event that was retried and died again keeps its id, but must be reported again.
            _ => unreported.is_some() || Some(dead) > self.reported.dead || deaths > self.reported.deaths,
        };
        if should_notify {
            self.recipient.send(stream, &dead_notice(stream, dead, unreported.or(listed.first()))).await?;
        }

        self.reported.dead_ids = listed.into_iter().map(|event| event.event_id).collect();
        self.reported.dead = Some(dead);
        self.reported.deaths = deaths;
        Ok(())
    }

    async fn report_lag(&mut self, status: &StreamStatus) -> Result<(), String> {
        let was_late = self.reported.is_late;
        let lag = status.oldest_unpublished.unwrap_or_default();
        // A reported lag must fall to half the limit, so that one that hovers around the limit notifies only once.
        let is_late = self.recipient.is_late(lag, was_late == Some(true));

        let should_notify =
            was_late.map_or(is_late || self.recipient.tracks_incidents(), |was_late| was_late != is_late);
        if should_notify {
            self.recipient.send(&self.served.stream, &lag_notice(status, lag, is_late)).await?;
        }
        self.reported.is_late = Some(is_late);
        Ok(())
    }
}

/// Later lines of an error come from the destination and may quote the payload, which must not reach another service.
fn first_line(error: Option<&str>) -> Option<&str> {
    error?.lines().next()
}

/// Describes only one event.
fn dead_notice(stream: &str, dead: u64, newest: Option<&Listed>) -> Notice {
    let events = if dead == 1 { "1 event is dead".to_owned() } else { format!("{dead} events are dead") };
    let detail = newest.map(|Listed { event_type, aggregate_type, aggregate_id, event_id, error, .. }| {
        let error = first_line(error.as_deref()).unwrap_or("unknown error");
        ("Newest", format!("{event_type} of {aggregate_type}/{aggregate_id}, {event_id}: {error}"))
    });
    let advice = format!(
        "To list them: postbox events list --state dead --stream {stream}\n\
         After fixing the cause: postbox events retry --state dead --stream {stream}"
    );

    Notice { kind: "dead", is_resolved: dead == 0, summary: format!("{events} in stream {stream}"), detail, advice }
}

fn lag_notice(status: &StreamStatus, lag: Duration, is_late: bool) -> Notice {
    let stream = &status.stream;
    let lag = show_duration(Duration::from_secs(lag.as_secs()));
    let summary = if is_late {
        format!("stream {stream} is {lag} behind")
    } else {
        format!("the lag of stream {stream} is back to normal")
    };
    let advice = if is_late { "To find the cause: postbox status, then postbox check" } else { "" };

    let detail = first_line(status.last_error.as_deref()).filter(|_| is_late).map(|error| ("Last error", error.into()));
    Notice { kind: "lag", is_resolved: !is_late, summary, detail, advice: advice.into() }
}
