//! `cargo x crash --source dynamodb`: the same kills and audit as for a table, on DynamoDB Local.
//!
//! Each transaction overwrites the items of several aggregates. Some transactions are cancelled, and some include a
//! delayed event, so that kills also hit the writes of held rows.

use super::writers::Written;
use super::{EVENTS_MAX, Outcome, STALL_TIMEOUT, kill_often, log_tails};
use crate::audit::{Listener, Seen};
use crate::relay::Relay;
use crate::world::{PARTITIONS, postbox};
use crate::{Reported, shell};
use anyhow::{Result, ensure};
use postbox::Event;
use postbox::dynamodb::Outbox;
use postbox_engine::Rng;
use postbox_testkit::brokers::aws;
use postbox_testkit::brokers::dynamodb::{Client, DynamoDbLocal, transact};
use postbox_testkit::services::Kafka;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

pub(super) const NAME: &str = "dynamodb";
/// On a busy machine, DynamoDB Local can take most of a second to answer a renewal.
const LEASE: &str = "3s";
const TABLE: &str = "outbox";
/// Higher aggregate ids are used once, for a delayed event, which later events would overtake.
const AGGREGATES: u64 = 40;
const EVENTS_PER_TRANSACTION_MAX: u64 = 30;
/// The pause between transactions. DynamoDB Local writes fewer than a thousand items per second, for the relays too.
const PACE: Duration = Duration::from_millis(25);

pub(super) async fn run(kafka: &Kafka, binary: &Path, kills: u64, seed: u64) -> Result<()> {
    let (begun, server, folder) = (Instant::now(), DynamoDbLocal::shared()?, tempfile::tempdir()?);
    kafka.create_topic(NAME, PARTITIONS as u32, &[])?;
    let config = format!(
        "{}[relay]\nlease = \"{LEASE}\"\nevents_max = {EVENTS_MAX}\n\
         [stream.main]\nsink = \"kafka\"\nroutes = [{{ topic = \"{NAME}\" }}]\n\
         kafka.brokers = \"{}\"\n",
        server.source_config(TABLE),
        kafka.bootstrap()
    );
    std::fs::write(folder.path().join("postbox.toml"), config)?;
    let command = |args: &[&str]| {
        let mut command = postbox(binary, folder.path(), args);
        command.envs(aws::environment());
        command
    };
    let start = |log: &str| Relay::spawn(command(&["relay"]), folder.path().join(format!("{log}.log")));
    let pending = || -> Result<u64> {
        let status: Value = serde_json::from_str(&shell::output(command(&["status", "--json"]))?)?;
        Ok(["pending", "retry", "waiting", "delayed", "dead"].iter().filter_map(|n| status[0][n].as_u64()).sum())
    };
    shell::output(command(&["migrate"]))?;

    let (listener, stop) = (Listener::start_on(&kafka.bootstrap(), NAME, |_| {})?, Arc::<AtomicBool>::default());
    let mut relays = [start("first")?, start("second")?];
    let writer = tokio::spawn(write(server.client(), seed, stop.clone()));
    let killed = kill_often((NAME, &start), &mut relays, &listener, kills, seed);
    stop.store(true, Relaxed);
    let (written, kills_of_owner) = (writer.await??, killed?);

    listener.wait_for(written.committed.len() as u64, STALL_TIMEOUT); // the audit counts missing events
    let deadline = Instant::now() + STALL_TIMEOUT;
    while pending()? > 0 && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let logs = log_tails(&relays);
    relays.into_iter().try_for_each(Relay::stop)?;
    let audit = listener.finish()?;
    let outcome = Outcome::new(&written, &audit, pending()?, kills_of_owner);
    println!(
        "{}",
        json!({ "source": NAME, "kills": kills, "kills_of_owner": kills_of_owner, "committed": outcome.committed,
            "rolled_back": written.rolled_back, "delivered": audit.delivered, "lost": outcome.lost,
            "phantom": outcome.phantom, "duplicated": audit.duplicated, "reordered": outcome.reordered,
            "keeps_order": true, "left_pending": outcome.pending, "seconds": begun.elapsed().as_secs() })
    );
    let problems = outcome.problems(true);
    ensure!(problems.is_empty(), Reported(format!("{}\n{logs}", problems.join(", "))));
    Ok(())
}

/// A transaction whose outcome is unknown fails the run, so the returned events are exactly the committed ones.
async fn write(client: Client, seed: u64, stop: Arc<AtomicBool>) -> Result<Written> {
    let (outbox, mut random) = (Outbox::item_per_aggregate(TABLE), Rng::new(seed));
    let mut written = Written { committed: Vec::new(), rolled_back: 0, slow_commits: 0, errors: 0 };
    let mut sequences = vec![0; AGGREGATES as usize];
    while !stop.load(Relaxed) {
        let count = 1 + random.below(EVENTS_PER_TRANSACTION_MAX);
        let mut keys = BTreeSet::from_iter((0..count).map(|_| random.below(AGGREGATES)));
        if random.below(4) == 0 {
            keys.insert(sequences.len() as u64);
            sequences.push(0);
        }
        // A sequence number below that of an existing item cancels the transaction.
        let stale = written.committed.first().map(|seen| seen.key).filter(|_| random.below(10) == 0);
        keys.extend(stale);
        let (mut puts, mut events) = (Vec::new(), Vec::new());
        for key in keys {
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
        match transact(&client, puts).await? {
            true => written.committed.extend(events),
            false => written.rolled_back += events.len() as u64,
        }
        tokio::time::sleep(PACE).await;
    }
    Ok(written)
}
