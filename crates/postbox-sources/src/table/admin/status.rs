//! The status of the streams that read a table.

use super::Session;
use crate::admin::StreamStatus;
use crate::db::sql::{Row, data_error_code};
use crate::table::polled::pending;
use crate::table::state::held::duration;
use crate::table::state::lease::Stored;
use postbox_engine::SourceError;

const ACTION: &str = "read the status";
/// The age of the oldest pending event is taken from this many rows at the head of the queue.
const HEAD_ROWS: usize = 1_000;

impl Session {
    pub(super) async fn status(&self) -> Result<Vec<StreamStatus>, SourceError> {
        let mut all = Vec::new();
        for stored in &self.streams {
            all.push(self.stream_status(stored).await?);
        }
        Ok(all)
    }

    async fn stream_status(&self, stored: &Stored) -> Result<StreamStatus, SourceError> {
        let (mapping, dialect) = (&*self.mapping, self.mapping.dialect);
        let held = format!("{} WHERE stream = {}", mapping.table.side_table("held"), dialect.literal(&stored.stream));
        let unfinished = format!("{held} AND state IN ('retry', 'waiting', 'delayed', 'dead', 'replay')");
        // A held event's row is still pending in an outbox. Subtracting is much cheaper than a probe for each row.
        let held_pending = match mapping.marker() {
            Some(_) => format!("(SELECT count(*) FROM {unfinished} AND replay = 0 AND marked = 0)"),
            None => "0".into(),
        };
        let summary = format!(
            "SELECT {}, (SELECT count(*) FROM {} WHERE {}) - {held_pending},
               (SELECT error FROM {held} AND state IN ('retry', 'dead') ORDER BY changed_at DESC LIMIT 1)",
            dialect.now(),
            mapping.name,
            self.pending_sql(&stored.stream)?
        );
        let summary = self.connection.query_one(ACTION, summary).await?;
        let now = summary.int(0);
        // The events of a replay can be much older than their wait.
        let states = format!(
            "SELECT state, count(*), min(CASE WHEN replay = 0 THEN created_at ELSE changed_at END), min(due_at) FROM {unfinished} GROUP BY state"
        );
        let states = self.connection.query(ACTION, states).await?;
        let state = |name: &str| states.iter().find(|row| row.text(0) == name);
        let count = |name| state(name).map_or(0, |row| row.int(1).unsigned_abs());
        let age = |time: Option<i64>| time.filter(|time| *time <= now).map(|time| duration(now - time));
        let oldest = |name| age(state(name).map(|row| row.int(2).min(now)));
        let overdue = age(state("delayed").and_then(|row| row.optional_int(3)));
        let oldest_pending = age(self.oldest_pending(&stored.stream, now).await?).max(overdue);
        let oldest_held = oldest("retry").max(oldest("waiting"));
        let mut status = StreamStatus {
            stream: stored.stream.clone(),
            owner: stored.live_owner().map(Into::into),
            oldest_unpublished: oldest_pending.max(oldest_held),
            oldest_pending,
            pending: summary.int(1).max(0).unsigned_abs(),
            retry: count("retry"),
            waiting: count("waiting"),
            delayed: count("delayed"),
            dead: count("dead"),
            replay: count("replay"),
            oldest_held,
            oldest_dead: oldest("dead"),
            last_settled: age(stored.settled_at.map(|time| time.min(now))),
            last_error: stored.error.clone().or(summary.optional_string(2)),
            ..StreamStatus::default()
        };
        self.backend.complete_status(self, &mut status, now).await?;
        Ok(status)
    }

    /// Since when the oldest pending event has been ready. `None` if there is none, or the table has no such time.
    async fn oldest_pending(&self, stream: &str, now: i64) -> Result<Option<i64>, SourceError> {
        let (mapping, fields) = (&*self.mapping, &self.mapping.fields);
        if fields.created_at.is_none() && fields.available_at.is_none() {
            return Ok(None);
        }
        let sql = format!(
            "SELECT {} AS postbox_created, {} AS postbox_available FROM {} ORDER BY {} LIMIT {HEAD_ROWS}",
            mapping.micros(fields.created_at.as_ref()),
            mapping.micros(fields.available_at.as_ref()),
            self.unread_rows(stream)?,
            mapping.order.oldest_first,
        );
        let ready_at = |row: &Row| row.micros(0).map(|created| created.min(now)).max(row.micros(1));
        match self.connection.query(ACTION, sql).await {
            Err(error) if data_error_code(&error).is_some() => Ok(None), // the relay is about to make that row dead
            rows => Ok(rows?.iter().filter_map(ready_at).min()),
        }
    }

    /// `TABLE WHERE ..` for the rows that are pending and not held.
    pub(super) fn unread_rows(&self, stream: &str) -> Result<String, SourceError> {
        Ok(match self.mapping.marker() {
            Some(marker) => pending::unheld_rows(&self.mapping, marker, stream),
            None => format!("{} WHERE {}", self.mapping.name, self.pending_sql(stream)?),
        })
    }
}
