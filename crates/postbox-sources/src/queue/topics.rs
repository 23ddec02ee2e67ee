//! A consumer's progress in each topic. Every batch raises the topic's revision, and is stored only if that is the one which
//! the receiver expects. So nothing newer enters a database that was restored, or whose consumer was moved.

use super::{Inlet, Queue};
use crate::db::sql::{Dialect, Row};
use postbox_engine::SourceError;
use std::sync::atomic::Ordering::Relaxed;

const ACTION: &str = "read the topic's position";
/// `postbox check` repeats a receiver's warning for a day.
const NOTICE_MICROS: i64 = 86_400 * 1_000_000;

#[derive(Clone, Debug, Default)]
pub struct TopicProgress {
    pub revision: i64,
    pub position: Option<String>,
    /// Whether the row was last written before a restore or a failover. Only an [`Inlet`] tells.
    pub is_from_other_database: bool,
    pub notice: Option<String>,
}

/// What is stored together with a batch.
#[derive(Clone, Copy, Debug)]
pub struct Checkpoint<'a> {
    pub topic: &'a str,
    pub broker: &'a str,
    /// Before the batch, which adds one.
    pub revision: i64,
    pub position: Option<&'a str>,
    pub notice: Option<&'a str>,
}

/// An operator's move of a consumer.
pub struct Seek {
    pub consumer: String,
    pub broker: &'static str,
    /// Topics, and their new positions.
    pub positions: Vec<(String, String)>,
    /// The target, for the log of operations.
    pub words: String,
    pub who: String,
    pub why: Option<String>,
}

/// The clauses that store a checkpoint.
pub(super) struct CheckpointSql {
    pub(super) condition: String,
    pub(super) assignments: String,
}

impl TopicProgress {
    fn from_row(row: &Row) -> TopicProgress {
        TopicProgress {
            revision: row.int(0),
            position: row.optional_string(1),
            is_from_other_database: row.flag(2),
            notice: row.optional_string(3),
        }
    }
}

impl Queue {
    fn topic_row_sql(&self, consumer: &str, topic: &str) -> String {
        format!("consumer = {} AND topic = {}", self.dialect.literal(consumer), self.dialect.literal(topic))
    }

    fn add_topic_sql(&self, consumer: &str, topic: &str) -> String {
        let values = self.dialect.literals([consumer, topic]);
        format!("INSERT INTO {}.queue_topic (consumer, topic) VALUES {values} {}", self.schema, self.or_keep_sql())
    }

    /// Another broker's position means nothing.
    fn progress_sql(&self, consumer: &str, topic: &str, broker: &str, identity: Option<&str>) -> String {
        let dialect = self.dialect;
        format!(
            "SELECT revision,
               CASE WHEN broker = {} THEN position END,
               {},
               CASE WHEN notice_us > {} - {NOTICE_MICROS} THEN notice END
             FROM {}.queue_topic
             WHERE {}",
            dialect.literal(broker),
            dialect.flag(&format!("stored_in <> {}", dialect.optional(identity))),
            dialect.now(),
            self.schema,
            self.topic_row_sql(consumer, topic),
        )
    }

    /// `None` if the queue stores no positions yet.
    pub async fn progress(
        &self,
        consumer: &str,
        topic: &str,
        broker: &str,
    ) -> Result<Option<TopicProgress>, SourceError> {
        if !self.has_topics().await? {
            return Ok(None);
        }

        let rows = self.query(ACTION, self.progress_sql(consumer, topic, broker, None)).await?;
        Ok(Some(rows.first().map(TopicProgress::from_row).unwrap_or_default()))
    }

