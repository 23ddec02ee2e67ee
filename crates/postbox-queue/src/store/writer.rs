//! Adds events to one consumer's queue. The other modules of this folder each add their methods to the type.

use super::policy::Policy;
use crate::database::link::Link;
use crate::database::queue::Queue;
use crate::roster::heartbeats::Unlisted;
use postbox_db::internal::refused;
use postbox_db::internal::sql::Row;
use postbox_engine::SourceError;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::sync::OnceCell;

/// One consumer's use of a [`Link`], under one policy.
pub struct Writer {
    pub(super) queue: Arc<Queue>,
    pub(super) link: Arc<Link>,
    /// Set once a batch was refused which assumed that no aggregate is queued in another lane.
    pub(super) looks_up_lanes: AtomicBool,
    /// Tells this database from a restored or promoted copy. The module `topics` reads it on first use.
    pub(super) identity: OnceCell<String>,
    pub(super) consumer: String,
    pub(crate) policy: Policy,
}

impl Writer {
    pub async fn open(link: &Arc<Link>, consumer: &str, policy: &Policy) -> Result<Writer, SourceError> {
        link.require_queue().await?;
        let writer = Writer {
            queue: link.queue.clone(),
            link: link.clone(),
            looks_up_lanes: false.into(),
            identity: OnceCell::new(),
            consumer: consumer.into(),
            policy: policy.clone(),
        };

        if !policy.requires_sequence {
            writer.require_no_early_events().await?;
        }
        Ok(writer)
    }

    /// Fails if the consumer has `early` events, which wait for a lower `aggregate_seq`. It is called for a consumer
    /// without sequence order, whose new events would overtake them.
    async fn require_no_early_events(&self) -> Result<(), SourceError> {
        let schema = &self.queue.schema;
        let name = self.name();
        let find_early = format!(
            "SELECT 1
             FROM {schema}.queue
             WHERE consumer = {name} AND state = 'early'
             LIMIT 1"
        );
        if self.transaction("look for early events", vec![find_early]).await?.is_empty() {
            return Ok(());
        }

        let consumer = &self.consumer;
        Err(refused(format!(
            "consumer {consumer} has early events, but no longer has order = \"sequence\"; hint: restore that key, or \
             release them with `postbox events retry --consumer {consumer} --state early`"
        )))
    }

    /// The consumer's name as a literal.
    pub(super) fn name(&self) -> String {
        self.queue.dialect.literal(&self.consumer)
    }

    pub(super) async fn query(&self, action: &'static str, sql: String) -> Result<Vec<Row>, SourceError> {
        self.link.query(action, sql).await
    }

    pub(super) async fn transaction(
        &self,
        action: &'static str,
        statements: Vec<String>,
    ) -> Result<Vec<Row>, SourceError> {
        self.link.transaction(action, statements).await
    }

    /// The number of events that count towards the queue's limit, up to `limit`. A queue with events from a backfill has
    /// no limit, because telling those from the others would take a scan of all.
    pub(crate) async fn size(&self, limit: u64) -> Result<u64, SourceError> {
        let schema = &self.queue.schema;
        let name = self.name();
        let listed = self.policy.event_types.as_ref().filter(|_| self.policy.unlisted != Unlisted::Ignore);
        let is_listed = self.queue.has_type_sql("event_type", listed.map(Vec::as_slice));

        let count_events = format!(
            "SELECT count(*)
             FROM (
               SELECT 1 AS one
               FROM {schema}.queue
               WHERE consumer = {name} AND state NOT IN ('discarded', 'aside') AND {is_listed}
               LIMIT {limit}
             ) counted"
        );

        let size = self.query("count the queue", count_events).await?[0].int(0)?.unsigned_abs();
        if size < limit {
            return Ok(size);
        }

        let find_past = format!(
            "SELECT 1
             FROM {schema}.queue
             WHERE consumer = {name} AND last_outcome = 'past' AND state IN ('new', 'suspect', 'early')
             LIMIT 1"
        );
        Ok(if self.query("count the queue", find_past).await?.is_empty() { size } else { 0 })
    }
}
