//! Measures each peer's rate, CPU time and memory while it drains a backlog, and then audits its topic.
//!
//! A peer is one of the compared publishers: postbox in several setups, Debezium, or a textbook polling loop. `Peer::Wal`
//! is postbox reading PostgreSQL's write-ahead log, as Debezium does.

use super::delivery::require_numbered_exactly_once;
use super::publisher::{Peer, Publishers, create_slot};
use crate::audit;
use crate::bench::drain::{Drained, drain_into};
use crate::load::KEYS;
use crate::shell;
use crate::source_world::Deployment;
use crate::world::PARTITIONS;
use anyhow::{Context, Result, ensure};
use postbox_testkit::services::PgVersion;
use std::time::Instant;

/// Returns each peer's drain, and the rate of `pg_recvlogical` if Debezium ran. Debezium and the WAL source decode the very
/// same backlog.
pub(super) async fn round(
    publishers: &mut Publishers,
    peers: &[Peer],
    events: u64,
    size: usize,
) -> Result<(Vec<(Peer, Drained)>, Option<f64>)> {
    let mut drains = Vec::new();
    let mut baseline = None;
    let shares_backlog = |peer: &Peer| peers.contains(&Peer::Debezium) && matches!(peer, Peer::Wal | Peer::Debezium);
    let (sharing, others): (Vec<Peer>, Vec<Peer>) = peers.iter().copied().partition(shares_backlog);

    if !sharing.is_empty() {
        let mut deployment = publishers.deploy(Peer::Debezium, PARTITIONS).await?;
        // Each reader has its own slot, which must exist before the writes. This one is for `pg_recvlogical`.
        create_slot(&mut deployment, "baseline").await?;
        let per_transaction = 1;
        fill(Peer::Debezium, &mut deployment, events, per_transaction, size).await?;
        baseline = Some(receive_only(&mut deployment, events).await?);

        for peer in sharing {
            // The relay is configured for the deployment's topic. Debezium needs another, because each drain counts from 0.
            let topic = match peer {
                Peer::Wal => deployment.topic.clone(),
                _ => publishers.world.create_topic("debezium", PARTITIONS)?,
            };
            drains.push((peer, drain(publishers, peer, &deployment, &topic, events)?));
        }
    }

    for peer in others {
        // Readers of an ordinary table do not see transactions, and large ones fill it faster.
        let per_transaction = if matches!(peer, Peer::Table | Peer::Textbook) { 1_000 } else { 1 };
        drains.push((peer, alone(publishers, peer, events, per_transaction, size).await?));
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
    let mut deployment = publishers.deploy(peer, PARTITIONS).await?;
    fill(peer, &mut deployment, events, per_transaction, size).await?;
    let drained = drain(publishers, peer, &deployment, &deployment.topic, events)?;

    let pending = deployment.pending().await?;
    ensure!(pending == 0, "{peer:?} has not marked {pending} rows");
    Ok(drained)
}

/// Writes the events `0..events` as [`crate::load::nth_event`] numbers them.
async fn fill(peer: Peer, deployment: &mut Deployment, events: u64, per_transaction: u64, size: usize) -> Result<()> {
    let insert = peer.write_sql(&format!("n % {KEYS}"), &format!("n / {KEYS} + 1"), size);
    // Some peers write through a function call. PL/pgSQL needs `PERFORM` to discard its result.
    let insert = insert.strip_prefix("SELECT").map_or(insert.clone(), |call| format!("PERFORM{call}"));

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
    let already_in_topic = 0;
    let drained = drain_into(&deployment.bootstrap, topic, already_in_topic, events, start)?;
    eprintln!("{peer:?}: {} events/s, {} MB", drained.events_per_s, drained.rss_mb);
    require_numbered_exactly_once(&audit::read(&deployment.bootstrap, topic)?, events)
        .with_context(|| format!("{peer:?}"))?;
    Ok(drained)
}

/// The rate at which PostgreSQL's own client receives the backlog and discards it. No reader of the WAL can be faster.
async fn receive_only(deployment: &mut Deployment, events: u64) -> Result<f64> {
    let end = deployment.session.number("SELECT pg_current_wal_flush_lsn() - '0/0'").await?;
    let program = PgVersion::installed().programs()?.join("pg_recvlogical").display().to_string();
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