    /// The revision rises by two, because a receiver takes the next one for a commit whose reply it has missed.
    pub async fn seek(&self, seek: &Seek) -> Result<(), SourceError> {
        let Seek { consumer, words, who, .. } = seek;
        let schema = &self.schema;
        let lock =
            format!("SELECT 1 FROM {schema}.queue_receiver WHERE {} FOR UPDATE", self.consumers_sql(Some(consumer)));

        let mut statements = vec![lock];
        for (topic, position) in &seek.positions {
            statements.push(self.add_topic_sql(consumer, topic));
            statements.push(format!(
                "UPDATE {schema}.queue_topic
                 SET revision = revision + 2, broker = {}, position = {}, notice = NULL
                 WHERE {}",
                self.dialect.literal(seek.broker),
                self.dialect.literal(position),
                self.topic_row_sql(consumer, topic),
            ));
        }
        statements.push(self.record_sql(["seek", consumer, words, who], seek.why.as_deref(), 0));

        self.query("move the consumer", format!("BEGIN; {}; COMMIT", statements.join(";"))).await.map(drop)
    }
}

impl Inlet {
    /// A running receiver notices a migration.
    pub(super) async fn has_topics(&self) -> Result<bool, SourceError> {
        if !self.has_topics.load(Relaxed) {
            let rows = self.query("read the queue's version", self.queue.has_topics_sql()).await?;
            self.has_topics.store(!rows.is_empty(), Relaxed);
        }
        Ok(self.has_topics.load(Relaxed))
    }

    /// Adds the topic's row if necessary. `None` if the queue stores no positions yet.
    pub async fn progress(&self, topic: &str, broker: &str) -> Result<Option<TopicProgress>, SourceError> {
        if !self.has_topics().await? {
            return Ok(None);
        }

        let sql = self.queue.progress_sql(&self.consumer, topic, broker, Some(self.identity().await?));
        if let Some(row) = self.query(ACTION, sql).await?.first() {
            return Ok(Some(TopicProgress::from_row(row)));
        }

        self.query("add the topic", self.queue.add_topic_sql(&self.consumer, topic)).await?;
        Ok(Some(TopicProgress::default()))
    }

    /// A repeated call finds the next revision if only the reply to its commit was lost.
    pub(super) async fn checkpoint_sql(&self, checkpoint: Checkpoint<'_>) -> Result<CheckpointSql, SourceError> {
        let Checkpoint { topic, broker, revision, position, notice } = checkpoint;
        let dialect = self.queue.dialect;
        let next = revision + 1;

        let mut assignments = format!(
            "revision = {next}, broker = {}, position = {}, stored_in = {}",
            dialect.literal(broker),
            dialect.optional(position),
            dialect.literal(self.identity().await?),
        );
        assignments
            .extend(notice.map(|text| format!(", notice = {}, notice_us = {}", dialect.literal(text), dialect.now())));

        let condition =
            format!("{} AND revision IN ({revision}, {next})", self.queue.topic_row_sql(&self.consumer, topic));
        Ok(CheckpointSql { condition, assignments })
    }

    /// Changes with a restored dump or a promotion, but not with a restart or a restored disk.
    async fn identity(&self) -> Result<&str, SourceError> {
        let read = async || {
            let mut parts = Vec::new();
            for sql in self.identity_queries() {
                match self.connection.query("identify the database", sql).await {
                    Ok(rows) => parts.extend(rows.first().map(|row| row.text(0))),
                    Err(error) if self.connection.is_closed() => return Err(error),
                    Err(_) => {} // a managed server may refuse the function
                }
            }
            Ok(parts.join("/"))
        };
        Ok(self.identity.get_or_try_init(read).await?)
    }

    fn identity_queries(&self) -> Vec<String> {
        let Queue { dialect, schema, name, .. } = &*self.queue;
        match dialect {
            Dialect::Postgres => vec![
                format!("SELECT {}::regclass::oid", dialect.literal(&format!("{schema}.queue_topic"))),
                "SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database()".into(),
                "SELECT system_identifier FROM pg_control_system()".into(),
                "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)".into(),
            ],
            Dialect::MySql => vec![
                "SELECT @@server_id".into(),
                format!(
                    "SELECT created
                     FROM information_schema.routines
                     WHERE routine_schema = {} AND routine_name = 'queue_promote_some'",
                    dialect.literal(name)
                ),
            ],
        }
    }
}
