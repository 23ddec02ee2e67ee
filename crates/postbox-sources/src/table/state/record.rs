//! The statements that persist delivery results: the held rows, and the failures that are copied into the source table.
//! The caller runs them in the transaction that locks the lease row.
//!
//! A held row, in `table_held`, tracks an event that failed, waits, is delayed or is replayed. Its `operation` (`act`
//! in the engine) is the last admin operation that changed it. Its `row_key` (the event's origin) is the key of the row
//! in the source table.

use crate::admin::history::{self, HISTORY_CHARS_MAX};
use crate::table::mapping::Mapping;
use postbox_db::internal::sql::{Dialect, join};
use postbox_engine::{HeldChange, HeldState};
use std::collections::{BTreeMap, HashMap};

/// Held rows per INSERT, which keeps a statement far below MySQL's packet size.
const ROWS_MAX: usize = 200;

const HELD_COLUMNS: &str = "id, replay, stream, row_key, order_key,
    state, attempts, failing, due_at, error,
    relay, changed_at, operation,
    event_id, aggregate_type, aggregate_id, event_type, created_at, history";

/// The columns that a new result overwrites in an existing row.
const UPDATED_COLUMNS: [&str; 7] = ["order_key", "state", "attempts", "failing", "due_at", "relay", "changed_at"];

/// MySQL's condition for updating an existing row. See [`HeldWriter::conflict_sql`].
const MYSQL_APPLIES: &str = "operation = VALUES(operation) OR VALUES(state) IN ('done', 'replay')";

/// Writes the held rows of one stream.
pub(crate) struct HeldWriter<'a> {
    pub(crate) mapping: &'a Mapping,
    pub(crate) stream: &'a str,
    /// The relay's name. `None` if an admin operation writes the rows.
    pub(crate) relay: Option<&'a str>,
}

