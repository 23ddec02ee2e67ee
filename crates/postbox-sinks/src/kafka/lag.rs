//! Measures how far a consumer group is behind, from its committed offsets and the partitions' end offsets.

use super::KafkaSink;
use super::side_clients::{TIMEOUT, committed_offsets};
use crate::connector::ConsumerLag;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::KafkaResult;
use rdkafka::{Offset, TopicPartitionList};
use std::collections::BTreeSet;

impl KafkaSink {
    pub(super) async fn lag(&self, group: &str) -> Result<Vec<ConsumerLag>, String> {
        // This consumer never joins the group, so it causes no rebalance. `call` runs `measure` on the blocking thread pool.
        let measured = async { self.consumer(group)?.call(measure).await }.await;
        measured.map_err(|error| format!("{error}; hint: the relay needs Describe on the group and on its topics"))
    }
}

fn measure(consumer: &BaseConsumer) -> KafkaResult<Vec<ConsumerLag>> {
    // The relay does not know the group's topics. It asks about all partitions, and reports the topics that have a commit.
    let mut partitions = TopicPartitionList::new();
    for topic in consumer.fetch_metadata(None, TIMEOUT)?.topics() {
        for partition in topic.partitions() {
            partitions.add_partition(topic.name(), partition.id());
        }
    }

    let offsets = committed_offsets(consumer, &partitions)?;
    let all = offsets.elements();
    let committed = all.iter().filter(|partition| matches!(partition.offset(), Offset::Offset(_)));

    let mut lags = Vec::new();
    for topic in BTreeSet::from_iter(committed.map(|partition| partition.topic())) {
        let mut messages = 0;
        for partition in offsets.elements_for_topic(topic) {
            let (first, end) = consumer.fetch_watermarks(topic, partition.partition(), TIMEOUT)?;
            // Counting starts at the first retained message if the offset is lower. That includes a partition without a
            // commit, whose offset is negative.
            let next = partition.offset().to_raw().unwrap_or(first).max(first);
            messages += (end - next).max(0).unsigned_abs();
        }
        lags.push(ConsumerLag { topic: topic.into(), messages });
    }
    Ok(lags)
}
