//! Stores a batch. It splits the batch into transactions, and hands each one to the module `postgres` or `mysql`.

use super::event::QueueEvent;
use super::lanes::KAFKA;
use super::part::{Part, PartResult};
use super::screening;
use super::topics::Checkpoint;
use super::writer::Writer;
use crate::database::cache::PostgresCache;
use postbox_db::internal::sql::Dialect;
use postbox_engine::SourceError;
use std::sync::atomic::Ordering::Relaxed;
use uuid::Uuid;

/// A larger batch takes several transactions, and a larger event one of its own.
pub(super) const PART_BYTES: usize = 8 << 20;
/// On MySQL, workers wait for each transaction, so it stays short.
pub(super) const MYSQL_PART_EVENTS: usize = 1_000;

impl Writer {
    /// Adds the events that the consumer has not received before, durably and in order. Returns false, and adds nothing
    /// further, if `term` no longer holds the lease, the topic is not at the checkpoint's revision, or the policy's guard fails.
    pub(crate) async fn store(
        &self,
        term: Option<Uuid>,
        checkpoint: Option<Checkpoint<'_>>,
        events: &[QueueEvent],
    ) -> Result<bool, SourceError> {
        let guard = self.policy.guard.as_deref().unwrap_or("TRUE");
        let events = &*self.link.keep_unlisted(&self.policy, events).await?;
        self.record_arrivals(events).await?;

        // With sequence order, all of postbox's messages get their lanes alike.
        let has_own_events = events.iter().any(|event| event.is_from_postbox);
        if !has_own_events || self.policy.requires_sequence {
            return self.store_placed(term, checkpoint, events, guard).await;
        }

        let is_from_kafka = checkpoint.is_some_and(|checkpoint| checkpoint.broker == KAFKA);
        if !self.looks_up_lanes.load(Relaxed)
            && let Some(own_lanes) = self.own_lanes_sql(events, is_from_kafka)
        {
            if self.store_placed(term, checkpoint, events, &format!("{guard} AND {own_lanes}")).await? {
                return Ok(true);
            }
            self.looks_up_lanes.store(true, Relaxed);
        }

        let placed = Box::pin(self.link.keep_lanes(&self.consumer, events, is_from_kafka)).await?;
        self.store_placed(term, checkpoint, &placed, guard).await
    }

    /// [`Writer::store`] for events whose lanes are decided.
    async fn store_placed(
        &self,
        term: Option<Uuid>,
        checkpoint: Option<Checkpoint<'_>>,
        mut events: &[QueueEvent],
        guard: &str,
    ) -> Result<bool, SourceError> {
        let checkpoint = match checkpoint {
            Some(checkpoint) => Some(self.checkpoint_sql(checkpoint).await?),
            None => None,
        };

        loop {
            // An empty batch also takes one round, which checks the term and stores the checkpoint.
            let (first, rest) = events.split_at(self.part_length(events));
            let part = Part { events: first, term, guard, checkpoint: checkpoint.as_ref(), is_last: rest.is_empty() };

            let is_stored = self.store_part(part).await?;
            if !is_stored || part.is_last {
                return Ok(is_stored);
            }
            events = rest;
        }
    }

    /// How many of the first events go into one transaction. It is at least one, unless there are none.
    fn part_length(&self, events: &[QueueEvent]) -> usize {
        let count_max = if self.queue.dialect == Dialect::MySql { MYSQL_PART_EVENTS } else { usize::MAX };
        let mut bytes = 0;
        let fitting = events.iter().take(count_max).take_while(|event| {
            bytes += event.bytes();
            bytes <= PART_BYTES
        });
        fitting.count().max(1).min(events.len())
    }

    async fn store_part(&self, part: Part<'_>) -> Result<bool, SourceError> {
        let needs_screening = screening::is_needed(part.events);
        let mut result = if needs_screening { PartResult::NeedsScreening } else { self.write(part).await? };

        // This repeats only if one of the ids has entered the inbox since the screening.
        while result == PartResult::NeedsScreening {
            let events = Box::pin(self.screen(part.events)).await?;
            result = self.write(Part { events: &events, ..part }).await?;
        }
        Ok(result == PartResult::Stored)
    }

    async fn write(&self, part: Part<'_>) -> Result<PartResult, SourceError> {
        if self.queue.dialect == Dialect::MySql {
            #[cfg(feature = "mysql")]
            return Box::pin(super::mysql::store(self, part)).await;
            #[cfg(not(feature = "mysql"))]
            unreachable!("this build has only PostgreSQL");
        }

        Box::pin(PostgresCache::of(&self.link).await?.store(self, part)).await
    }
}
