//! Samples how many connections the relays have to the tenants' server.

use super::{RELAY_ROLE, TenantWorld};
use crate::source_world::Database;
use anyhow::{Context, Result};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::task::JoinHandle;

/// Shorter than any turn, the time for which a relay connects to deliver one tenant's events.
/// Sampling more often would take noticeable CPU time from the server.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(25);

pub(crate) struct ConnectionMonitor {
    samples: JoinHandle<Result<Vec<u64>>>,
    stop: Arc<AtomicBool>,
}

/// As the server sees them, so a connection counts until its backend has exited.
pub(crate) struct Connections {
    pub(crate) peak: u64,
    pub(crate) mean: f64,
}

impl ConnectionMonitor {
    pub(crate) async fn start(world: &TenantWorld) -> Result<ConnectionMonitor> {
        let count = match world.layout.database() {
            Database::Postgres => format!(
                "SELECT count(*)
                 FROM pg_stat_activity
                 WHERE backend_type = 'client backend'
                   AND usename = '{RELAY_ROLE}'"
            ),
            Database::Mysql => format!(
                "SELECT count(*)
                 FROM information_schema.processlist
                 WHERE user = '{RELAY_ROLE}'"
            ),
        };
        let mut session = world.connect().await?;
        let stop = Arc::new(AtomicBool::new(false));

        let stopped = stop.clone();
        let samples = tokio::spawn(async move {
            let mut samples = Vec::new();
            while !stopped.load(Relaxed) {
                samples.push(session.number(&count).await?);
                tokio::time::sleep(SAMPLE_INTERVAL).await;
            }
            Ok(samples)
        });
        Ok(ConnectionMonitor { samples, stop })
    }

    pub(crate) async fn finish(self) -> Result<Connections> {
        self.stop.store(true, Relaxed);
        let samples = self.samples.await??;

        let peak = *samples.iter().max().context("the connections were never sampled")?;
        let mean = samples.iter().sum::<u64>() as f64 / samples.len() as f64;
        Ok(Connections { peak, mean })
    }
}
