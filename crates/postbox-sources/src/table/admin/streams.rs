//! Commands that change a whole stream: `retire`, and `rebase` for an event store that was emptied.

use super::Session;
use crate::error::refused;
use crate::table::mapping::Progress;
use crate::table::read::checkpoint::Checkpoint;
use crate::table::read::positions;
use crate::table::state::lease::{self, Stored};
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
        let still_pending = if self.mapping.marker().is_some() && !self.is_wal() { " AND marked = 1" } else { "" };
        let unsent = format!(
            "SELECT count(*) FROM {held} WHERE {this} AND replay = 0 AND state IN ('retry', 'waiting', 'delayed', 'dead'){still_pending}"
        );
        let unsent = self.connection.query_one(ACTION, unsent).await?.int(0).unsigned_abs();
        let end = match unsent {
            0 => {
                let delete = format!("DELETE FROM {held} WHERE {this}; DELETE FROM {leases} WHERE {this}");
                [vec![delete], self.retire_slot(stream).await?, vec!["COMMIT".into()]].concat()
            }
            _ => vec!["ROLLBACK".into()],
        };
        self.connection.batch(ACTION, end).await?;
        Ok(unsent)
    }

    /// Restarts all streams if one's checkpoint is ahead of the sequence. Positions then belong to other events, so the
    /// held rows are deleted, and derived ids get a new namespace. Consumers would drop an event with an old id.
    pub(super) async fn rebase(&self) -> Result<Option<u64>, SourceError> {
        let Progress::Position(sequence) = &self.mapping.progress else { return Ok(None) };
        let drawn = positions::last_drawn(&self.connection, sequence).await?;
        let is_valid =
            |stored: &Stored| Checkpoint::parse(stored.checkpoint.as_deref()).is_ok_and(|at| at.highest <= drawn);
        if self.streams.iter().all(is_valid) {
            return Ok(None);
        }
        let (table, streams) = (&self.mapping.table, self.mapping.dialect.literals(self.stream_names(None)?));
        let statements = vec![
            format!(
                "UPDATE {} SET checkpoint = NULL, start_position = NULL, epoch = epoch + 1 WHERE stream IN {streams}",
                table.side_table("lease")
            ),
            format!("DELETE FROM {} WHERE stream IN {streams}", table.side_table("held")),
            format!("UPDATE {} SET namespace = gen_random_uuid()", table.side_table("identity")),
            format!("SELECT count(*) FROM {}", self.mapping.name),
        ];
        let pending = self.connection.transaction("rebase the streams", statements).await?;
        Ok(pending.first().map(|row| row.int(0).unsigned_abs()))
    }
}
