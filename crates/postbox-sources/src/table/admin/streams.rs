//! Commands that change a whole stream: `retire`, and `rebase` for an event store that was emptied.

use super::Session;
use crate::error::refused;
use crate::table::mapping::Progress;
use crate::table::read::checkpoint::Checkpoint;
use crate::table::read::positions;
use crate::table::state::lease;
use postbox_engine::SourceError;

impl Session {
    /// In an outbox, held rows stay pending and go to the next stream, so they do not keep a stream from retiring.
    pub(super) async fn retire(&self, stream: &str) -> Result<u64, SourceError> {
        const ACTION: &str = "retire the stream";
        let (table, this) = (&self.mapping.table, format!("stream = {}", self.mapping.dialect.literal(stream)));
        let (leases, held) = (table.side_table("lease"), table.side_table("held"));
        self.connection.query(ACTION, format!("BEGIN; SELECT 1 FROM {leases} WHERE {this} FOR UPDATE")).await?;
        if let Some(owner) =
            lease::read(&self.connection, &self.mapping, &this).await?.first().and_then(|stored| stored.live_owner())
        {
            return Err(refused(format!("stream {stream} is in use by relay {owner}")));
        }
        let still_pending = if self.mapping.marker().is_some() { " AND marked = 1" } else { "" };
        let unsent = format!(
            "SELECT count(*) FROM {held} WHERE {this} AND replay = 0 AND state IN ('retry', 'waiting', 'delayed', 'dead'){still_pending}"
        );
        let unsent = self.connection.query_one(ACTION, unsent).await?.int(0).unsigned_abs();
        let end = match unsent {
            0 => format!("DELETE FROM {held} WHERE {this}; DELETE FROM {leases} WHERE {this}; COMMIT"),
            _ => "ROLLBACK".into(),
        };
        self.connection.query(ACTION, end).await?;
        Ok(unsent)
    }

    /// Restarts each stream whose checkpoint is ahead of the sequence. Its held rows refer to positions that now belong to
    /// other events, so they are deleted.
    pub(super) async fn rebase(&self) -> Result<Option<u64>, SourceError> {
        const ACTION: &str = "rebase the stream";
        let Progress::Position(sequence) = &self.mapping.progress else { return Ok(None) };
        let (drawn, mut is_rebased) = (positions::last_drawn(&self.connection, sequence).await?, false);
        for stored in &self.streams {
            if Checkpoint::parse(stored.checkpoint.as_deref()).is_ok_and(|checkpoint| checkpoint.highest <= drawn) {
                continue;
            }
            let (table, this) =
                (&self.mapping.table, format!("stream = {}", self.mapping.dialect.literal(&stored.stream)));
            let statements = vec![
                format!(
                    "UPDATE {} SET checkpoint = NULL, start_position = NULL, epoch = epoch + 1 WHERE {this}",
                    table.side_table("lease")
                ),
                format!("DELETE FROM {} WHERE {this}", table.side_table("held")),
            ];
            self.connection.transaction(ACTION, statements).await?;
            is_rebased = true;
        }
        if !is_rebased {
            return Ok(None);
        }
        let pending = self.connection.query_one(ACTION, format!("SELECT count(*) FROM {}", self.mapping.name)).await?;
        Ok(Some(pending.int(0).unsigned_abs()))
    }
}
