//! The metrics of consumers. All but readiness come from the monitor's last poll of their database.
//!
//! A receiver moves a consumer's messages from a broker into its queue, a table from which workers take the events.

use super::metrics::{STALE_AFTER, gauges};
use crate::monitor::Monitor;
use postbox_queue::internal::ConsumerStatus;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use std::fmt::Error;

/// A metric's name, its help text, and the function that reads its value.
type Metric<T> = (&'static str, &'static str, fn(&ConsumerStatus) -> T);

/// A gauge without a value is omitted.
const GAUGES: &[Metric<Option<f64>>] = &[
    (
        "postbox_consumer_lag_seconds",
        "Time since the oldest event arrived that is neither applied nor dead",
        |status| Some(status.lag.unwrap_or_default().as_secs_f64()),
    ),
    ("postbox_consumer_backlog_messages", "Messages that wait in the broker, if the receiver knows", |status| {
        status.backlog.map(|backlog| backlog as f64)
    }),
    ("postbox_consumer_pending_events", "Events in the queue that a worker can take", |status| {
        Some(status.pending as f64)
    }),
    ("postbox_consumer_waiting_events", "Events behind a failing or dead event of their aggregate", |status| {
        Some(status.waiting as f64)
    }),
    ("postbox_consumer_retry_events", "Events whose handler failed or deferred them", |status| {
        Some(status.retry as f64)
    }),
    ("postbox_consumer_early_events", "Events that wait for a lower aggregate_seq", |status| Some(status.early as f64)),
    ("postbox_consumer_dead_events", "Events in the queue that need an operator", |status| Some(status.dead as f64)),
    ("postbox_paused_consumers", "1 while an operator has paused the consumer", |status| {
        Some(f64::from(u8::from(status.pause.is_some())))
    }),
    ("postbox_consumer_live_workers", "Workers that send heartbeats", |status| Some(status.live_workers() as f64)),
    ("postbox_unattended_consumers", "1 while events are due and no worker is alive", |status| {
        Some(f64::from(u8::from(status.lacks_worker())))
    }),
    ("postbox_consumer_longest_handler_seconds", "How long the oldest running handler has run, or 0", |status| {
        Some(status.work.running.first().map_or(0.0, |running| running.duration.as_secs_f64()))
    }),
    ("postbox_consumer_unhandled_events", "Events of a listed type that wait for a handler", |status| {
        Some(status.work.unhandled as f64)
    }),
    ("postbox_consumer_aside_events", "Events that have stepped aside until a worker has a handler", |status| {
        Some(status.work.aside.values().sum::<u64>() as f64)
    }),
];

const COUNTERS: &[Metric<u64>] = &[
    ("postbox_consumer_received_events", "New events stored in the queue, by all receivers", |status| status.received),
    ("postbox_consumer_duplicate_events", "Messages dropped as duplicates, by all receivers", |status| {
        status.duplicates
    }),
    ("postbox_consumer_failed_attempts", "Attempts that handlers have used", |status| status.work.failures),
    ("postbox_consumer_ignored_events", "Events dropped because their type is not listed", |status| {
        status.work.ignored
    }),
];

pub(super) fn encode(encoder: &mut DescriptorEncoder<'_>, monitors: &[Monitor]) -> Result<(), Error> {
    // Alerts take the maximum over all relays, so a stale value could hide a fresh one.
    let fresh = monitors
        .iter()
        .map(Monitor::observations)
        .filter(|seen| seen.polled_at.is_some_and(|at| at.elapsed() < STALE_AFTER));
    let consumers = Vec::from_iter(fresh.flat_map(|observations| observations.consumers));
    let labels = |name: &str| [("consumer", name.to_owned())];

    for (name, help, value) in GAUGES {
        let values = consumers.iter().filter_map(|status| Some((labels(&status.consumer), value(status)?)));
        gauges(encoder, name, help, values)?;
    }

    for (name, help, value) in COUNTERS {
        let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
        for status in &consumers {
            metric
                .encode_family(&labels(&status.consumer))?
                .encode_counter::<NoLabelSet, _, u64>(&value(status), None)?;
        }
    }

    let receivers = monitors.iter().flat_map(|monitor| &monitor.receivers);
    let ready = receivers.map(|receiver| (labels(&receiver.name), f64::from(u8::from(receiver.problem().is_none()))));
    gauges(encoder, "postbox_ready_receivers", "1 while /readyz reports the consumer's receiver as ready", ready)
}
