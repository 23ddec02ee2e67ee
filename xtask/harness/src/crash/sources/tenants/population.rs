//! The tenants that exist so far, and their writers. The first few tenants are busy, and the others write now and then.
//!
//! This is part of `cargo x crash --tenants`. A tenant is a customer with an outbox of its own.

use crate::crash::sources::writers::{Target, Workload, Writers, Written};
use crate::source_world::Source;
use crate::tenant_world::{Tenant, TenantWorld};
use anyhow::Result;
use postbox_engine::Rng;
use std::sync::Arc;
use std::time::Duration;

/// Five busy tenants already need more connections than two relays have. More would only exhaust the server's.
const BUSY_MAX: u64 = 5;
/// About 100 events per second. The slow writer's open transaction is also in the snapshots of all other databases.
const BUSY: Workload = Workload::Steady { fast: 2, slow: 1, pace: Duration::from_millis(50) };
/// Multiplied by the number of tenants, so that all quiet tenants together commit about twice a second.
const PAUSE_MAX_PER_TENANT: Duration = Duration::from_secs(1);

pub(super) struct Population {
    pub(super) world: Arc<TenantWorld>,
    /// The number of tenants at the end of the run.
    total: u64,
    /// Indexed by the tenant's number.
    writers: Vec<Writers>,
    seeds: Rng,
}

impl Population {
    /// Creates four fifths of the tenants, and starts their writers. At least two are left to join later.
    pub(super) async fn start(world: Arc<TenantWorld>, total: u64, seed: u64) -> Result<Population> {
        let initial = total - (total / 5).max(2);
        eprintln!("creating {initial} of {total} tenants");
        world.populate(initial).await?;

        let mut population = Population { world, total, writers: Vec::new(), seeds: Rng::new(seed) };
        for _ in 0..initial {
            population.admit_next().await?;
        }
        Ok(population)
    }

    /// The number of busy tenants. They have the lowest numbers.
    pub(super) fn busy(&self) -> u64 {
        (self.total / 3).clamp(2, BUSY_MAX)
    }

    /// The number of tenants whose writers have started, which is also the number of the next tenant.
    pub(super) fn admitted(&self) -> u64 {
        self.writers.len() as u64
    }

    /// The number of tenants that have yet to join.
    pub(super) fn missing(&self) -> u64 {
        self.total - self.admitted()
    }

    /// Starts the writers of the next tenant, which must have been migrated.
    pub(super) async fn admit_next(&mut self) -> Result<()> {
        let tenant = Tenant(self.admitted());
        let target = Target {
            // `Source::LOG` is postbox's own outbox.
            source: Source { database: self.world.layout.database(), ..Source::LOG },
            url: self.world.url(tenant),
            table: format!("{}.outbox", self.world.schema(tenant)),
            schema: format!("app_{tenant}"), // on MySQL, all tenants' schemas share one namespace
            tenant: Some(tenant.to_string()),
        };
        let mut session = target.connect().await?;
        session.execute(&format!("CREATE SCHEMA {}", target.schema)).await?;

        let quiet = Workload::Occasional { pause_max: PAUSE_MAX_PER_TENANT * self.total as u32 };
        let workload = if tenant.0 < self.busy() { BUSY } else { quiet };
        let writers = Writers::start_on(target, &mut session, workload, self.seeds.next()).await?;
        self.writers.push(writers);
        Ok(())
    }

    /// Stops all writers, and returns the sum of what they did, with keys that are unique among all tenants.
    pub(super) async fn stop(self) -> Result<Written> {
        // All writers are signalled first, so that none keeps writing while the loop below waits for another tenant.
        for writers in &self.writers {
            writers.signal_stop();
        }

        let mut all = Written::default();
        for (tenant, writers) in (0..).map(Tenant).zip(self.writers) {
            let written = writers.stop(&mut self.world.connect_to(tenant).await?).await?;

            all.committed.extend(written.committed.into_iter().map(|event| tenant.qualify(event)));
            all.rolled_back += written.rolled_back;
            all.slow_commits += written.slow_commits;
            all.errors += written.errors;
        }
        Ok(all)
    }
}
