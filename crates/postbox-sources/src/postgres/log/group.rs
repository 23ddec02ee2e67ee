//! The engine's `Group` for the outbox log: combines a stream's membership with one log per shard.

use super::resources::SharedResources;
use super::shard::PostgresLog;
use crate::postgres::options::PostgresOptions;
use crate::postgres::state::membership::Membership;
use postbox_engine::{SourceError, View};
use std::sync::Arc;

/// One process's part in one stream.
pub struct PostgresGroup {
    membership: Membership,
    resources: Arc<SharedResources>,
}

impl PostgresGroup {
    /// `options.shard` and `options.shards` are not looked at. Connects to nothing yet.
    pub fn new(options: PostgresOptions, shards: Option<u16>) -> PostgresGroup {
        let resources = SharedResources::new(&options);
        PostgresGroup::of(resources, options, shards)
    }

    /// While one of its events is dead, the stream stands still.
    pub fn halting(mut self, halts: bool) -> PostgresGroup {
        self.membership.halts = halts;
        self
    }

    /// Beside other streams of the same process: those over the same database share what `hubs` has of it.
    pub(crate) fn beside(
        hubs: &mut Vec<Arc<SharedResources>>,
        options: PostgresOptions,
        shards: Option<u16>,
    ) -> PostgresGroup {
        let known = hubs.iter().find(|resources| resources.connections.matches(&options)).cloned();
        let resources = known.unwrap_or_else(|| {
            hubs.push(SharedResources::new(&options));
            hubs[hubs.len() - 1].clone()
        });
        PostgresGroup::of(resources, options, shards)
    }

    fn of(resources: Arc<SharedResources>, options: PostgresOptions, shards: Option<u16>) -> PostgresGroup {
        PostgresGroup { membership: Membership::new(resources.connections.clone(), options, shards), resources }
    }

    /// The log of one shard.
    pub fn log(&self, shard: u16, shards: u16, page_events_max: usize) -> PostgresLog {
        let few = |n: u16| i16::try_from(n).expect("a stream has at most 256 shards");
        let page_events_max = self.membership.options.page_events_max.min(page_events_max);
        let options = PostgresOptions {
            shard: few(shard),
            shards: few(shards),
            page_events_max,
            ..self.membership.options.clone()
        };
        PostgresLog::of(self.resources.clone(), options)
    }

    /// See [`postbox_engine::Group::look`].
    ///
    /// # Errors
    /// `Refused`: no schema, a cursor that cannot be trusted, another number of shards than the configured one.
    pub async fn look(&self) -> Result<View, SourceError> {
        self.membership.heartbeat().await
    }

    /// See [`postbox_engine::Group::leave`].
    pub async fn leave(&self) {
        self.membership.leave().await;
    }
}
