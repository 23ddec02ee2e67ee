//! The settings that describe a table, as `[source.table]` and `[source.event_store]` give them.

use std::time::Duration;

/// Names a table, and overrides the columns that postbox would recognize by their names.
///
/// Each event field takes a column name or a SQL expression. `None` looks for a column with a usual name, and an empty
/// string means that the table has no such column.
///
/// ```
/// let mut options = postbox_sources::table::TableOptions::new("outbox_events");
/// options.aggregate_type = Some("'order'".into());
/// options.done = Some("delete".into());
/// ```
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct TableOptions {
    /// The table, optionally qualified by its schema.
    pub name: String,
    /// The column that identifies a row. In an event store, the global position.
    pub key: Option<String>,
    /// The id that consumers see. Defaults to the key.
    pub event_id: Option<String>,
    /// The aggregate type. Defaults to the table's name.
    pub aggregate_type: Option<String>,
    /// The aggregate id. Without one, each row is its own aggregate.
    pub aggregate_id: Option<String>,
    /// The event's number within its aggregate.
    pub aggregate_seq: Option<String>,
    /// The event type. Defaults to the destination, or else to the table's name.
    pub event_type: Option<String>,
    /// The version of the payload's schema.
    pub schema_version: Option<String>,
    /// The message body. NULL is a tombstone.
    pub payload: Option<String>,
    /// The payload's media type.
    pub content_type: Option<String>,
    /// A JSON object of headers.
    pub headers: Option<String>,
    /// A destination that overrides the configured routes.
    pub destination: Option<String>,
    /// When the event was written.
    pub created_at: Option<String>,
    /// The event is not sent before this time.
    pub available_at: Option<String>,
    /// The `ORDER BY` list for pending rows.
    pub order: Option<String>,
    /// The column that marks a row as published, or `delete`.
    pub done: Option<String>,
    /// The value of a published row, if `done` is a status column.
    pub done_value: Option<String>,
    /// The values of a pending row, if `done` is a status column. Defaults to the column's default value.
    pub pending_values: Vec<String>,
    /// A SQL condition for pending rows, which replaces the one derived from `done`.
    pub pending: Option<String>,
    /// SQL assignments that mark a row as published, which replace those derived from `done`.
    pub done_set: Option<String>,
    /// The column that receives the number of failed attempts.
    pub attempts: Option<String>,
    /// The column that receives the last delivery error.
    pub last_error: Option<String>,
    /// Deletes published rows after this time. `None` never deletes them.
    pub delete_after: Option<Duration>,
    /// Event store only: the sequence that generates positions, if the column's default does not name it.
    pub sequence: Option<String>,
    /// The header that carries an id that is not a UUID. Defaults to `outbox_id`.
    pub id_header: Option<String>,
    /// The zone of timestamps that are stored without one. Defaults to the server's zone.
    pub time_zone: Option<String>,
    /// The longest pause between polls of an idle table. Defaults to 100 ms.
    pub poll_interval: Option<Duration>,
}

impl TableOptions {
    /// Options that leave every column to be recognized by its name.
    pub fn new(name: impl Into<String>) -> TableOptions {
        TableOptions { name: name.into(), ..TableOptions::default() }
    }

    /// Whether `done` is the keyword `delete` instead of a column.
    pub(super) fn deletes_when_done(&self) -> bool {
        self.done.as_ref().is_some_and(|done| done.trim().eq_ignore_ascii_case("delete"))
    }
}
