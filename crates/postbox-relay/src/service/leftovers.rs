//! What the streams have left to deliver, for `postbox relay --once`. Events that were written after the run began do not
//! count, so that a run ends although writers continue.

use super::error::Error;
use super::sources::Service;
use postbox_sources::admin::StreamStatus;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The beginning of a run.
pub(crate) struct Run {
    began: Instant,
    /// For each stream that reads a log with no count of its events, where that log ended.
    log_ends: BTreeMap<String, u64>,
}

/// One stream's undelivered events, over all its shards.
#[cfg_attr(test, derive(Default))]
pub(crate) struct Leftovers {
    pub(crate) stream: String,
    /// Whether events from before the run may be unread. The count of pending events can be 0 even so.
    pub(crate) is_behind: bool,
    pub(crate) is_paused: bool,
    /// The source is a change log whose entries expire, and the stream has not stored its position during this run.
    pub(crate) has_old_position: bool,
    pub(crate) pending: u64,
    pub(crate) retry: u64,
    /// Events that are queued behind an earlier event of their aggregate.
    pub(crate) waiting: u64,
    pub(crate) replay: u64,
    pub(crate) dead: u64,
    /// Events that are not due yet. The run does not wait for them.
    pub(crate) delayed: u64,
    pub(crate) last_error: Option<String>,
}

impl Leftovers {
    /// Whether a relay can still deliver something without an operator. It goes by `is_behind`, because `pending`
    /// also counts the events that were written during the run.
    pub(crate) fn has_work(&self) -> bool {
        self.is_behind || self.retry + self.waiting + self.replay > 0
    }
}

/// Whether the oldest pending event predates the run. If its age is unknown, any pending event may.
fn is_behind(status: &StreamStatus, running_for: Duration) -> bool {
    status.oldest_pending.map_or(status.pending > 0, |age| age >= running_for)
}

impl Service {
    pub(crate) async fn begin_run(&self) -> Result<Run, Error> {
        let began = Instant::now();
        let mut log_ends = BTreeMap::new();
        for (name, stream) in &self.settings.stream {
            let positions = self.admin(self.settings.database_of(stream))?.log_positions(name).await?;
            log_ends.extend(positions.map(|(_, end)| (name.clone(), end)));
        }
        Ok(Run { began, log_ends })
    }

    /// One entry per configured stream.
    pub(crate) async fn leftovers(&self, run: &Run) -> Result<Vec<Leftovers>, Error> {
        let mut all = Vec::new();
        for (name, stream) in &self.settings.stream {
            let database = self.settings.database_of(stream);
            let admin = self.admin(database)?;

            // The position is read before the status. An event that it has passed is then published, or counted as
            // held below.
            let position = admin.log_positions(name).await?.map(|(position, _)| position);
            let running_for = run.began.elapsed();
            let shards = Vec::from_iter(admin.poll_status().await?.into_iter().filter(|shard| shard.stream == *name));
            // A stream without a status has not started yet.
            let has_unread = shards.is_empty() || shards.iter().any(|shard| is_behind(shard, running_for));
            let status = shards.into_iter().reduce(StreamStatus::and).unwrap_or_default();

            all.push(Leftovers {
                stream: name.clone(),
                // Both positions are `None` for a source that can count its unread events, so only the status decides there.
                is_behind: has_unread || position < run.log_ends.get(name).copied(),
                is_paused: admin.pauses().await?.iter().any(|pause| pause.stream == *name),
                // The products without SQL are MongoDB and DynamoDB, whose change logs expire whether or not they were read.
                has_old_position: database.product_without_sql().is_some()
                    && status.last_settled.is_none_or(|age| age > running_for),
                pending: status.pending,
                retry: status.retry,
                waiting: status.waiting,
                replay: status.replay,
                dead: status.dead,
                delayed: status.delayed,
                last_error: status.last_error,
            });
        }
        Ok(all)
    }
}
