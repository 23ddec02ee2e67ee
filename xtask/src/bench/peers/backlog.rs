//! Drains a backlog with each peer.

use super::publisher::{Peer, Publishers, create_slot};
use crate::audit;
use crate::bench::drain::{Drained, drain_into};
use crate::bench::steady::require_exact;
use crate::load::KEYS;
use crate::shell;
use crate::source_world::Deployment;
use anyhow::{Context, Result};
use postbox_testkit::services::PgVersion;
use std::time::Instant;

/// Returns each peer's drain, and the rate of `pg_recvlogical`. The readers of the WAL decode the very same backlog.
pub(super) async fn round(
    publishers: &mut Publishers,
    events: u64,
    size: usize,
) -> Result<(Vec<(Peer, Drained)>, f64)> {
    let mut deployment = publishers.deploy(Peer::Debezium).await?;
    create_slot(&mut deployment, "baseline").await?;
    fill(Peer::Debezium, &mut deployment, events, 1, size).await?;
    let baseline = receive_only(&mut deployment, events).await?;
    let mut drains = Vec::new();
    for peer in [Peer::Debezium, Peer::Wal] {
        let topic =
            if peer == Peer::Wal { deployment.topic.clone() } else { publishers.world.create_topic("debezium")? };
        drains.push((peer, drain(publishers, peer, &deployment, &topic, events)?));
    }
    for peer in [Peer::Log, Peer::Textbook] {
        drains.push((peer, alone(publishers, peer, events, 1, size).await?));
    }
    Ok((drains, baseline))
}

/// Drains a new backlog that has `per_transaction` events in each transaction.
pub(super) async fn alone(
    publishers: &mut Publishers,
    peer: Peer,
    events: u64,
    per_transaction: u64,
    size: usize,
) -> Result<Drained> {
    let mut deployment = publishers.deploy(peer).await?;
    fill(peer, &mut deployment, events, per_transaction, size).await?;
    drain(publishers, peer, &deployment, &deployment.topic, events)
}

/// Writes the events `0..events` as [`crate::load::place`] numbers them.
async fn fill(peer: Peer, deployment: &mut Deployment, events: u64, per_transaction: u64, size: usize) -> Result<()> {
    let insert = peer.insert_values(&format!("n % {KEYS}"), &format!("n / {KEYS} + 1"), size);
    deployment.session.execute("SET synchronous_commit = off").await?;
    let sql = format!(
        "DO $$ BEGIN FOR n IN 0..{events} - 1 LOOP
          {insert};
          IF (n + 1) % {per_transaction} = 0 THEN COMMIT; END IF;
        END LOOP; END $$"
    );
    deployment.session.execute(&sql).await?;
    // No reader should compete with autovacuum or with these writes.
    deployment.session.execute(&format!("VACUUM ANALYZE {}", deployment.source.table())).await?;
    deployment.session.execute("CHECKPOINT").await
}

fn drain(publishers: &Publishers, peer: Peer, deployment: &Deployment, topic: &str, events: u64) -> Result<Drained> {
    let start = || Ok(vec![publishers.start(peer, deployment, topic)?]);
    let drained = drain_into(&deployment.bootstrap, topic, 0, events, start)?;
    eprintln!("{peer:?}: {} events/s, {} MB", drained.events_per_s, drained.rss_mb);
    require_exact(&audit::read(&deployment.bootstrap, topic)?, events).with_context(|| format!("{peer:?}"))?;
    Ok(drained)
}

/// The rate at which PostgreSQL's own client receives the backlog and discards it. No reader of the WAL can be faster.
async fn receive_only(deployment: &mut Deployment, events: u64) -> Result<f64> {
    let end = deployment.session.number("SELECT pg_current_wal_flush_lsn() - '0/0'").await?;
    let program = PgVersion::V15.programs()?.join("pg_recvlogical").display().to_string();
    let arguments = format!(
        "--dbname {} --slot baseline --start --endpos {:X}/{:X} --no-loop --file /dev/null --fsync-interval 0 \
         --option proto_version=1 --option publication_names=outbox",
        deployment.url,
        end >> 32,
        end as u32
    );
    let started = Instant::now();
    shell::output(shell::command(&program, &Vec::from_iter(arguments.split(' '))))?;
    Ok((events as f64 / started.elapsed().as_secs_f64()).round())
}
