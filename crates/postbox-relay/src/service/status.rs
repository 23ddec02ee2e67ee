//! The progress of all streams, read from their tables. No relay needs to be running.

use super::sources::{Partial, Service};
use crate::config::Database;
use postbox_sources::admin::{SlotStatus, StreamStatus};

#[derive(Default)]
pub(crate) struct Status<'a> {
    pub(crate) shards: Vec<ShardStatus<'a>>,
    /// Configured streams that no relay has started yet.
    pub(crate) unstarted: Vec<&'a str>,
}

pub(crate) struct ShardStatus<'a> {
    pub(crate) database: Database<'a>,
    pub(crate) status: StreamStatus,
    pub(crate) slot: Option<SlotStatus>,
}

impl Service {
    /// The value is `None` if no database answered.
    pub(crate) async fn status(&self) -> Partial<Option<Status<'_>>> {
        let results = self
            .query_each(self.settings.databases(), async |admin| Ok((admin.status().await?, admin.slots().await?)))
            .await;
        results.map(|results| {
            let mut all = None;
            for (database, (stored, slots)) in results {
                let Status { shards, unstarted } = all.get_or_insert_default();
                let streams = self.settings.stream.keys().map(String::as_str);
                let configured = streams.filter(|name| database.stream(name).is_some());
                unstarted.extend(configured.filter(|name| stored.iter().all(|shard| shard.stream != *name)));
                shards.extend(stored.iter().map(|shard| {
                    let last_error =
                        shard.last_error.clone().or_else(|| shard_count_mismatch(database, shard, &stored));
                    let slot = slots.iter().find(|slot| slot.stream == shard.stream).cloned();
                    ShardStatus { database, status: StreamStatus { last_error, ..shard.clone() }, slot }
                }));
            }
            all
        })
    }
}

/// Explains a shard without an owner, if relays with this configuration refuse its stream because of `shards`.
pub(super) fn shard_count_mismatch(
    database: Database<'_>,
    shard: &StreamStatus,
    all: &[StreamStatus],
) -> Option<String> {
    let stream = &shard.stream;
    let configured = database.stream(stream)?.shards.filter(|_| database.is_log())?;
    let stored = all.iter().filter(|other| other.stream == *stream).count();
    (usize::from(configured) != stored && shard.owner.is_none()).then(|| {
        format!(
            "relays refuse the stream: it has {stored} shards, but stream.{stream}.shards is {configured}; \
             hint: set the key to {stored}, remove it, or run `postbox reshard {stream} {configured}`"
        )
    })
}
