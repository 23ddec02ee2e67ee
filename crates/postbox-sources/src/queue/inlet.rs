//! The connection through which events enter one consumer's queue, and the lease that keeps a single receiver active.

use super::postgres::Bulk;
use super::topics::CheckpointSql;
use super::{Checkpoint, MIGRATE_HINT, Queue, QueueEvent, Recognition, with_queue_hint};
use crate::db::sql::{Connection, Dialect, Row};
use crate::error::refused;
use postbox_engine::SourceError;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::sync::OnceCell;
use uuid::Uuid;

/// A larger batch takes several transactions, and a larger event one of its own.
const PART_BYTES: usize = 8 << 20;
/// On MySQL, workers wait for each transaction, so it stays short.
const MYSQL_PART_EVENTS: usize = 1_000;

/// How a consumer's events are ordered and retried.
#[derive(Clone, Debug)]
pub struct Policy {
    pub attempts_max: u32,
    pub backoff: Duration,
    pub backoff_max: Duration,
    /// The time that a worker has between `take` and `complete`.
    pub lease: Duration,
    pub dead_blocks: bool,
    pub requires_sequence: bool,
    /// Whether a handler's own commit is refused. `None` keeps what is stored.
    pub refuses_commit: Option<bool>,
    /// `None` means all types.
    pub event_types: Option<Vec<String>>,
    /// `None` keeps what is stored.
    pub recognition: Option<Recognition>,
    /// The key `fields.event_id`, or empty.
    pub id_field: String,
}

/// What the active receiver tells operators.
#[derive(Clone, Debug, Default)]
pub struct Report {
    pub error: Option<String>,
    pub backlog: Option<u64>,
}

/// An undecodable message that an operator has retried.
pub struct Reread {
    /// Has the topic, headers and payload of the message.
    pub event: QueueEvent,
    /// The payload was not read.
    pub is_too_large: bool,
    id: i64,
}

/// After an error, open a new one: the database may have moved.
pub struct Inlet {
    pub(super) queue: Arc<Queue>,
    pub(super) connection: Connection,
    /// PostgreSQL only.
    bulk: OnceCell<Bulk>,
    pub(super) has_topics: AtomicBool,
    pub(super) identity: OnceCell<String>,
    pub(super) consumer: String,
    pub(super) policy: Policy,
}

/// The events of one transaction, and what must hold for it.
#[derive(Clone, Copy)]
pub(super) struct Part<'a> {
    pub(super) events: &'a [QueueEvent],
    pub(super) term: Option<Uuid>,
    pub(super) checkpoint: Option<&'a CheckpointSql>,
    /// Earlier parts only test the checkpoint's condition.
    pub(super) is_last: bool,
}

impl Inlet {
    /// Connects, and stores the consumer's policy.
    pub async fn open(queue: &Arc<Queue>, consumer: &str, policy: &Policy) -> Result<Inlet, SourceError> {
        let connection = Box::pin(queue.connect()).await?;
        let inlet = Inlet {
            queue: queue.clone(),
            connection,
            bulk: OnceCell::new(),
            has_topics: false.into(),
            identity: OnceCell::new(),
            consumer: consumer.into(),
            policy: policy.clone(),
        };
        if let Some(problem) = queue.unsuitable(&inlet.connection).await? {
            return Err(refused(problem));
        }
        if !policy.requires_sequence {
            inlet.require_no_early_events().await?;
        }
        inlet.register().await?;
        Ok(inlet)
    }

    /// New events would overtake those that are left from sequence order.
    async fn require_no_early_events(&self) -> Result<(), SourceError> {
        let (schema, name, consumer) = (&self.queue.schema, self.name(), &self.consumer);
        let early = format!("SELECT 1 FROM {schema}.queue WHERE consumer = {name} AND state = 'early' LIMIT 1");
        if self.transaction("look for early events", vec![early]).await?.is_empty() {
            return Ok(());
        }
        Err(refused(format!(
            "consumer {consumer} has early events, but no longer has order = \"sequence\"; hint: restore that key, or \
             release them with `postbox events retry --consumer {consumer} --state early`"
        )))
    }

