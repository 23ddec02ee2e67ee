//! Commands that change a whole stream: `retire`, and `rebase` for a table whose keys have started over.

use super::Session;
use crate::admin::Resend;
use crate::db::sql::Dialect;
use crate::error::refused;
use crate::table::polled::baseline::{self, Verdict};
use crate::table::polled::checkpoint::Checkpoint;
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
        let still_pending = if self.backend.hands_over_held_events(&self.mapping) { " AND marked = 1" } else { "" };
        let unsent = format!(
            "SELECT count(*) FROM {held} WHERE {this} AND replay = 0 AND state IN ('retry', 'waiting', 'delayed', 'dead'){still_pending}"
        );
        let unsent = self.connection.query_one(ACTION, unsent).await?.int(0).unsigned_abs();
        let end = match unsent {
            0 => {
                let delete = format!("DELETE FROM {held} WHERE {this}; DELETE FROM {leases} WHERE {this}");
                [vec![delete], self.backend.retiring_statements(self, stream).await?, vec!["COMMIT".into()]].concat()
            }
            _ => vec!["ROLLBACK".into()],
        };
        self.connection.batch(ACTION, end).await?;
        Ok(unsent)
    }

    pub(super) async fn recover(&self, stream: &str, resend: Resend) -> Result<(), SourceError> {
        let sql = format!("stream = {}", Dialect::Postgres.literal(stream));
        // A new epoch fences the relay that has the lease. The check comes after it, under the row's lock.
        let leases = self.mapping.table.side_table("lease");
        let fence = format!(
            "BEGIN; UPDATE {leases} SET epoch = epoch + 1, owner = NULL, holder = NULL, expires_at = NULL, error = NULL WHERE {sql}"
        );
        self.connection.query("recover the stream", fence).await?;
        self.backend.recover(self, stream, resend).await
    }

    /// Restarts all streams if the table reuses keys. Those then belong to other events, so the held rows are deleted, and
    /// derived ids get a new namespace. Consumers would drop an event with an old id.
    pub(super) async fn rebase_table(&self) -> Result<Option<u64>, SourceError> {
        let (mapping, mut is_needed) = (&*self.mapping, false);
        for stored in &self.streams {
            is_needed |= Checkpoint::parse(stored.checkpoint.as_deref()).is_err()
                || matches!(baseline::verify(&self.connection, mapping, stored).await?, Verdict::KeysReused(_));
        }
        if !is_needed {
            return Ok(None);
        }
        let (table, streams) = (&mapping.table, mapping.dialect.literals(self.stream_names(None)?));
        let baseline = if mapping.has_baseline { ", baseline = NULL" } else { "" };
        let statements = vec![
            format!(
                "UPDATE {} SET checkpoint = NULL, start_position = NULL, epoch = epoch + 1{baseline} WHERE stream IN {streams}",
                table.side_table("lease")
            ),
            format!("DELETE FROM {} WHERE stream IN {streams}", table.side_table("held")),
            format!("UPDATE {} SET namespace = '{}'", table.side_table("identity"), uuid::Uuid::now_v7()),
            format!(
                "SELECT count(*) FROM {} WHERE {}",
                mapping.name,
                mapping.marker().map_or("true", |marker| &marker.pending)
            ),
        ];
        let pending = self.connection.transaction("rebase the streams", statements).await?;
        Ok(pending.first().map(|row| row.int(0).unsigned_abs()))
    }
}
