//! `cargo x crash --tenants N`: repeatedly kills one of two relays that serve a database per tenant, while tenants come
//! and go. It then compares the events in Kafka with each tenant's journal.
//!
//! All tenants write the same aggregate ids, so a relay that mixes up two tenants cannot go unnoticed.
//!
//! A tenant is a customer with an outbox of its own. The listing is the table from which the relays learn the tenants'
//! names. A journal is a table in which each transaction also records its events.

mod churn;
mod population;
mod relays;

use super::writers::Written;
use super::{EVENTS_MAX, Outcome, STALL_TIMEOUT};
use crate::audit::Audit;
use crate::source_world::SourceWorld;
use crate::tenant_world::{ConnectionMonitor, Layout, Tenant, TenantWorld};
use crate::world::Setup;
use crate::{Reported, builds};
use anyhow::{Result, bail, ensure};
use churn::Churn;
use population::Population;
use relays::Relays;
use serde_json::json;
use std::sync::Arc;
use std::time::Instant;

/// Shorter than the defaults, so that the relays see each change of the listing, and resume soon after a kill.
/// The limit on connections keeps its default, which makes the busy tenants take turns.
const TENANT_SETTINGS: &str = "refresh_interval = '500ms'\nprobe_interval = '2s'";

/// `sources` has the values of `--source`.
pub(in crate::crash) async fn run(sources: &[String], tenants: u64, kills: u64, seed: u64) -> Result<()> {
    let begun = Instant::now();
    let (source, layout) = match sources {
        [] => ("postgres", Layout::PostgresDatabases),
        [name] if name == "mysql" => ("mysql", Layout::MysqlDatabases),
        _ => bail!("--tenants does not support --source {}; hint: omit it, or pass mysql", sources.join(",")),
    };

    let relay = format!("lease = '2s'\nevents_max = {EVENTS_MAX}").leak();
    // `true` selects a debug build.
    let mut shared = SourceWorld::start(&builds::full_relay(true)?, Setup { relay, ..Setup::default() })?;
    let world = Arc::new(TenantWorld::start(&mut shared, layout, TENANT_SETTINGS).await?);
    // The listener audits the Kafka topic. This run needs no callback for each delivery.
    let listener = world.listen(|_| {})?;
    let population = Population::start(world.clone(), tenants, seed).await?;

    let monitor = ConnectionMonitor::start(&world).await?;
    let mut relays = Relays::start(&world, population.busy()).await?;
    // `Churn` adds and relists tenants, and breaks the listing, while the kills go on.
    let churn = Churn::start(population, seed);
    let killed = relays.kill_often(&listener, kills, seed).await;

    // A failed change comes first, because it can be why deliveries have stalled.
    let (population, changes) = churn.finish().await?;
    let written = population.stop().await?;
    // These kills hit a relay that held a busy tenant's lease.
    let kills_of_owner = killed?;

    listener.wait_for(written.committed.len() as u64, STALL_TIMEOUT); // the audit counts missing events
    let connections = monitor.finish().await?;
    let work = relays.stop(tenants).await?;
    let audit = listener.finish()?;

    let left_pending = 0; // the relay marks no rows in postbox's own outbox
    let outcome = Outcome::new(&written, &audit, left_pending, kills_of_owner);
    // A message is mismarked if its header, key and payload do not all name the same tenant.
    let mismarked = world.mismarked();
    println!(
        "{}",
        json!({
            "source": source, "tenants": tenants, "kills": kills, "kills_of_owner": kills_of_owner,
            "committed": outcome.committed, "rolled_back": written.rolled_back, "writer_errors": written.errors,
            "delivered": audit.delivered, "lost": outcome.lost, "phantom": outcome.phantom,
            "reordered": outcome.reordered, "duplicated": audit.duplicated,
            "wrong_tenant": mismarked + outcome.id_reused, "event_id_changed": outcome.id_changed,
            "connections_peak": connections.peak, "leases_by_relay": work.leases, "events_by_relay": work.events,
            "tenants_added": changes.added, "listed_unmigrated": changes.listed_unmigrated,
            "tenants_relisted": changes.relisted, "listing_faults": changes.listing_faults,
            "listing_errors_logged": work.listing_errors, "seconds": begun.elapsed().as_secs()
        })
    );

    let keeps_order = true;
    let mut problems = outcome.problems(keeps_order);
    if outcome.lost > 0 {
        problems.push(format!("tenants with lost events: {}", tenants_with_losses(&written, &audit, tenants)));
    }
    if mismarked > 0 {
        problems.push(format!("{mismarked} messages whose header, key and payload do not name the same tenant"));
    }
    if !work.is_shared() {
        problems.push("one relay did all the work".into());
    }
    ensure!(problems.is_empty(), Reported(format!("{}; seed {seed}\n{}", problems.join(", "), work.log_tails)));
    Ok(())
}

fn tenants_with_losses(written: &Written, audit: &Audit, tenants: u64) -> String {
    let has_lost = |tenant: &Tenant| {
        // The audit's keys combine the tenant and the aggregate, and `split` separates them again.
        let own = written.committed.iter().copied().filter(|event| Tenant::split(*event).0 == *tenant);
        audit.against(own).lost > 0
    };
    Vec::from_iter((0..tenants).map(Tenant).filter(has_lost).map(|tenant| tenant.to_string())).join(" ")
}
