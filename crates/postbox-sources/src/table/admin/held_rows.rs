//! Reads held rows for the commands that list and trace events.
//!
//! A held row records an event that has failed, waits, is delayed or is replayed. It has the event's state and names,
//! and the payload stays in the source table.

use super::Session;
use super::events::LIST_ACTION;
use crate::admin::Trace;
use crate::admin::acts::Listed;
use postbox_db::internal::admin::rfc3339;
use postbox_db::internal::sql::Row;
use postbox_engine::SourceError;

/// A row of `table_held`, with the admin operation that last changed it. Times are microseconds since the Unix epoch.
pub(super) struct HeldRow {
    stream: String,
    /// 0 for an event's first delivery, positive for a replay, and negative for a dead letter.
    pub(super) replay: i64,
    /// The key of the event's row in the source table, as text.
    pub(super) row_key: String,
    /// As stored, which is `done` for a published event.
    stored_state: String,
    pub(super) attempts: u32,
    /// Stays set after the event is published.
    last_error: Option<String>,
    relay: Option<String>,
    changed_at: i64,
    event_id: String,
    event_type: String,
    aggregate_type: String,
    aggregate_id: String,
    created_at: i64,
    /// The admin operation in words: what was done, by whom and why. `None` if no operation has changed the row.
    operator: Option<String>,
}

impl Session {
    /// The stream's held rows `h` that meet a condition, which may end with `ORDER BY` and `LIMIT`.
    pub(super) async fn held_rows(&self, stream: &str, condition: &str) -> Result<Vec<HeldRow>, SourceError> {
        let held = self.mapping.table.side_table("held");
        let operation = self.mapping.table.side_table("operation");
        let stream = self.mapping.dialect.literal(stream);

        let select_held = format!(
            "SELECT h.stream, h.replay, h.row_key, h.state, h.attempts, h.error, h.relay, h.changed_at,
               h.event_id, h.event_type, h.aggregate_type, h.aggregate_id, h.created_at,
               o.verb, o.who, o.why
             FROM {held} h
             LEFT JOIN {operation} o ON o.stream = h.stream AND o.id = h.operation
             WHERE h.stream = {stream}
               AND {condition}"
        );
        let rows = self.connection.query(LIST_ACTION, select_held).await?;
        rows.iter().map(HeldRow::from_row).collect()
    }
}

impl HeldRow {
    fn from_row(row: &Row) -> Result<HeldRow, SourceError> {
        let verb = row.optional_text("verb");
        let who = row.text("who");
        let why = row.optional_text("why").map(|why| format!(": {why}")).unwrap_or_default();

        Ok(HeldRow {
            stream: row.text("stream"),
            replay: row.int("replay")?,
            row_key: row.text("row_key"),
            stored_state: row.text("state"),
            attempts: row.int("attempts")? as u32,
            last_error: row.optional_string("error"),
            relay: row.optional_string("relay"),
            changed_at: row.int("changed_at")?,
            event_id: row.text("event_id"),
            event_type: row.text("event_type"),
            aggregate_type: row.text("aggregate_type"),
            aggregate_id: row.text("aggregate_id"),
            created_at: row.int("created_at")?,
            operator: verb.map(|verb| format!("{verb} by {who}{why}")),
        })
    }

    fn is_published(&self) -> bool {
        self.stored_state == "done"
    }

    /// The state as commands show it.
    fn state(&self) -> String {
        if self.is_published() { "published".into() } else { self.stored_state.clone() }
    }

    /// The last error, unless the event has been published since.
    pub(super) fn error(&self) -> Option<String> {
        if self.is_published() { None } else { self.last_error.clone() }
    }

    pub(super) fn listed(&self) -> Listed {
        Listed {
            stream: self.stream.clone(),
            event_id: self.event_id.clone(),
            event_type: self.event_type.clone(),
            aggregate_type: self.aggregate_type.clone(),
            aggregate_id: self.aggregate_id.clone(),
            state: self.state(),
            attempts: self.attempts,
            written_at: rfc3339(self.created_at),
            error: self.error(),
        }
    }

    pub(super) fn trace(&self) -> Trace {
        Trace {
            stream: self.stream.clone(),
            state: self.state(),
            written_at: rfc3339(self.created_at),
            sent_at: None,
            published_at: self.is_published().then(|| rfc3339(self.changed_at)),
            relay: self.relay.clone(),
            attempts: self.attempts,
            error: self.error(),
            operator: self.operator.clone(),
        }
    }
}
