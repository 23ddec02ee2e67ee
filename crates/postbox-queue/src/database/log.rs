//! The log of operations, which records who has changed a consumer or its events, and why.

use super::queue::Queue;
use postbox_db::internal::admin::acts::Record;
use postbox_db::internal::admin::rfc3339;
use postbox_db::internal::sql::{Dialect, Row};
use postbox_engine::SourceError;

/// A new entry for the log of operations.
pub(crate) struct Operation<'a> {
    pub(crate) verb: &'a str,
    pub(crate) consumer: &'a str,
    /// What the operator selected, in words.
    pub(crate) selection: &'a str,
    pub(crate) who: &'a str,
    pub(crate) why: Option<&'a str>,
    /// The number of events that were changed.
    pub(crate) events: i64,
}

impl Queue {
    /// Inserts the operation's record, and selects its id.
    pub(crate) fn record_sql(&self, operation: Operation<'_>) -> String {
        let dialect = self.dialect;
        let select_id = if dialect == Dialect::Postgres { " RETURNING id" } else { "; SELECT last_insert_id()" };
        format!(
            "INSERT INTO {schema}.queue_operation (verb, consumer, selection, who, why, events, at)
             VALUES ({verb}, {consumer}, {selection}, {who}, {why}, {events}, {now}){select_id}",
            schema = self.schema,
            verb = dialect.literal(operation.verb),
            consumer = dialect.literal(operation.consumer),
            selection = dialect.literal(operation.selection),
            who = dialect.literal(operation.who),
            why = dialect.optional(operation.why),
            events = operation.events,
            now = self.dialect.current_timestamp(),
        )
    }

    /// The configured consumers' newest records that meet an SQL condition on `queue_operation`. The record of a
    /// removal outlives its consumer.
    pub(crate) async fn read_records(&self, condition: &str, limit: usize) -> Result<Vec<Record>, SourceError> {
        let read_records = format!(
            "SELECT id, {at} AS at_us, verb, consumer, selection, events, who, why
             FROM {schema}.queue_operation
             WHERE ({ours} OR verb IN ('remove', 'lapse')) AND {condition}
             ORDER BY id DESC
             LIMIT {limit}",
            at = self.dialect.micros("at"),
            schema = self.schema,
            ours = self.consumers_sql(None),
            limit = limit.min(i64::MAX as usize),
        );
        let record = |row: &Row| {
            Ok(Record {
                id: row.int("id")?,
                at: row.micros("at_us")?.map(rfc3339).unwrap_or_default(),
                verb: row.text("verb"),
                stream: row.text("consumer"),
                selection: row.text("selection"),
                events: row.int("events")?,
                who: row.text("who"),
                why: row.optional_string("why"),
            })
        };
        self.query("read the log of operations", read_records).await?.iter().map(record).collect()
    }
}
