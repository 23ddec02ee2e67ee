//! Kills and restarts the two relays, and finds out how much each of them did. A relay's successors take its position,
//! 0 or 1, and share its log.
//!
//! This is part of `cargo x crash --tenants`. A tenant is a customer with an outbox of its own. A relay serves a tenant
//! while it owns that tenant's lease, a time-limited lock in the database.

use crate::audit::Listener;
use crate::crash::sources::{PROGRESS, STALL_TIMEOUT, log_tails, wait_for_deliveries};
use crate::relay::Relay;
use crate::source_world::{Database, Session};
use crate::tenant_world::{Tenant, TenantWorld};
use anyhow::{Result, ensure};
use postbox_engine::Rng;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// Twice the lease, so that some kills hit a takeover, and others a relay that is delivering steadily.
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// Spreads the kills over a send and its checkpoint.
const AIM_SPREAD: Duration = Duration::from_millis(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct Relays<'a> {
    world: &'a TenantWorld,
    processes: [Relay; 2],
    /// Each process has a unique name, so that its predecessor's leases are not attributed to it.
    names: [String; 2],
    /// A connection to each busy tenant, by its number.
    busy: Vec<Session>,
}

/// What the relays did. The arrays are indexed by position.
pub(super) struct Work {
    pub(super) leases: [usize; 2],
    /// The events that each has checkpointed, which only PostgreSQL records. The sum falls short in a run of more than
    /// five minutes, because retention then compacts the checkpoints.
    pub(super) events: Option<[u64; 2]>,
    pub(super) listing_errors: usize,
    pub(super) log_tails: String,
}

impl Work {
    pub(super) fn is_shared(&self) -> bool {
        !self.leases.contains(&0) && self.events.is_none_or(|events| !events.contains(&0))
    }
}

impl<'a> Relays<'a> {
    pub(super) async fn start(world: &'a TenantWorld, busy_tenants: u64) -> Result<Relays<'a>> {
        let mut busy = Vec::new();
        for tenant in (0..busy_tenants).map(Tenant) {
            busy.push(world.connect_to(tenant).await?);
        }

        let names = [name(0, 0), name(1, 0)];
        let processes = [world.relay(&names[0], "relay-0")?, world.relay(&names[1], "relay-1")?];
        Ok(Relays { world, processes, names, busy })
    }

    /// Kills a relay and starts its successor, `kills` times. Returns how many victims held a busy tenant's lease.
    pub(super) async fn kill_often(&mut self, listener: &Listener, kills: u64, seed: u64) -> Result<u64> {
        let mut random = Rng::new(seed);
        let mut of_owner = 0;

        for kill in 1..=kills {
            // Without this progress between kills, the relays would blame an event for the crashes and stop sending it.
            wait_for_deliveries(PROGRESS, &mut self.processes, listener)?;
            sleep(PAUSE_MAX.mul_f64(random.unit())).await;

            // Three of four kills are aimed at a relay that serves a busy tenant, just after a delivery. The fourth can hit
            // one that is checking idle tenants, is standing by, or has no list of the tenants.
            let mut victim = random.below(2) as usize;
            if !kill.is_multiple_of(4) {
                victim = self.wait_for_owner(victim).await?;
                wait_for_deliveries(1, &mut self.processes, listener)?;
                sleep(AIM_SPREAD.mul_f64(random.unit())).await;
            }

            self.processes[victim].kill()?;
            // A killed relay releases nothing, so its leases still name it until they are taken over.
            let leases = self.busy_leases(victim).await?;
            of_owner += u64::from(leases > 0);

            self.names[victim] = name(victim, kill);
            self.processes[victim] = self.world.relay(&self.names[victim], &format!("relay-{victim}"))?;
            let delivered = listener.delivered();
            eprintln!("kill {kill}/{kills} hit relay {victim} with {leases} busy tenants; {delivered} delivered");
        }

        // The last takeover must also happen under load.
        wait_for_deliveries(PROGRESS, &mut self.processes, listener)?;
        Ok(of_owner)
    }

    /// Returns the position of a relay that serves a busy tenant. If both do, that is `preferred`.
    async fn wait_for_owner(&mut self, preferred: usize) -> Result<usize> {
        let deadline = Instant::now() + STALL_TIMEOUT;

        loop {
            for position in [preferred, 1 - preferred] {
                if self.busy_leases(position).await? > 0 {
                    return Ok(position);
                }
            }

            let is_in_time = Instant::now() < deadline;
            ensure!(is_in_time, "no relay served a busy tenant for {STALL_TIMEOUT:?}\n{}", log_tails(&self.processes));
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Counts the busy tenants whose lease names the relay.
    async fn busy_leases(&mut self, position: usize) -> Result<u64> {
        let name = &self.names[position];
        let table = match self.world.layout.database() {
            Database::Postgres => "lease",
            Database::Mysql => "table_lease",
        };

        let mut leases = 0;
        for (tenant, session) in (0..).map(Tenant).zip(&mut self.busy) {
            // On PostgreSQL, a space and the id of the lease term follow the name.
            let count = format!(
                "SELECT count(*)
                 FROM {schema}.{table}
                 WHERE concat(owner, ' ') LIKE '{name} %'",
                schema = self.world.schema(tenant),
            );
            leases += session.number(&count).await?;
        }
        Ok(leases)
    }

    /// Stops both relays, which must exit cleanly.
    pub(super) async fn stop(self, tenants: u64) -> Result<Work> {
        let logged = |text: &str| self.processes.each_ref().map(|relay| relay.count_log_lines(&[text]));
        let leases = logged("lease acquired");
        let listing_errors = logged("could not list the tenants").iter().sum();
        let log_tails = log_tails(&self.processes);

        self.processes.into_iter().try_for_each(Relay::stop)?;

        let events = match self.world.layout.database() {
            Database::Postgres => Some(checkpointed_events(self.world, tenants).await?),
            Database::Mysql => None,
        };
        Ok(Work { leases, events, listing_errors, log_tails })
    }
}

/// The name of the relay that starts after this many kills.
fn name(position: usize, kills: u64) -> String {
    format!("relay-{position}-{kills}")
}

async fn checkpointed_events(world: &TenantWorld, tenants: u64) -> Result<[u64; 2]> {
    let mut events = [0; 2];

    for tenant in (0..tenants).map(Tenant) {
        let mut session = world.connect_to(tenant).await?;
        for (position, total) in events.iter_mut().enumerate() {
            let sum = format!(
                "SELECT coalesce(sum(events), 0)
                 FROM {schema}.cursor
                 WHERE relay LIKE 'relay-{position}-%'",
                schema = world.schema(tenant),
            );
            *total += session.number(&sum).await?;
        }
    }
    Ok(events)
}
