//! The engine's `Group` for the outbox log: combines a stream's membership with one log per shard.

use super::resources::SharedResources;
use super::shard::PostgresLog;
use crate::outbox::postgres::options::PostgresOptions;
use crate::outbox::postgres::state::membership::Membership;
use postbox_engine::{SourceError, View};
use std::sync::Arc;

/// This process's membership in the group of relays that serve one stream.
pub struct PostgresGroup {
    membership: Membership,
    resources: Arc<SharedResources>,
}

impl PostgresGroup {
    /// Creates the group without connecting. `shards` is the configured number of shards, if any. `options.shard` and
    /// `options.shards` are ignored.
    pub fn new(options: PostgresOptions, shards: Option<u16>) -> PostgresGroup {
        let resources = SharedResources::new(&options);
        PostgresGroup::with_resources(resources, options, shards)
    }

    /// Sets whether the whole stream halts while one of its events is dead.
    pub fn halting(mut self, halts: bool) -> PostgresGroup {
        self.membership.halts = halts;
        self
    }

    /// Creates a group that shares its entry in `shared` with this process's other streams on the same outbox.
    pub(crate) fn beside(
        shared: &mut Vec<Arc<SharedResources>>,
        options: PostgresOptions,
        shards: Option<u16>,
    ) -> PostgresGroup {
        let known = shared.iter().find(|resources| resources.connections.matches(&options)).cloned();
        let resources = known.unwrap_or_else(|| {
            shared.push(SharedResources::new(&options));
            shared[shared.len() - 1].clone()
        });
        PostgresGroup::with_resources(resources, options, shards)
    }

    fn with_resources(resources: Arc<SharedResources>, options: PostgresOptions, shards: Option<u16>) -> PostgresGroup {
        PostgresGroup { membership: Membership::new(resources.connections.clone(), options, shards), resources }
    }

    /// The log of one shard out of `shards`. A page has at most `page_events_max` events.
    pub fn log(&self, shard: u16, shards: u16, page_events_max: usize) -> PostgresLog {
        let to_i16 = |n: u16| i16::try_from(n).expect("a stream has at most 256 shards");
        let page_events_max = self.membership.options.page_events_max.min(page_events_max);
        let options = PostgresOptions {
            shard: to_i16(shard),
            shards: to_i16(shards),
            page_events_max,
            ..self.membership.options.clone()
        };
        PostgresLog::with_resources(self.resources.clone(), options)
    }

    /// Sends a heartbeat and returns the state of the group. See [`postbox_engine::Group::look`].
    ///
    /// # Errors
    /// `Refused` if the schema is missing, the cursor cannot be trusted, or the number of shards differs from the
    /// configured one.
    pub async fn look(&self) -> Result<View, SourceError> {
        self.membership.heartbeat().await
    }

    /// See [`postbox_engine::Group::leave`].
    pub async fn leave(&self) {
        self.membership.leave().await;
    }
}
