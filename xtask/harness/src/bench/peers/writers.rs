//! Measures the writers' rate while a peer publishes their events.
//!
//! A peer is one of the compared publishers: postbox in several setups, Debezium, or a textbook polling loop.

use super::delivery::require_exactly_once;
use super::publisher::{Peer, Publishers};
use crate::audit::{self, Seen};
use crate::bench::drain::wait_on;
use crate::bench::{Scale, pgbench};
use crate::load::KEYS;
use anyhow::Result;
use std::time::Duration;

const TIME: Duration = Duration::from_secs(10);

/// Transactions per second, each with one UPDATE and one event.
pub(super) async fn rate(publishers: &mut Publishers, peer: Peer, scale: Scale) -> Result<f64> {
    let (mut deployment, process) = publishers.running(peer).await?;
    // Half of each page stays free, so that updates fit into their page and need no new index entry (HOT updates).
    let accounts = format!(
        "CREATE TABLE app.account (id bigint PRIMARY KEY, version bigint NOT NULL) WITH (fillfactor = 50);
         INSERT INTO app.account SELECT n, 0 FROM generate_series(0, {KEYS} - 1) n; ANALYZE app.account"
    );
    deployment.session.execute(&accounts).await?;

    let script = deployment.folder.path().join("transaction.sql");
    let insert = peer.write_sql(":id::bigint", ":version::bigint", scale.size);
    let update = "UPDATE app.account SET version = version + 1 WHERE id = :id RETURNING version";
    std::fs::write(&script, format!("\\set id random(0, {KEYS} - 1)\nBEGIN;\n{update} \\gset\n{insert};\nCOMMIT;\n"))?;

    // The first run is a warm-up. `pause` and `time` only scale a duration, for example for a small benchmark run.
    pgbench::rate(&deployment.url, &script, scale.pause(peer.warm_up()))?;
    let rate = pgbench::rate(&deployment.url, &script, scale.time(TIME))?;
    eprintln!("{peer:?}: {rate} transactions/s");

    // Each commit has raised an account's version, and published an event with that version as its sequence number.
    let versions = deployment.session.numbers("SELECT id, version FROM app.account").await?;
    let expected =
        || versions.iter().flat_map(|row| (1..=row[1]).map(|seq| Seen { key: row[0], seq, event_id: Seen::ANY_ID }));
    // The peer is stopped once the topic has that many messages.
    wait_on(&deployment.bootstrap, &deployment.topic, expected().count() as u64, process)?.stop()?;
    require_exactly_once(&audit::read(&deployment.bootstrap, &deployment.topic)?, expected())?;
    Ok(rate)
}