    async fn register(&self) -> Result<(), SourceError> {
        let Policy { attempts_max, backoff, backoff_max, lease, dead_blocks, .. } = &self.policy;
        let (schema, name) = (&self.queue.schema, self.name());
        let [backoff, backoff_max, lease] = [backoff, backoff_max, lease].map(Duration::as_millis);
        let or_keep = self.queue.or_keep_sql();

        let mut columns = "consumer, attempts_max, backoff_ms, backoff_max_ms, lease_ms, dead_blocks".to_owned();
        let mut values = format!("{name}, {attempts_max}, {backoff}, {backoff_max}, {lease}, {dead_blocks}");
        if self.has_topics().await? {
            columns += ", recognition";
            values += &format!(", '{}'", self.policy.recognition.unwrap_or_default().name());
        }

        let mut statements = vec![
            format!("INSERT INTO {schema}.queue_receiver (consumer) VALUES ({name}) {or_keep}"),
            format!(
                "INSERT INTO {schema}.queue_consumer ({columns}) VALUES ({values}) {or_keep}"
            ),
            format!(
                "UPDATE {schema}.queue_consumer
                 SET attempts_max = {attempts_max}, backoff_ms = {backoff}, backoff_max_ms = {backoff_max}, lease_ms = {lease},
                   dead_blocks = {dead_blocks}
                 WHERE consumer = {name}"
            ),
        ];
        statements.extend(self.worker_policy_sql().await?);
        if self.queue.dialect == Dialect::MySql && self.has_topics().await? {
            statements.push(self.queue.delete_orphans_sql(&self.consumer));
        }
        self.transaction("register the consumer", statements).await.map(drop)
    }

    /// Stores the keys that the queue's first version lacks.
    async fn worker_policy_sql(&self) -> Result<Option<String>, SourceError> {
        let Policy { refuses_commit, event_types, .. } = &self.policy;
        if self.connection.query("read the queue's version", self.queue.has_workers_sql()).await?.is_empty() {
            if event_types.is_none() && *refuses_commit != Some(true) {
                return Ok(None);
            }
            return Err(refused(format!(
                "event_types and handler_commit of consumer {} need a newer queue; hint: {MIGRATE_HINT}",
                self.consumer
            )));
        }

        let schema = &self.queue.schema;
        let name = self.name();
        let refuses = refuses_commit.map_or("refuses_commit".into(), |refuses| refuses.to_string());
        let listed = event_types.as_ref().map(|types| serde_json::json!(types).to_string());
        let listed = self.queue.dialect.optional(listed.as_deref());
        Ok(Some(format!(
            "UPDATE {schema}.queue_consumer
             SET refuses_commit = {refuses}, event_types = {listed}
             WHERE consumer = {name}"
        )))
    }

    /// The consumer's name as a literal.
    pub(super) fn name(&self) -> String {
        self.queue.dialect.literal(&self.consumer)
    }

    pub(super) async fn query(&self, action: &'static str, sql: String) -> Result<Vec<Row>, SourceError> {
        self.connection.query(action, sql).await.map_err(with_queue_hint)
    }

    async fn transaction(&self, action: &'static str, statements: Vec<String>) -> Result<Vec<Row>, SourceError> {
        self.connection.transaction(action, statements).await.map_err(with_queue_hint)
    }

    /// The receiver's row, if `term` holds the lease.
    fn own_row(&self, term: Uuid) -> String {
        format!("consumer = {} AND term = '{term}'", self.name())
    }

