//! `cargo x crash --source dynamodb`: on DynamoDB Local.
//!
//! Each transaction overwrites the items of several aggregates. Some transactions are cancelled, and some include a
//! delayed event, so that kills also hit the relay while it stores an event for later.

use super::keyed::{self, Subject};
use super::writers::Written;
use crate::audit::Seen;
use anyhow::Result;
use postbox::Event;
use postbox::dynamodb::Outbox;
use postbox_engine::Rng;
use postbox_testkit::brokers::dynamodb::{Client, DynamoDbLocal, transact};
use postbox_testkit::services::Kafka;
use serde_json::json;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

pub(super) const NAME: &str = "dynamodb";
const TABLE: &str = "outbox";
/// Higher aggregate ids are used once, for a delayed event, which later events would overtake.
const AGGREGATES: u64 = 40;
const EVENTS_PER_TRANSACTION_MAX: u64 = 30;
/// The pause between transactions. DynamoDB Local writes fewer than a thousand items per second, for the relays too.
const PACE: Duration = Duration::from_millis(25);

pub(super) async fn run(kafka: &Kafka, binary: &Path, kills: u64, seed: u64) -> Result<()> {
    let server = DynamoDbLocal::shared()?;
    let write = |stop| write(server.client(), seed, stop);
    keyed::run(Subject { name: NAME, config: server.source_config(TABLE), write }, kafka, binary, kills, seed).await
}

/// A transaction whose outcome is unknown fails the run, so the returned events are exactly the committed ones.
async fn write(client: Client, seed: u64, stop: Arc<AtomicBool>) -> Result<Written> {
    let outbox = Outbox::item_per_aggregate(TABLE);
    let mut random = Rng::new(seed);
    let mut written = Written { committed: Vec::new(), rolled_back: 0, slow_commits: 0, errors: 0 };
    let mut sequences = vec![0; AGGREGATES as usize];

    while !stop.load(Relaxed) {
        let count = 1 + random.below(EVENTS_PER_TRANSACTION_MAX);
        // The keys form a set, because a DynamoDB transaction may write each item only once.
        let mut keys = BTreeSet::from_iter((0..count).map(|_| random.below(AGGREGATES)));
        if random.below(4) == 0 {
            keys.insert(sequences.len() as u64);
            sequences.push(0);
        }

        // A sequence number below that of an existing item cancels the transaction.
        // One transaction in ten provokes that with the number 0, for an aggregate that is known to have an item.
        let stale = written.committed.first().map(|seen| seen.key).filter(|_| random.below(10) == 0);
        keys.extend(stale);

        let mut puts = Vec::new();
        let mut events = Vec::new();
        for key in keys {
            // A cancelled transaction's numbers are not reused, so its events cannot be mistaken for committed ones.
            sequences[key as usize] += 1;
            let seq = sequences[key as usize];
            let mut event = Event::new("order", key.to_string(), "order.changed").json(&json!({ "seq": seq }))?;
            event = event.aggregate_seq(if stale == Some(key) { 0 } else { seq as i64 });
            if key >= AGGREGATES {
                event = event.available_after(Duration::from_millis(random.below(3_000)));
            }
            puts.push(outbox.put(&event)?);
            events.push(Seen { key, seq, event_id: event.id().as_u128() });
        }

        let is_committed = transact(&client, puts).await?;
        if is_committed {
            written.committed.extend(events);
        } else {
            written.rolled_back += events.len() as u64;
        }
        tokio::time::sleep(PACE).await;
    }
    Ok(written)
}
