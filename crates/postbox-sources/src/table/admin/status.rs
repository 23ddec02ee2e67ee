//! The status of the streams that read a table: how many events are pending or held, and since when. All times are
//! microseconds since the Unix epoch, by the server's clock.
//!
//! A held event has failed, waits, is delayed or is replayed, and has a row in `table_held`. The column `replay` of
//! that row is 0 for the event's first delivery.

use super::Session;
use crate::admin::StreamStatus;
use crate::table::state::held::duration;
use crate::table::state::lease::Stored;
use postbox_db::internal::sql::{Row, data_error_code};
use postbox_engine::SourceError;

const ACTION: &str = "read the status";
/// The age of the oldest pending event is taken from this many rows at the head of the queue.
const HEAD_ROWS: usize = 1_000;

/// What one query reports about a whole stream.
struct Summary {
    now: i64,
    /// The rows that are pending and not held.
    pending: u64,
    /// The error of the held event that failed last.
    last_error: Option<String>,
}

/// A stream's held events in one state.
struct HeldGroup {
    state: String,
    count: u64,
    /// The earliest time at which one of them was created or, for a replay or dead letter, last changed.
    waiting_since: i64,
    /// When the first of them is due. `None` if none has a due time.
    first_due_at: Option<i64>,
}

impl Session {
    pub(super) async fn status(&self) -> Result<Vec<StreamStatus>, SourceError> {
        let mut statuses = Vec::new();
        for stored in &self.streams {
            statuses.push(self.stream_status(stored).await?);
        }
        Ok(statuses)
    }

    async fn stream_status(&self, stored: &Stored) -> Result<StreamStatus, SourceError> {
        let Summary { now, pending, last_error } = self.summary(&stored.stream).await?;
        let held = self.held_groups(&stored.stream).await?;
        let pending_since = self.pending_since(&stored.stream, now).await?;

        let group = |state: &str| held.iter().find(|group| group.state == state);
        let count = |state| group(state).map_or(0, |group| group.count);
        // A time in the future has no age.
        let age = |time: Option<i64>| time.filter(|time| *time <= now).map(|time| duration(now - time));
        let oldest = |state| age(group(state).map(|group| group.waiting_since.min(now)));

        // A delayed event counts as pending from the time at which it was due.
        let overdue = age(group("delayed").and_then(|group| group.first_due_at));
        let oldest_pending = age(pending_since).max(overdue);
        let oldest_held = oldest("retry").max(oldest("waiting"));

        let mut status = StreamStatus {
            stream: stored.stream.clone(),
            owner: stored.live_owner().map(Into::into),
            oldest_unpublished: oldest_pending.max(oldest_held),
            oldest_pending,
            pending,
            retry: count("retry"),
            waiting: count("waiting"),
            delayed: count("delayed"),
            dead: count("dead"),
            replay: count("replay"),
            oldest_held,
            oldest_dead: oldest("dead"),
            last_settled: age(stored.settled_at.map(|time| time.min(now))),
            last_error: stored.error.clone().or(last_error),
            ..StreamStatus::default()
        };
        self.backend.complete_status(self, &mut status, now).await?;
        Ok(status)
    }

    async fn summary(&self, stream: &str) -> Result<Summary, SourceError> {
        let mapping = &*self.mapping;

        // In an outbox, which has a marker, a held event's row is still pending, unless a discard has marked it
        // (`marked = 1`). Subtracting those rows is much cheaper than a probe for each row. An event store's checkpoint
        // has passed them.
        let unfinished = self.unfinished_held_sql(stream);
        let held_and_pending = match mapping.marker() {
            Some(_) => format!("(SELECT count(*) FROM {unfinished} AND replay = 0 AND marked = 0)"),
            None => "0".into(),
        };

        let select_summary = format!(
            "SELECT {now},
               (SELECT count(*) FROM {table} WHERE {is_pending}) - {held_and_pending},
               (SELECT error
                FROM {held} AND state IN ('retry', 'dead')
                ORDER BY changed_at DESC
                LIMIT 1)",
            now = mapping.dialect.now(),
            table = mapping.name,
            is_pending = self.pending_sql(stream)?,
            held = self.all_held_sql(stream),
        );
        let row = self.connection.query_one(ACTION, select_summary).await?;
        Ok(Summary { now: row.int(0)?, pending: row.int(1)?.max(0).unsigned_abs(), last_error: row.optional_string(2) })
    }

    async fn held_groups(&self, stream: &str) -> Result<Vec<HeldGroup>, SourceError> {
        // A replayed event can be much older than its replay, so its wait counts from the held row's last change.
        let unfinished = self.unfinished_held_sql(stream);
        let group_by_state = format!(
            "SELECT state, count(*) AS events,
               min(CASE WHEN replay = 0 THEN created_at ELSE changed_at END) AS waiting_since,
               min(due_at) AS first_due_at
             FROM {unfinished}
             GROUP BY state"
        );
        let from_row = |row: &Row| {
            Ok(HeldGroup {
                state: row.text("state"),
                count: row.int("events")?.unsigned_abs(),
                waiting_since: row.int("waiting_since")?,
                first_due_at: row.optional_int("first_due_at")?,
            })
        };

        let rows = self.connection.query(ACTION, group_by_state).await?;
        rows.iter().map(from_row).collect()
    }

    /// Since when the oldest pending event has been ready. `None` if there is none, or the table has no such time.
    async fn pending_since(&self, stream: &str, now: i64) -> Result<Option<i64>, SourceError> {
        let mapping = &*self.mapping;
        let fields = &mapping.fields;
        if fields.created_at.is_none() && fields.available_at.is_none() {
            return Ok(None);
        }

        let select_head = format!(
            "SELECT {created_at} AS postbox_created, {available_at} AS postbox_available
             FROM {unread_rows}
             ORDER BY {oldest_first}
             LIMIT {HEAD_ROWS}",
            created_at = mapping.micros(fields.created_at.as_ref()),
            available_at = mapping.micros(fields.available_at.as_ref()),
            unread_rows = self.unread_rows(stream)?,
            oldest_first = mapping.order.oldest_first,
        );
        // A delayed event is ready only from its `available_at`. `max` ignores a time that is `None`.
        let ready_at = |row: &Row| {
            let created_at = row.micros(0)?.map(|time| time.min(now));
            let available_at = row.micros(1)?;
            Ok(created_at.max(available_at))
        };

        match self.connection.query(ACTION, select_head).await {
            Ok(rows) => {
                let times = rows.iter().map(ready_at).collect::<Result<Vec<_>, SourceError>>()?;
                Ok(times.into_iter().flatten().min())
            }
            // A row has an invalid time, and the relay is about to make it dead.
            Err(error) if data_error_code(&error).is_some() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// `TABLE WHERE ..` for a stream's held rows.
    fn all_held_sql(&self, stream: &str) -> String {
        let held = self.mapping.table.side_table("held");
        let stream = self.mapping.dialect.literal(stream);
        format!("{held} WHERE stream = {stream}")
    }

    /// `TABLE WHERE ..` for the held rows that are neither published nor discarded.
    fn unfinished_held_sql(&self, stream: &str) -> String {
        let held = self.all_held_sql(stream);
        format!("{held} AND state IN ('retry', 'waiting', 'delayed', 'dead', 'replay')")
    }
}