    /// Takes the lease if it has expired, or with `only_released` if its holder has given it up. Returns the topics that
    /// have been read before, or `None` if another receiver holds the lease.
    pub async fn acquire(
        &self,
        (owner, term): (&str, Uuid),
        lease: Duration,
        only_released: bool,
    ) -> Result<Option<Vec<String>>, SourceError> {
        let (schema, dialect, now) = (&self.queue.schema, self.queue.dialect, self.queue.dialect.now());
        let statements = vec![
            format!(
                "UPDATE {schema}.queue_receiver SET owner = {}, term = '{term}', expires_us = {now} + {}, error = NULL
                 WHERE consumer = {} AND expires_us <= {}",
                dialect.literal(owner),
                lease.as_micros(),
                self.name(),
                if only_released { "0" } else { now },
            ),
            format!("SELECT topics FROM {schema}.queue_receiver WHERE {}", self.own_row(term)),
        ];
        let Some(row) = self.transaction("acquire the receiver's lease", statements).await?.pop() else {
            return Ok(None);
        };
        let topics = serde_json::from_str(&row.optional_text(0).unwrap_or("[]".into()));
        topics.map(Some).map_err(|_| refused("queue_receiver.topics is not a JSON array; hint: restore the row"))
    }

    /// Extends the lease, and records the topics that have been read. Returns false if another receiver has taken over.
    pub async fn renew(
        &self,
        term: Uuid,
        lease: Duration,
        topics: &[String],
        report: &Report,
    ) -> Result<bool, SourceError> {
        let (schema, dialect, row) = (&self.queue.schema, self.queue.dialect, self.own_row(term));
        let error = report.error.as_ref().map(|error| String::from_iter(error.chars().take(4_000)));
        let statements = vec![
            format!(
                "UPDATE {schema}.queue_receiver SET expires_us = {} + {}, topics = {}, backlog = {}, error = {} WHERE {row}",
                dialect.now(),
                lease.as_micros(),
                dialect.literal(&serde_json::json!(topics).to_string()),
                report.backlog.map_or("NULL".into(), |backlog| backlog.to_string()),
                dialect.optional(error.as_deref()),
            ),
            format!("SELECT 1 FROM {schema}.queue_receiver WHERE {row}"),
        ];
        Ok(!self.transaction("renew the receiver's lease", statements).await?.is_empty())
    }

    pub async fn release(&self, term: Uuid) -> Result<(), SourceError> {
        let (schema, row) = (&self.queue.schema, self.own_row(term));
        let sql = format!("UPDATE {schema}.queue_receiver SET term = NULL, expires_us = 0, error = NULL WHERE {row}");
        self.transaction("release the receiver's lease", vec![sql]).await.map(drop)
    }

