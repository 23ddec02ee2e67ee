//! The metrics of a stream's deliveries and consumers. Unlike the others, their labels come from events and brokers.

use super::metrics::gauges;
use crate::monitor::{Monitor, MonitoredStream, locked};
use crate::telemetry::ATTEMPT_BOUNDS;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use std::fmt::Error;

pub(super) fn encode(encoder: &mut DescriptorEncoder<'_>, monitors: &[Monitor]) -> Result<(), Error> {
    // Both delivery metrics use one snapshot of each stream's counts, so no tally stays locked during the encoding.
    let served = Vec::from_iter(monitors.iter().flat_map(|monitor| &monitor.served));
    let counts = Vec::from_iter(served.iter().map(|served| (*served, served.tally.counts())));

    let help = "Delivery results by event type and destination; beyond 100 pairs, both labels are _other";
    let mut metric = encoder.encode_descriptor("postbox_deliveries", help, None, MetricType::Counter)?;
    for (served, counts) in &counts {
        for (event_type, destination, result, count) in counts.results() {
            let labels = labels(served, [("event_type", event_type), ("destination", destination), ("result", result)]);
            // `NoLabelSet` and `None` say that there is no exemplar, here and in the histogram.
            metric.encode_family(&labels)?.encode_counter::<NoLabelSet, _, u64>(&count, None)?;
        }
    }

    let help = "Attempts that an event took until it was published or dead";
    let mut metric = encoder.encode_descriptor("postbox_delivery_attempts", help, None, MetricType::Histogram)?;
    for (served, counts) in &counts {
        // The counts are per bucket. The encoder makes them cumulative.
        let bounds = ATTEMPT_BOUNDS.into_iter().map(f64::from).chain([f64::INFINITY]);
        let buckets = Vec::from_iter(bounds.zip(counts.attempts));
        let total = counts.attempts.iter().sum();
        let labels = labels(served, []);
        metric.encode_family(&labels)?.encode_histogram::<NoLabelSet>(
            counts.attempts_sum as f64,
            total,
            &buckets,
            None,
        )?;
    }

    let mut lags = Vec::new();
    for served in served {
        for (group, topics) in &*locked(&served.consumer_lag) {
            for lag in topics {
                let labels = labels(served, [("group", group), ("topic", &lag.topic)]);
                lags.push((labels, lag.messages as f64));
            }
        }
    }

    let help = "Messages in the topic that the consumer group has not committed";
    gauges(encoder, "postbox_consumer_lag_messages", help, lags)
}

fn labels<const N: usize>(served: &MonitoredStream, more: [(&'static str, &str); N]) -> Vec<(&'static str, String)> {
    let all = [("stream", &*served.stream), ("sink", served.sink)].into_iter().chain(more);
    all.map(|(name, value)| (name, value.into())).collect()
}
