//! The reader without a position, for a user who may use consumers but may not query the stream.
//!
//! JetStream delivers new messages while those of a crashed receiver wait for their `ack_wait`. So after a start, and
//! after any hole in the delivery numbers, the reader collects messages until it holds all unacknowledged ones, and returns
//! them in the stream's order.
//!
//! The durable consumer alone records how far `postbox receive` has read. A sequence number identifies a message in the
//! stream, while delivery numbers count what the durable consumer has delivered, including redeliveries.

use super::durable::{Begin, Delivery, Durable};
use crate::positions::GROUP_CHANGED;
use crate::receive::{BATCH_BYTES, Fetched, Reader, Start};
use async_trait::async_trait;
use std::collections::BTreeMap;
use std::time::Duration;

/// The wait for redeliveries. Each try can add a new message to memory, so the wait is longer once a batch has been
/// collected.
const PAUSE: Duration = Duration::from_millis(100);
const PAUSE_FULL: Duration = Duration::from_secs(5);

pub(super) struct UntrackedReader {
    durable: Durable,
    /// The deliveries that `fetch` has not returned yet, by their sequence number in the stream.
    collected: BTreeMap<u64, Delivery>,
    /// The delivery number of the last message. `None` while another connection may have been given earlier messages.
    last_delivery: Option<u64>,
    /// The highest delivery number that has arrived.
    delivered: u64,
}

impl UntrackedReader {
    pub(super) fn new(durable: Durable) -> UntrackedReader {
        UntrackedReader { durable, collected: BTreeMap::new(), last_delivery: None, delivered: 0 }
    }

    fn collect(&mut self, deliveries: Vec<Delivery>) {
        for delivery in deliveries {
            // A hole in the delivery numbers sets `last_delivery` to `None`, where it stays until `recover` succeeds.
            let expected = self.last_delivery.map(|last| last + 1);
            self.last_delivery = expected.filter(|expected| *expected == delivery.number);
            self.delivered = self.delivered.max(delivery.number);
            self.collected.insert(delivery.stored.sequence, delivery);
        }
    }

    /// Returns whether the reader now holds every unacknowledged message. Otherwise it asks for the missing ones.
    async fn recover(&mut self) -> Result<bool, String> {
        let info = self.durable.existing_info().await?;
        // A cluster member that is starting replies with zeros.
        if info.delivered.consumer_seq < self.delivered {
            return Err("JetStream reports an outdated state of the consumer; hint: check the cluster".into());
        }

        // Messages up to the floor have been acknowledged since. They must not count towards the pending ones.
        self.collected = self.collected.split_off(&(info.ack_floor.stream_seq + 1));
        let missing = info.num_ack_pending.saturating_sub(self.collected.len());
        if missing == 0 {
            self.last_delivery = Some(info.delivered.consumer_seq);
            return Ok(true);
        }

        // A pull returns new messages if no redelivery is due, so the reader first tries with a single message.
        let count_old = |collected: &BTreeMap<u64, _>| collected.range(..=info.delivered.stream_seq).count();
        let before = count_old(&self.collected);
        self.collect(self.durable.pull(1).await?);

        if count_old(&self.collected) == before {
            let bytes: usize = self.collected.values().map(|delivery| delivery.stored.message.bytes()).sum();
            tokio::time::sleep(if bytes < BATCH_BYTES { PAUSE } else { PAUSE_FULL }).await;
        } else if missing > 1 {
            self.collect(self.durable.pull(missing - 1).await?);
        }
        Ok(false)
    }
}

#[async_trait]
impl Reader for UntrackedReader {
    async fn start(&mut self) -> Result<(), String> {
        if self.durable.info().await?.is_none() {
            let begin = if self.durable.subscription.start == Start::Now { Begin::Now } else { Begin::Oldest };
            // This reader stores no position. If the durable consumer were marked as following one, a later reader would
            // report that position as lost.
            self.durable.subscription.stores_position = false;
            self.durable.create(begin, None).await?;
        }

        // `existing_info` refuses settings that could lose messages. Even a new consumer can inherit those from its stream.
        self.durable.existing_info().await.map(drop)
    }

    async fn fetch(&mut self) -> Result<Vec<Fetched>, String> {
        if self.last_delivery.is_some() {
            self.collect(self.durable.pull_batch().await?);
        }
        if self.last_delivery.is_none() && !self.recover().await? {
            return Ok(Vec::new());
        }

        let mut batch = Vec::with_capacity(self.collected.len());
        for delivery in std::mem::take(&mut self.collected).into_values() {
            self.durable.unacknowledged.push(delivery.reply);
            batch.push(Fetched::Message(delivery.stored.message));
        }
        Ok(batch)
    }

    async fn acknowledge(&mut self) -> Result<(), String> {
        self.durable.acknowledge().await
    }

    async fn inspect(&mut self) -> Result<Option<u64>, String> {
        // The subject may have moved to another stream, whose messages this durable consumer would never get.
        if self.durable.stream.current_name().await? != self.durable.stream.name {
            return Err(GROUP_CHANGED.into());
        }
        Ok(Some(self.durable.existing_info().await?.num_pending))
    }
}
