//! `cargo x crash --source mongodb`: on a replica set of one member.
//!
//! Concurrent writers have aggregates of their own. Some transactions are aborted, some commit late, and some include a
//! delayed event, so that kills also hit the relay while it stores an event for later.

use super::keyed::{self, Subject};
use super::writers::Written;
use crate::audit::Seen;
use anyhow::{Context, Result};
use postbox::Event;
use postbox::mongodb::Outbox;
use postbox_engine::Rng;
use postbox_testkit::brokers::mongodb::shared_database;
use postbox_testkit::services::Kafka;
use serde_json::json;
use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

pub(super) const NAME: &str = "mongodb";
const WRITERS: u64 = 3;
/// Per writer. Higher numbers are used once, for a delayed event, which later events would overtake.
const AGGREGATES: u64 = 20;
const EVENTS_PER_TRANSACTION_MAX: u64 = 30;
/// How long a transaction stays open after its insert. A late commit waits 20 times as long.
const PACE: Duration = Duration::from_millis(25);

pub(super) async fn run(kafka: &Kafka, binary: &Path, kills: u64, seed: u64) -> Result<()> {
    let url = shared_database()?;
    let database = mongodb::Client::with_uri_str(&url).await?.default_database().context("the URL has a database")?;

    let write_all = move |stop: Arc<AtomicBool>| async move {
        let writers =
            Vec::from_iter((0..WRITERS).map(|n| tokio::spawn(write(database.clone(), n, seed, stop.clone()))));
        // `keyed::run`, which kills the relays and audits the deliveries, does not report `slow_commits` or `errors`.
        let mut all = Written { committed: Vec::new(), rolled_back: 0, slow_commits: 0, errors: 0 };
        for writer in writers {
            let written = writer.await??;
            all.committed.extend(written.committed);
            all.rolled_back += written.rolled_back;
        }
        Ok(all)
    };

    let subject = Subject { name: NAME, config: format!("[source]\nurl = \"{url}\"\n"), write: write_all };
    keyed::run(subject, kafka, binary, kills, seed).await
}

/// A transaction whose outcome is unknown fails the run, so the returned events are exactly the committed ones.
async fn write(database: mongodb::Database, writer: u64, seed: u64, stop: Arc<AtomicBool>) -> Result<Written> {
    let outbox = Outbox::new(&database);
    let mut session = database.client().start_session().await?;
    let mut random = Rng::new(seed ^ writer);
    let mut written = Written { committed: Vec::new(), rolled_back: 0, slow_commits: 0, errors: 0 };
    let mut sequences = HashMap::<u64, u64>::new();

    while !stop.load(Relaxed) {
        let count = 1 + random.below(EVENTS_PER_TRANSACTION_MAX);
        let mut numbers = Vec::from_iter((0..count).map(|_| random.below(AGGREGATES)));
        if random.below(4) == 0 {
            // This number is unused, because `sequences` grows with each new aggregate.
            numbers.push(AGGREGATES + sequences.len() as u64);
        }

        let mut events = Vec::new();
        let mut seen = Vec::new();
        for number in numbers {
            let key = number * WRITERS + writer;
            // An aborted transaction leaves a gap in the sequence. The audit's order check only needs rising numbers.
            let seq = *sequences.entry(key).and_modify(|seq| *seq += 1).or_insert(1);
            let mut event = Event::new("order", key.to_string(), "order.changed").json(&json!({ "seq": seq }))?;
            if number >= AGGREGATES {
                event = event.available_after(Duration::from_millis(random.below(3_000)));
            }
            seen.push(Seen { key, seq, event_id: event.id().as_u128() });
            events.push(event.aggregate_seq(seq as i64));
        }

        session.start_transaction().await?;
        outbox.publish_all(&mut session, &events).await?;
        tokio::time::sleep(if random.below(50) == 0 { 20 * PACE } else { PACE }).await;
        if random.below(10) == 0 {
            session.abort_transaction().await?;
            written.rolled_back += seen.len() as u64;
        } else {
            session.commit_transaction().await?;
            written.committed.extend(seen);
        }
    }
    Ok(written)
}
