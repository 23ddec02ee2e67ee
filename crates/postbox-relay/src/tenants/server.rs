//! This relay's share of the connections to one database server. Probes and turns have separate budgets, so that busy
//! tenants never delay the probes of idle ones.
//!
//! A probe is a read-only check of whether a tenant has events to send. A turn is the time in which its streams run.

use super::Context;
use super::budget::{Budget, Grant};
use crate::config::TenantsSection;
use postbox_engine::{SourceError, SourceErrorKind};
use postbox_sources::internal::tenants::{Probe, ProbeConnection, Probed};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Probes get one connection in this many.
const PROBE_DIVISOR: usize = 10;

/// The limit for a probe, a status query or a renewal of declarations. It includes the time to connect.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Server {
    connections_max: usize,
    pub(super) turns: Budget,
    /// One connection for each probe or status query.
    pub(super) probes: Budget,
    /// Tenants whose last probe failed take this permit first. They may hang again, and must not use up `probes`.
    pub(super) failing: Semaphore,
    /// One tenant at a time gets a turn for its retention.
    pub(super) maintenance: Semaphore,
    /// One tenant at a time uses a connection from `probes` to delete its expired rows.
    pub(super) expiry: Semaphore,
    /// The connections of finished probes, if all tenants have the same URL.
    idle: Mutex<Vec<ProbeConnection>>,
    idle_max: AtomicUsize,
    shares_url: bool,
}

impl Server {
    pub(super) fn new(context: &Context) -> Arc<Server> {
        let server = Server {
            connections_max: context.section.connections_max,
            turns: Budget::default(),
            probes: Budget::default(),
            failing: Semaphore::new(1),
            maintenance: Semaphore::new(1),
            expiry: Semaphore::new(1),
            idle: Mutex::default(),
            idle_max: AtomicUsize::new(0),
            shares_url: context.shares_url,
        };
        server.share_among(context.relays.count());
        Arc::new(server)
    }

    /// `connections_max` limits all relays together. Turns get what the probes and the listing leave of this relay's share.
    pub(super) fn share_among(&self, relays: usize) {
        let share = self.connections_max / relays;
        // The minimum is two, so that a probe that hangs leaves a connection for the other tenants.
        let probes = (share / PROBE_DIVISOR).max(TenantsSection::PROBE_CONNECTIONS_MIN);

        self.probes.set_capacity(probes);
        // The listing's connection counts on every server, because any of them may have the listing.
        self.turns.set_capacity(share.saturating_sub(probes + TenantsSection::LISTING_CONNECTIONS));
        self.idle_max.store(if self.shares_url { probes } else { 0 }, Relaxed);
    }

    /// The caller must hold a connection from `probes`.
    pub(super) async fn probe(&self, probe: &mut Probe) -> Result<Probed, SourceError> {
        let idle = self.idle().pop().filter(|connection| !connection.is_closed());
        let connection = match idle {
            Some(connection) => connection,
            None => probe.connect().await?,
        };

        let probed = probe.run(&connection).await;

        // After an error, the connection may lead to a server that is no longer the primary.
        if probed.is_ok() && self.idle().len() < self.idle_max.load(Relaxed) {
            self.idle().push(connection);
        } else {
            connection.close().await;
        }
        probed
    }

    /// Takes a connection from `probes` for a caller that must open its own, and closes an idle one to make room.
    pub(super) async fn reserve_connection(&self) -> Grant<'_> {
        let grant = self.probes.take(1).await;

        let idle = self.idle().pop();
        if let Some(connection) = idle {
            connection.close().await;
        }
        grant
    }

    fn idle(&self) -> MutexGuard<'_, Vec<ProbeConnection>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Keeps a tenant whose database hangs from holding a connection of `probes` for long.
pub(super) async fn within_timeout<T>(query: impl Future<Output = Result<T, SourceError>>) -> Result<T, SourceError> {
    timeout(QUERY_TIMEOUT, query).await.unwrap_or_else(|_| {
        let message = format!("the database did not answer within {QUERY_TIMEOUT:?}");
        Err(SourceError::new(SourceErrorKind::Unavailable, message))
    })
}
