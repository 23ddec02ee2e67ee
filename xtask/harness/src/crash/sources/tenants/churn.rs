//! Changes the tenants in rounds, independently of the kills. Each round unlists some tenants, adds new ones, makes the
//! listing fail, and lists the first ones again. After a round, every tenant that exists is listed and migrated.
//!
//! This is part of `cargo x crash --tenants`. A tenant is a customer with an outbox of its own. The listing is the table
//! from which the relays learn the tenants' names. A relay rereads it at each refresh, and probes (checks) idle tenants for
//! events.
//!
//! A tenant is admitted once its writers have started. The missing tenants are those that have yet to be added.

use super::population::Population;
use crate::source_world::Session;
use crate::tenant_world::Tenant;
use crate::tenant_world::listing::{self, Fault};
use anyhow::Result;
use postbox_engine::Rng;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::task::JoinHandle;

/// The listing's query fails, or returns no row. Each fault is applied at least once, however few relays the run kills.
const FAULTS: [Fault; 2] = [Fault::Broken, Fault::Empty];
/// The new tenants are spread over this many rounds, which take about as long as 20 kills.
const GROWTH_ROUNDS: u64 = 5;
/// A relay needs up to a refresh and a probe interval to meet a change, so most states outlast that.
const PAUSE_MIN: Duration = Duration::from_millis(1_500);
const PAUSE_SPREAD: Duration = Duration::from_millis(2_500);

pub(super) struct Churn {
    task: JoinHandle<Result<(Population, Changes)>>,
    stop: Arc<AtomicBool>,
}

#[derive(Default)]
pub(super) struct Changes {
    pub(super) added: u64,
    /// The added tenants that were listed before their migration.
    pub(super) listed_unmigrated: u64,
    pub(super) relisted: u64,
    pub(super) listing_faults: usize,
}

impl Churn {
    pub(super) fn start(population: Population, seed: u64) -> Churn {
        let stop = Arc::new(AtomicBool::new(false));
        Churn { task: tokio::spawn(run(population, seed, stop.clone())), stop }
    }

    /// Waits until all tenants exist and a round has ended.
    pub(super) async fn finish(self) -> Result<(Population, Changes)> {
        self.stop.store(true, Relaxed);
        self.task.await?
    }
}

async fn run(population: Population, seed: u64, stop: Arc<AtomicBool>) -> Result<(Population, Changes)> {
    let growth = population.missing().div_ceil(GROWTH_ROUNDS);
    let session = population.world.connect().await?;
    // The kills use the seed itself, so inverting it gives these changes other random numbers.
    let mut operator = Operator { population, session, random: Rng::new(!seed), changes: Changes::default() };

    while !stop.load(Relaxed) || operator.population.missing() > 0 || operator.changes.listing_faults < FAULTS.len() {
        operator.round(growth).await?;
    }
    Ok((operator.population, operator.changes))
}

struct Operator {
    population: Population,
    session: Session,
    random: Rng,
    changes: Changes,
}

impl Operator {
    /// Adds up to `growth` tenants.
    async fn round(&mut self, growth: u64) -> Result<()> {
        self.pause().await;

        let busy = self.population.busy();
        let quiet = self.population.admitted() - busy;
        // One busy tenant and one quiet one. The busy tenants have the lowest numbers.
        let unlisted = [self.random.below(busy), busy + self.random.below(quiet)].map(Tenant);
        for tenant in unlisted {
            listing::remove(&mut self.session, tenant).await?;
            eprintln!("unlisted {tenant}");
        }

        for _ in 0..growth.min(self.population.missing()) {
            self.add_tenant().await?;
        }
        self.pause().await;

        let fault = FAULTS[self.changes.listing_faults % FAULTS.len()];
        fault.begin(&mut self.session).await?;
        eprintln!("listing fault: {fault:?}");
        self.pause().await;
        fault.end(&mut self.session).await?;
        self.changes.listing_faults += 1;

        for tenant in unlisted {
            listing::add(&mut self.session, tenant).await?;
            self.changes.relisted += 1;
        }
        self.pause().await;
        Ok(())
    }

    /// Every other tenant is listed before its migration. The rest start to write before they are listed.
    async fn add_tenant(&mut self) -> Result<()> {
        let world = self.population.world.clone();
        let tenant = Tenant(self.population.admitted());
        let is_listed_first = self.changes.added.is_multiple_of(2);
        world.create(&mut self.session, tenant).await?;

        if is_listed_first {
            listing::add(&mut self.session, tenant).await?;
            self.changes.listed_unmigrated += 1;
            self.pause().await;
        }

        world.migrate(tenant)?;
        self.population.admit_next().await?;

        if !is_listed_first {
            listing::add(&mut self.session, tenant).await?;
        }
        self.changes.added += 1;
        eprintln!("added {tenant}");
        Ok(())
    }

    async fn pause(&mut self) {
        tokio::time::sleep(PAUSE_MIN + PAUSE_SPREAD.mul_f64(self.random.unit())).await;
    }
}