    /// Adds the events that the consumer has not received before, durably and in order. Returns false, and adds nothing
    /// further, if `term` no longer holds the lease, or the topic is not at the checkpoint's revision.
    pub async fn store(
        &self,
        term: Option<Uuid>,
        checkpoint: Option<Checkpoint<'_>>,
        mut events: &[QueueEvent],
    ) -> Result<bool, SourceError> {
        let checkpoint = match checkpoint {
            Some(_) if !self.has_topics().await? => return Ok(false),
            Some(checkpoint) => Some(self.checkpoint_sql(checkpoint).await?),
            None => None,
        };

        loop {
            let (first, rest) = events.split_at(self.part_length(events));
            let part = Part { events: first, term, checkpoint: checkpoint.as_ref(), is_last: rest.is_empty() };

            let is_stored = self.store_part(part).await?;
            if !is_stored || part.is_last {
                return Ok(is_stored);
            }
            events = rest;
        }
    }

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
        let Some(url) = self.queue.server.postgres_url() else {
            #[cfg(feature = "mysql")]
            return Box::pin(super::mysql::store(self, part)).await;
            #[cfg(not(feature = "mysql"))]
            unreachable!("this build has only PostgreSQL");
        };
        let bulk = self.bulk.get_or_try_init(|| Box::pin(Bulk::connect(url))).await?;
        Box::pin(bulk.store(self, part)).await
    }

    /// The number of events in the queue, counted up to `limit`.
    pub async fn size(&self, limit: u64) -> Result<u64, SourceError> {
        let sql = format!(
            "SELECT count(*) FROM (
               SELECT 1 AS one FROM {}.queue WHERE consumer = {} AND state <> 'discarded' LIMIT {limit}) counted",
            self.queue.schema,
            self.name()
        );
        Ok(self.connection.query_one("count the queue", sql).await.map_err(with_queue_hint)?.int(0).unsigned_abs())
    }

    /// Some of the messages that wait to be decoded again, in the order of their arrival.
    pub async fn rereads(&self, bytes_max: usize) -> Result<Vec<Reread>, SourceError> {
        const ACTION: &str = "read retried messages";
        let (queue, rows) = (&self.queue, format!("{}.queue WHERE consumer = {}", self.queue.schema, self.name()));
        let sql = format!(
            "SELECT id, {}, coalesce(octet_length(payload), 0) + octet_length(concat(headers))
             FROM {rows} AND state = 'reread'
             ORDER BY id
             LIMIT 1000",
            queue.uuid_text_sql("lane")
        );
        let (mut bytes, mut lanes) = (0, Vec::new());
        for row in self.connection.query(ACTION, sql).await? {
            bytes += row.int(2);
            if bytes > 4 << 20 && !lanes.is_empty() {
                break;
            }
            lanes.extend(row.text(1).parse().ok().map(|lane| queue.uuid_sql(lane)));
        }
        if lanes.is_empty() {
            return Ok(Vec::new());
        }
        let sql = format!(
            "SELECT id, {}, topic, event_type, headers, CASE WHEN octet_length(payload) <= {bytes_max} THEN {} END,
               coalesce(octet_length(payload), 0)
             FROM {rows} AND lane IN ({}) AND state = 'reread'
             ORDER BY id",
            queue.uuid_text_sql("event_id"),
            queue.payload_sql(),
            lanes.join(", ")
        );
        let reread = |row: &Row| {
            let event = QueueEvent {
                event_id: row.text(1).parse().expect("the column holds a UUID"),
                topic: row.text(2),
                event_type: row.text(3),
                headers: row.text(4),
                payload: queue.payload(row, 5),
                ..QueueEvent::default()
            };
            Reread { event, is_too_large: row.int(6) as usize > bytes_max, id: row.int(0) }
        };
        Ok(self.connection.query(ACTION, sql).await?.iter().map(reread).collect())
    }

    /// Deletes each message whose event is stored by now. One with an error becomes dead again.
    pub async fn finish_rereads(&self, outcomes: &[(&Reread, Option<&str>)]) -> Result<(), SourceError> {
        let (queue, schema, name) = (&self.queue, &self.queue.schema, self.name());
        let statement = |(message, error): &(&Reread, Option<&str>)| {
            let lane = queue.uuid_sql(message.event.event_id);
            let row = format!("consumer = {name} AND lane = {lane} AND id = {} AND state = 'reread'", message.id);
            match error.map(|error| queue.dialect.literal(error)) {
                None => format!("DELETE FROM {schema}.queue WHERE {row}"),
                Some(error) => format!("UPDATE {schema}.queue SET state = 'skipped', error = {error} WHERE {row}"),
            }
        };
        let lock = format!("SELECT 1 FROM {schema}.queue_receiver WHERE consumer = {name} FOR UPDATE");
        let statements = std::iter::once(lock).chain(outcomes.iter().map(statement));
        self.transaction("replace retried messages", statements.collect()).await.map(drop)
    }
}

/// The first event with each id.
pub(super) fn distinct(events: &[QueueEvent]) -> Vec<&QueueEvent> {
    let mut seen = HashSet::with_capacity(events.len());
    events.iter().filter(|event| seen.insert(event.event_id)).collect()
}
