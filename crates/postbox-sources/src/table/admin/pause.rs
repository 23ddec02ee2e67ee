//! Pauses and resumes the streams of a table.

use super::Session;
use super::operations::record;
use crate::admin::{Pause, PauseChange};
use crate::error::refused;
use crate::table::state::lease;
use crate::table::state::operation::{self, LogRecord};
use postbox_engine::SourceError;

impl Session {
    pub(super) async fn pauses(&self) -> Result<Vec<Pause>, SourceError> {
        let mut pauses = Vec::new();
        for stream in self.stream_names(None)? {
            let sql = format!(
                "SELECT id, recorded_at, verb, stream, selection, events, who, why FROM {} WHERE stream = {}
                 AND verb IN ('pause', 'resume') ORDER BY id DESC LIMIT 1",
                self.mapping.table.side_table("operation"),
                self.mapping.dialect.literal(&stream),
            );
            let newest = self.connection.query("list the paused streams", sql).await?;
            pauses.extend(newest.iter().map(record).filter_map(Pause::after));
        }
        Ok(pauses)
    }

    pub(super) async fn set_paused(&self, change: &PauseChange) -> Result<Option<i64>, SourceError> {
        let PauseChange { stream, pauses, who, why } = change;
        if *pauses && !self.mapping.has_operations {
            return Err(refused(
                "pausing needs version 2 of the side tables; hint: upgrade all relays, then run `postbox migrate`",
            ));
        }
        self.stream_names(Some(stream))?;
        let id = operation::begin(&self.connection, &self.mapping, stream).await?;
        let changes = lease::is_paused(&self.connection, &self.mapping.table, stream).await? != *pauses;
        let (verb, why) = (change.verb(), why.as_deref());
        let record = LogRecord { stream, id, request: id, verb, selection: "", events: 0, who, why };
        let statements = record.statements(&self.mapping).into_iter().filter(|_| changes).chain(["COMMIT".into()]);
        self.connection.batch("pause or resume the stream", Vec::from_iter(statements)).await?;
        Ok(changes.then_some(id))
    }
}
