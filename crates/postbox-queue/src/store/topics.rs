//! A consumer's progress in each topic. Every batch raises the topic's revision, and is stored only if that is the one which
//! the receiver expects. So nothing newer enters a database that was restored, or whose consumer was moved.

use super::writer::Writer;
use crate::database::log::Operation;
use crate::database::queue::Queue;
use postbox_db::internal::sql::{Dialect, Row};
use postbox_engine::SourceError;

const ACTION: &str = "read the topic's position";
/// `postbox check` repeats a receiver's warning for a day.
const NOTICE_MICROS: i64 = 86_400 * 1_000_000;

#[derive(Clone, Debug, Default)]
pub(crate) struct TopicProgress {
    pub(crate) revision: i64,
    /// Where the last batch ended, as JSON. `None` if this broker has stored none, as when it cannot rewind.
    pub(crate) position: Option<String>,
    /// Whether the row was last written before a restore or a failover. Only a [`Writer`] tells.
    pub(crate) is_from_other_database: bool,
    /// The receiver's last warning, if it is less than a day old.
    pub(crate) notice: Option<String>,
}

/// What is stored together with a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Checkpoint<'a> {
    pub(crate) topic: &'a str,
    pub(crate) broker: &'a str,
    /// The revision that the receiver expects to find. Storing the batch adds one.
    pub(crate) revision: i64,
    pub(crate) position: Option<&'a str>,
    /// A warning for `postbox check`. `None` keeps the stored one.
    pub(crate) notice: Option<&'a str>,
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
    /// Reads a row of [`Queue::progress_sql`].
    fn from_row(row: &Row) -> Result<TopicProgress, SourceError> {
        Ok(TopicProgress {
            revision: row.int("revision")?,
            position: row.optional_string("own_position"),
            is_from_other_database: row.flag("is_from_other_database")?,
            notice: row.optional_string("recent_notice"),
        })
    }
}

impl Queue {
    /// The condition for one row of `queue_topic`.
    fn topic_row_sql(&self, consumer: &str, topic: &str) -> String {
        let consumer = self.dialect.literal(consumer);
        let topic = self.dialect.literal(topic);
        format!("consumer = {consumer} AND topic = {topic}")
    }

    fn add_topic_sql(&self, consumer: &str, topic: &str) -> String {
        format!(
            "INSERT INTO {schema}.queue_topic (consumer, topic)
             VALUES {values}
             {or_keep}",
            schema = self.schema,
            values = self.dialect.literals([consumer, topic]),
            or_keep = self.or_keep_sql(),
        )
    }

    /// Selects a `TopicProgress`. It leaves out another broker's position, which means nothing to this one. `identity`
    /// is compared with `stored_in`, the identity of the database at the last batch. If either is missing, they count
    /// as equal.
    fn progress_sql(&self, consumer: &str, topic: &str, broker: &str, identity: Option<&str>) -> String {
        let dialect = self.dialect;
        format!(
            "SELECT revision,
               CASE WHEN broker = {broker} THEN position END AS own_position,
               {is_from_other_database} AS is_from_other_database,
               CASE WHEN notice_us > {now} - {NOTICE_MICROS} THEN notice END AS recent_notice
             FROM {schema}.queue_topic
             WHERE {topic_row}",
            broker = dialect.literal(broker),
            is_from_other_database = dialect.flag(&format!("stored_in <> {}", dialect.optional(identity))),
            now = dialect.now(),
            schema = self.schema,
            topic_row = self.topic_row_sql(consumer, topic),
        )
    }

    pub(crate) async fn progress(
        &self,
        consumer: &str,
        topic: &str,
        broker: &str,
    ) -> Result<TopicProgress, SourceError> {
        let rows = self.query(ACTION, self.progress_sql(consumer, topic, broker, None)).await?;
        Ok(rows.first().map(TopicProgress::from_row).transpose()?.unwrap_or_default())
    }

