//! Pauses and resumes the streams of a table. A stream is paused if its newest `pause` or `resume` in the log of admin
//! operations is a `pause`.

use super::Session;
use super::operations::record_from_row;
use crate::admin::{Pause, PauseChange};
use crate::table::state::lease;
use crate::table::state::operation::{self, LogRecord};
use postbox_engine::SourceError;

impl Session {
    pub(super) async fn pauses(&self) -> Result<Vec<Pause>, SourceError> {
        let operation = self.mapping.table.side_table("operation");

        let mut pauses = Vec::new();
        for stream in self.stream_names(None)? {
            let stream = self.mapping.dialect.literal(&stream);
            let select_newest = format!(
                "SELECT id, recorded_at, verb, stream, selection, events, who, why
                 FROM {operation}
                 WHERE stream = {stream}
                   AND verb IN ('pause', 'resume')
                 ORDER BY id DESC
                 LIMIT 1"
            );
            let newest = self.connection.query("list the paused streams", select_newest).await?;
            for row in &newest {
                pauses.extend(Pause::after(record_from_row(row)?));
            }
        }
        Ok(pauses)
    }

    /// Returns the id of the record in the log, or `None` if the stream was in that state already.
    pub(super) async fn set_paused(&self, change: &PauseChange) -> Result<Option<i64>, SourceError> {
        let PauseChange { stream, pauses, who, why, .. } = change;
        self.require_stream(stream)?;

        // This begins a transaction and locks the stream's lease row, so the `COMMIT` below is needed even without a
        // change.
        let id = operation::begin(&self.connection, &self.mapping, stream).await?;
        let is_paused = lease::is_paused(&self.connection, &self.mapping.table, stream).await?;
        let is_change = is_paused != *pauses;

        let mut statements = Vec::new();
        if is_change {
            // The record is the whole change. Its statements also update the lease row, where the relay notices it.
            let verb = change.verb();
            let record =
                LogRecord { stream, id, request: id, verb, selection: "", events: 0, who, why: why.as_deref() };
            statements.extend(record.statements(&self.mapping));
        }
        statements.push("COMMIT".into());
        self.connection.batch("pause or resume the stream", statements).await?;
        Ok(is_change.then_some(id))
    }
}