impl HeldWriter<'_> {
    /// Inserts or updates the rows. `due_times` has the absolute due times, by event id, of delayed events and replays.
    pub(crate) fn upsert(&self, changes: &[HeldChange], due_times: &HashMap<i64, i64>) -> Vec<String> {
        let held = self.mapping.table.side_table("held");
        let on_conflict = self.conflict_sql();

        let insert = |changes: &[HeldChange]| {
            let rows = join(changes.iter().map(|change| self.values(change, due_times)), ", ");
            format!(
                "INSERT INTO {held} ({HELD_COLUMNS})
                 VALUES {rows}
                 {on_conflict}"
            )
        };
        changes.chunks(ROWS_MAX).map(insert).collect()
    }

    /// The clause that updates an existing row. If the row's `operation` differs, an operator has changed the row since
    /// the event was claimed, and the update is skipped. A publication ('done') or a new dead letter ('replay') always
    /// applies.
    fn conflict_sql(&self) -> String {
        let append_history = self.append_history_sql();

        match self.mapping.dialect {
            Dialect::Postgres => {
                let assign = |column| format!("{column} = excluded.{column}");
                let assignments = join(UPDATED_COLUMNS.map(assign), ", ");
                format!(
                    "ON CONFLICT (id, replay, stream) DO UPDATE
                     SET {append_history}, {assignments},
                       error = coalesce(excluded.error, table_held.error)
                     WHERE table_held.operation = excluded.operation OR excluded.state IN ('done', 'replay')"
                )
            }
            Dialect::MySql => {
                let assign = |column| format!("{column} = if({MYSQL_APPLIES}, VALUES({column}), {column})");
                let assignments = join(UPDATED_COLUMNS.map(assign), ", ");
                format!(
                    "ON DUPLICATE KEY UPDATE
                       {append_history}, {assignments},
                       error = if({MYSQL_APPLIES}, coalesce(VALUES(error), error), error)"
                )
            }
        }
    }

    /// The assignment that appends to `history` unless the failure repeats the last one. It comes first, because
    /// MySQL's later assignments see the new values of earlier ones.
    fn append_history_sql(&self) -> String {
        match self.mapping.dialect {
            Dialect::Postgres => format!(
                "history = CASE
                   WHEN (excluded.state, excluded.attempts, excluded.error)
                     IS DISTINCT FROM (table_held.state, table_held.attempts, table_held.error)
                   THEN right(concat(table_held.history, excluded.history), {HISTORY_CHARS_MAX})
                   ELSE table_held.history
                 END"
            ),
            Dialect::MySql => format!(
                "history = if(
                   ({MYSQL_APPLIES})
                     AND NOT (VALUES(state) = state AND VALUES(attempts) = attempts AND VALUES(error) <=> error),
                   right(concat_ws('', history, VALUES(history)), {HISTORY_CHARS_MAX}),
                   history)"
            ),
        }
    }

    /// One row of values, in the order of [`HELD_COLUMNS`]. It is sent for each event, so it has no line breaks.
    fn values(&self, change: &HeldChange, due_times: &HashMap<i64, i64>) -> String {
        let mapping = self.mapping;
        let dialect = mapping.dialect;
        let event = &change.event;

        format!(
            "({id}, {replay}, {stream}, {row_key}, {order_key}, \
             '{state}', {attempts}, {failing}, {due_at}, {error}, \
             {relay}, {now}, {operation}, \
             '{event_id}', {aggregate_type}, {aggregate_id}, {event_type}, {created_at}, {history})",
            id = event.id(),
            replay = event.replay(),
            stream = dialect.literal(self.stream),
            row_key = dialect.literal(event.origin().unwrap_or_default()),
            order_key = event.key().cast_signed(),
            state = change.state.name(),
            attempts = change.attempts,
            failing = i64::try_from(change.failing.as_micros()).unwrap_or(i64::MAX),
            due_at = self.due_at_value(change, due_times),
            error = mapping.stored_optional(change.error.as_deref()),
            relay = mapping.stored_optional(self.relay),
            now = dialect.now(),
            operation = change.act,
            event_id = uuid::Uuid::from_bytes(event.event_id()),
            aggregate_type = mapping.stored(event.aggregate_type()),
            aggregate_id = mapping.stored(event.aggregate_id()),
            event_type = mapping.stored(event.event_type()),
            created_at = event.created_at(),
            history = self.history_value(change),
        )
    }

    /// SQL for `due_at`, in microseconds since the Unix epoch. NULL for a state that waits for no time.
    fn due_at_value(&self, change: &HeldChange, due_times: &HashMap<i64, i64>) -> String {
        let event = &change.event;
        match (change.state, due_times.get(&event.id())) {
            // A dead letter has a negative replay number. It shares the id of its event, but not its due time.
            (HeldState::Delayed | HeldState::Replay, Some(due)) if event.replay() >= 0 => due.to_string(),
            (HeldState::Retry | HeldState::Delayed | HeldState::Replay, _) => {
                format!("{now} + {delay}", now = self.mapping.dialect.now(), delay = change.due.as_micros())
            }
            _ => "NULL".into(),
        }
    }

    /// SQL for the new entry in `history`. NULL unless the change is a failure.
    fn history_value(&self, change: &HeldChange) -> String {
        let Some((before, after)) = history::entry(change, self.relay) else { return "NULL".into() };

        let dialect = self.mapping.dialect;
        format!(
            "concat({before}, {now}, {after})",
            before = dialect.literal(before),
            now = dialect.now(),
            after = dialect.literal(&after),
        )
    }
}

/// Copies the failures of first deliveries (replay number 0) into the source table's own columns for attempts and
/// errors. A blocked event is left out: it waits because its row cannot be written.
pub(crate) fn write_back_failures(mapping: &Mapping, changes: &[HeldChange]) -> Vec<String> {
    // Rows with the same attempts and error share a statement.
    let mut failures: BTreeMap<(u32, &str), Vec<&str>> = BTreeMap::new();
    for change in changes {
        if change.event.replay() != 0 || postbox_engine::internal::is_blocked(&change.event) {
            continue;
        }
        if let (Some(error), Some(key)) = (&change.error, change.event.origin()) {
            failures.entry((change.attempts, error)).or_default().push(key);
        }
    }

    failures.into_iter().flat_map(|((attempts, error), keys)| mapping.record_failure(attempts, error, &keys)).collect()
}
