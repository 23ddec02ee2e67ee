//! What the queue needs to know of a stream that delivers into it, and of that stream's outbox.

use super::options::ConsumerOptions;
use crate::database::queue::Queue;
use postbox_db::internal::admin::Admin;
use postbox_engine::internal::Tenant;
use postbox_engine::{Route, SourceError};
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// One stream of this relay.
pub struct StreamOptions {
    pub name: String,
    /// The name of its source. `None` is the default source.
    pub source: Option<String>,
    /// Whether the configuration names no sink for it.
    pub sink_is_implicit: bool,
    /// Whether it has `sink = "stdout"`, and consumers can subscribe to it.
    pub prints_beside_subscribers: bool,
    /// The parts of its routes that decide an event's topic, as a declaration stores them.
    pub stored_routes: Value,
    pub tenant: Option<Tenant>,
    /// All consumers that this process knows, by name, whether or not the stream feeds them.
    pub consumers: BTreeMap<String, ConsumerOptions>,
    /// The name under which this relay holds leases.
    pub relay: String,
    pub lease: Duration,
    pub send_timeout: Duration,
}

impl StreamOptions {
    /// The consumers whose queues the stream fills if its sink is `queue`, with their names.
    pub(super) fn consumers_fed(&self) -> impl Iterator<Item = (&String, &ConsumerOptions)> {
        self.consumers.iter().filter(|(_, consumer)| consumer.is_fed_by(&self.name))
    }
}

/// Opens the admin interface of an outbox. Each use opens its own, so that no connection outlasts the use.
pub(crate) type OpenAdmin = Arc<dyn Fn() -> Result<Arc<dyn Admin>, SourceError> + Send + Sync>;

/// The way to a stream's past events, which postbox's own outbox retains.
#[derive(Clone)]
pub struct Outbox {
    pub stream: Arc<StreamOptions>,
    pub route: Route,
    /// The queue in the outbox's database.
    pub queue: Arc<Queue>,
    pub open_admin: OpenAdmin,
    /// The folder to which retention copies expired events.
    pub archive: Option<PathBuf>,
}