    /// Moves a consumer to new positions. The revision rises by two, so that the receiver's next batch is refused.
    /// After a rise by one, the receiver would assume that its own batch had committed and only the reply was lost.
    pub async fn seek(&self, seek: &Seek) -> Result<(), SourceError> {
        let consumer = &seek.consumer;
        let schema = &self.schema;
        let own_row = self.consumers_sql(Some(consumer));
        let lock_receiver = format!("SELECT 1 FROM {schema}.queue_receiver WHERE {own_row} FOR UPDATE");

        let mut statements = vec![lock_receiver];
        for (topic, position) in &seek.positions {
            let move_topic = format!(
                "UPDATE {schema}.queue_topic
                 SET revision = revision + 2, broker = {broker}, position = {position}, notice = NULL
                 WHERE {topic_row}",
                broker = self.dialect.literal(seek.broker),
                position = self.dialect.literal(position),
                topic_row = self.topic_row_sql(consumer, topic),
            );
            statements.push(self.add_topic_sql(consumer, topic));
            statements.push(move_topic);
        }
        statements.push(self.record_sql(Operation {
            verb: "seek",
            consumer,
            selection: &seek.words,
            who: &seek.who,
            why: seek.why.as_deref(),
            events: 0,
        }));

        self.query("move the consumer", format!("BEGIN; {}; COMMIT", statements.join(";"))).await.map(drop)
    }
}

impl Writer {
    /// Adds the topic's row if necessary.
    pub(crate) async fn progress(&self, topic: &str, broker: &str) -> Result<TopicProgress, SourceError> {
        let sql = self.queue.progress_sql(&self.consumer, topic, broker, Some(self.identity().await?));
        if let Some(row) = self.query(ACTION, sql).await?.first() {
            return TopicProgress::from_row(row);
        }

        self.query("add the topic", self.queue.add_topic_sql(&self.consumer, topic)).await?;
        Ok(TopicProgress::default())
    }

    /// The condition accepts the expected revision and the next one. A batch that is stored again finds the next one if
    /// its commit succeeded and only the reply was lost.
    pub(super) async fn checkpoint_sql(&self, checkpoint: Checkpoint<'_>) -> Result<CheckpointSql, SourceError> {
        let Checkpoint { topic, broker, revision, position, notice } = checkpoint;
        let dialect = self.queue.dialect;
        let next = revision + 1;

        let identity = self.identity().await?;
        let mut assignments = format!(
            "revision = {next}, broker = {broker}, position = {position}, stored_in = {identity}",
            broker = dialect.literal(broker),
            position = dialect.optional(position),
            identity = dialect.literal(identity),
        );
        if let Some(notice) = notice {
            let notice = dialect.literal(notice);
            let now = dialect.now();
            assignments += &format!(", notice = {notice}, notice_us = {now}");
        }

        let topic_row = self.queue.topic_row_sql(&self.consumer, topic);
        let condition = format!("{topic_row} AND revision IN ({revision}, {next})");
        Ok(CheckpointSql { condition, assignments })
    }

    /// A text that identifies the database. It changes with a restored dump or a promotion, but not with a restart or a
    /// restored disk.
    async fn identity(&self) -> Result<&str, SourceError> {
        let read = async || {
            let mut parts = Vec::new();
            for sql in self.identity_queries() {
                match self.link.connection.query("identify the database", sql).await {
                    Ok(rows) => parts.extend(rows.first().map(|row| row.text(0))),
                    Err(error) if self.link.connection.is_closed() => return Err(error),
                    Err(_) => {} // a managed server may refuse the function
                }
            }
            Ok(parts.join("/"))
        };
        Ok(self.identity.get_or_try_init(read).await?)
    }

    /// Each query selects one part of the database's identity.
    fn identity_queries(&self) -> Vec<String> {
        let Queue { dialect, schema, name, .. } = &*self.queue;
        // PostgreSQL: the ids of the table, the database and the cluster, and the timeline, which is the first eight
        // characters of a WAL file's name. MySQL: the server's id, and the time at which one of the queue's routines
        // was created, which loading a dump renews.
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
