//! The statements that persist delivery results.

use crate::admin::history::{self, HISTORY_CHARS_MAX};
use crate::db::sql::{Dialect, join};
use crate::table::mapping::Mapping;
use postbox_engine::{HeldChange, HeldState};
use std::collections::{BTreeMap, HashMap};

/// Held rows per INSERT, which keeps a statement far below MySQL's packet size.
const ROWS_MAX: usize = 200;

const HELD_COLUMNS: &str = "id, replay, stream, row_key, order_key, state, attempts, failing, due_at, \
     error, relay, changed_at, operation, event_id, aggregate_type, aggregate_id, event_type, created_at";

/// MySQL's condition for updating an existing row. See [`HeldWriter::upsert`].
const MYSQL_APPLIES: &str = "operation = VALUES(operation) OR VALUES(state) IN ('done', 'replay')";

/// Writes the held rows of one stream.
pub(crate) struct HeldWriter<'a> {
    pub(crate) mapping: &'a Mapping,
    pub(crate) stream: &'a str,
    pub(crate) relay: Option<&'a str>,
}

impl HeldWriter<'_> {
    /// Inserts or updates the rows. `due_times` has the absolute due times, by event id, of delayed events and replays.
    pub(crate) fn upsert(&self, changes: &[HeldChange], due_times: &HashMap<i64, i64>) -> Vec<String> {
        let table = self.mapping.table.side_table("held");
        // A later admin operation wins, except over a publication or a new dead letter.
        let columns = ["state", "attempts", "failing", "due_at", "relay", "changed_at"];
        let (history_column, history) = self.history_sql();
        let conflict = match self.mapping.dialect {
            Dialect::Postgres => format!(
                "ON CONFLICT (id, replay, stream) DO UPDATE SET {history}{}, error = coalesce(excluded.error, table_held.error)
                 WHERE table_held.operation = excluded.operation OR excluded.state IN ('done', 'replay')",
                join(columns.map(|column| format!("{column} = excluded.{column}")), ", ")
            ),
            Dialect::MySql => {
                format!(
                    "ON DUPLICATE KEY UPDATE {history}{}, error = if({MYSQL_APPLIES}, coalesce(VALUES(error), error), error)",
                    join(columns.map(|column| format!("{column} = if({MYSQL_APPLIES}, VALUES({column}), {column})")), ", ")
                )
            }
        };
        let insert = |changes: &[HeldChange]| {
            let rows = join(changes.iter().map(|change| self.values(change, due_times)), ", ");
            format!("INSERT INTO {table} ({HELD_COLUMNS}{history_column}) VALUES {rows} {conflict}")
        };
        changes.chunks(ROWS_MAX).map(insert).collect()
    }

    /// The column `history`, and the assignment that appends to it unless the failure repeats the last one. The assignment
    /// comes first, because MySQL's later assignments see the new values of earlier ones.
    fn history_sql(&self) -> (&'static str, String) {
        let assignment = match self.mapping.dialect {
            _ if !self.mapping.has_operations => return ("", String::new()),
            Dialect::Postgres => format!(
                "history = CASE WHEN (excluded.state, excluded.attempts, excluded.error) IS DISTINCT FROM
                   (table_held.state, table_held.attempts, table_held.error)
                 THEN right(concat(table_held.history, excluded.history), {HISTORY_CHARS_MAX}) ELSE table_held.history END, "
            ),
            Dialect::MySql => format!(
                "history = if(({MYSQL_APPLIES}) AND NOT (VALUES(state) = state AND VALUES(attempts) = attempts AND VALUES(error) <=> error),
                   right(concat_ws('', history, VALUES(history)), {HISTORY_CHARS_MAX}), history), "
            ),
        };
        (", history", assignment)
    }

    fn values(&self, change: &HeldChange, due_times: &HashMap<i64, i64>) -> String {
        let (mapping, event) = (self.mapping, &change.event);
        let (dialect, now) = (mapping.dialect, mapping.dialect.now());
        let due_at = match (change.state, due_times.get(&event.id())) {
            (HeldState::Delayed | HeldState::Replay, Some(due)) if event.replay() >= 0 => due.to_string(),
            (HeldState::Retry | HeldState::Delayed | HeldState::Replay, _) => {
                format!("{now} + {}", change.due.as_micros())
            }
            _ => "NULL".into(),
        };
        let history = match history::entry(change, self.relay) {
            _ if !mapping.has_operations => String::new(),
            Some((before, after)) => {
                format!(", concat({}, {now}, {})", dialect.literal(before), dialect.literal(&after))
            }
            None => ", NULL".into(),
        };
        format!(
            "({}, {}, {}, {}, {}, '{}', {}, {}, {due_at}, {}, {}, {now}, {}, '{}', {}, {}, {}, {}{history})",
            event.id(),
            event.replay(),
            dialect.literal(self.stream),
            dialect.literal(event.origin().unwrap_or_default()),
            event.key().cast_signed(),
            change.state.name(),
            change.attempts,
            i64::try_from(change.failing.as_micros()).unwrap_or(i64::MAX),
            mapping.stored_optional(change.error.as_deref()),
            mapping.stored_optional(self.relay),
            change.act,
            uuid::Uuid::from_bytes(event.event_id()),
            mapping.stored(event.aggregate_type()),
            mapping.stored(event.aggregate_id()),
            mapping.stored(event.event_type()),
            event.created_at(),
        )
    }
}

/// Copies the failures of first deliveries into the source table's own columns. A blocked row cannot be written.
pub(crate) fn write_back_failures(mapping: &Mapping, changes: &[HeldChange]) -> Vec<String> {
    let mut failures: BTreeMap<(u32, &str), Vec<&str>> = BTreeMap::new();
    for change in changes
        .iter()
        .filter(|change| change.event.replay() == 0 && !postbox_engine::internal::is_blocked(&change.event))
    {
        if let (Some(error), Some(key)) = (&change.error, change.event.origin()) {
            failures.entry((change.attempts, error)).or_default().push(key);
        }
    }
    failures.into_iter().flat_map(|((attempts, error), keys)| mapping.record_failure(attempts, error, &keys)).collect()
}
