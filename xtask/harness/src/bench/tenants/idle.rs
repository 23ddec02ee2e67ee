//! Measures what tenants without events cost the database and the relay.
//!
//! A tenant is a customer with an outbox of its own. A turn is a period in which the relay holds connections to a tenant,
//! and delivers its events. Between turns, it only probes the tenant: it checks for new events.

use crate::bench::{ResultFields, round};
use crate::machine::{self, CpuMonitor, TICK_US};
use crate::relay::Relay;
use crate::tenant_world::{Tenant, TenantWorld};
use anyhow::{Result, ensure};
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// Several times what the first turns of 200 tenants take.
const FIRST_TURNS_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A backend reports its session at the latest when it exits.
const SESSIONS: &str = "SELECT sum(sessions) FROM pg_stat_database";

/// Waits until a relay that has just started has given each tenant its first turn. Returns how long that took.
pub(super) async fn wait_for_first_turns(world: &TenantWorld, tenants: u64, relay: &mut Relay) -> Result<Duration> {
    let begun = Instant::now();
    let mut took = Duration::ZERO;

    for tenant in (0..tenants).map(Tenant) {
        let mut session = world.connect_to(tenant).await?;
        // A tenant's first turn leaves a row in its table `lease`.
        let leases = format!("SELECT count(*) FROM {}.lease", world.schema(tenant));

        // Only waiting counts, and not the time to check the tenants that had their turns earlier.
        while session.number(&leases).await? == 0 {
            relay.alive()?;
            ensure!(took < FIRST_TURNS_TIMEOUT, "{tenant} had no turn in {took:?}:\n{}", relay.log_tail());

            sleep(POLL_INTERVAL).await;
            took = begun.elapsed();
        }
    }
    Ok(took)
}

/// Measures for `time`. The harness opens no connection and runs no statement meanwhile.
pub(super) async fn cost(world: &TenantWorld, relay: &Relay, time: Duration) -> Result<ResultFields> {
    let mut session = world.connect().await?;
    session.execute(SESSIONS).await?; // makes this backend report its own session
    let monitor = CpuMonitor::start()?;

    let begun = Instant::now();
    let sessions_before = session.number(SESSIONS).await?;
    let relay_us_before = relay.cpu_us()?;

    let database = database_percent(world, time).await?;

    let relay_us = relay.cpu_us()? - relay_us_before;
    let sessions = session.number(SESSIONS).await? - sessions_before;
    let elapsed = begun.elapsed();

    Ok(vec![
        ("database_cpu_percent", round(database).into()),
        ("relay_cpu_percent", round(percent_of_core(relay_us, elapsed)).into()),
        ("connections_opened_per_s", round(sessions as f64 / elapsed.as_secs_f64()).into()),
        ("relay_rss_mb", relay.rss_max_mb()?.into()),
        ("foreign_cores", monitor.foreign_cores()?.into()),
    ])
}

/// The CPU use of the whole server during `time`. It includes the backends that have exited, such as those of probes.
pub(super) async fn database_percent(world: &TenantWorld, time: Duration) -> Result<f64> {
    let postmaster = world.postgres()?.pid();
    let begun = Instant::now();
    let before = machine::process_tree_ticks(postmaster)?;

    sleep(time).await;

    let ticks = machine::process_tree_ticks(postmaster)?.saturating_sub(before);
    Ok(percent_of_core(ticks * TICK_US, begun.elapsed()))
}

fn percent_of_core(cpu_us: u64, elapsed: Duration) -> f64 {
    100.0 * cpu_us as f64 / elapsed.as_micros() as f64
}
