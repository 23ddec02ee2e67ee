//! What all streams and shards of one process share when they read the same outbox.

use super::shared_reader::ReaderCoordinator;
use crate::outbox::postgres::options::PostgresOptions;
use crate::outbox::postgres::state::connections::RelayConnections;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

/// The shared connections, and one reader coordinator per stream.
pub(crate) struct SharedResources {
    pub(super) connections: Arc<RelayConnections>,
    coordinators: Mutex<HashMap<String, Arc<ReaderCoordinator>>>,
}

impl SharedResources {
    /// Opens no connection yet.
    pub(super) fn new(options: &PostgresOptions) -> Arc<SharedResources> {
        Arc::new(SharedResources { connections: RelayConnections::new(options), coordinators: Mutex::default() })
    }

    /// The coordinator through which a stream's shards share one reader.
    pub(super) fn coordinator(&self, stream: &str) -> Arc<ReaderCoordinator> {
        let mut coordinators = self.coordinators.lock().unwrap_or_else(PoisonError::into_inner);
        coordinators.entry(stream.to_owned()).or_default().clone()
    }
}
