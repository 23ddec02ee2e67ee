//! Runs `cargo x crash --source` on DynamoDB or MongoDB, with the same kills and audit as for a table.
//!
//! Two relays compete for the lease, a time-limited lock whose owner delivers. The run fails if an event is lost,
//! reordered, left pending, or delivered without a commit or with a wrong id. It also fails if too few events were
//! committed, or no kill hit the owner.

use super::writers::Written;
use super::{EVENTS_MAX, Outcome, STALL_TIMEOUT, kill_often, log_tails};
use crate::audit::Listener;
use crate::relay::Relay;
use crate::world::{PARTITIONS, postbox};
use crate::{Reported, shell};
use anyhow::{Result, ensure};
use postbox_testkit::brokers::aws;
use postbox_testkit::services::Kafka;
use serde_json::{Value, json};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// On a busy machine, DynamoDB Local can take most of a second to answer a renewal.
const LEASE: &str = "3s";

/// A source whose writer is a task of this process.
pub(super) struct Subject<W> {
    pub(super) name: &'static str,
    /// The `[source]` tables.
    pub(super) config: String,
    /// Writes events until the flag is set.
    pub(super) write: W,
}

pub(super) async fn run<F: Future<Output = Result<Written>> + Send + 'static>(
    subject: Subject<impl FnOnce(Arc<AtomicBool>) -> F>,
    kafka: &Kafka,
    binary: &Path,
    kills: u64,
    seed: u64,
) -> Result<()> {
    let Subject { name, config, write } = subject;
    let begun = Instant::now();
    let folder = tempfile::tempdir()?;
    kafka.create_topic(name, PARTITIONS as u32, &[])?;

    let config = format!(
        "{}[relay]\nlease = \"{LEASE}\"\nevents_max = {EVENTS_MAX}\n\
         [stream.main]\nsink = \"kafka\"\nroutes = [{{ topic = \"{name}\" }}]\n\
         kafka.brokers = \"{}\"\n",
        config,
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

    let listener = Listener::start_on(&kafka.bootstrap(), name, |_| {})?;
    let stop = Arc::<AtomicBool>::default();
    let mut relays = [start("first")?, start("second")?];
    let writer = tokio::spawn(write(stop.clone()));

    // An error is returned only after the writer has stopped.
    let killed = kill_often(name, &start, &mut relays, &listener, kills, seed);
    stop.store(true, Relaxed);
    let written = writer.await??;
    let kills_of_owner = killed?;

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
        json!({ "source": name, "kills": kills, "kills_of_owner": kills_of_owner, "committed": outcome.committed,
            "rolled_back": written.rolled_back, "delivered": audit.delivered, "lost": outcome.lost,
            "phantom": outcome.phantom, "duplicated": audit.duplicated, "reordered": outcome.reordered,
            "keeps_order": true, "left_pending": outcome.pending, "seconds": begun.elapsed().as_secs() })
    );

    let keeps_order = true;
    let problems = outcome.problems(keeps_order);
    ensure!(problems.is_empty(), Reported(format!("{}\n{logs}", problems.join(", "))));
    Ok(())
}
