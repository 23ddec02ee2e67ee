//! `postbox retire` and `postbox recover`. Each locks the stream's lease row, and then lets the backend do its part in the
//! same transaction.
//!
//! The backend is the part of the commands that differs between a polled table and the WAL; see `backend`.

use super::Session;
use crate::admin::Resend;
use crate::table::state::lease;
use postbox_db::internal::refused;
use postbox_engine::SourceError;

const RETIRE_ACTION: &str = "retire the stream";
pub(crate) const RECOVER_ACTION: &str = "recover the stream";

impl Session {
    /// Deletes a stream and returns 0. If that would lose held events, changes nothing and returns their number.
    pub(super) async fn retire(&self, stream: &str) -> Result<u64, SourceError> {
        let leases = self.mapping.table.side_table("lease");
        let held = self.mapping.table.side_table("held");
        let of_stream = format!("stream = {name}", name = self.mapping.dialect.literal(stream));

        let lock_lease = format!("BEGIN; SELECT 1 FROM {leases} WHERE {of_stream} FOR UPDATE");
        self.connection.query(RETIRE_ACTION, lock_lease).await?;
        let stored = lease::read(&self.connection, &self.mapping, &of_stream).await?;
        if let Some(owner) = stored.first().and_then(|stored| stored.live_owner()) {
            return Err(refused(format!("stream {stream} is in use by relay {owner}")));
        }

        // Count the unfinished first deliveries (`replay = 0`) in `table_held`. If such an event's row stays pending,
        // the next stream sends it. Then only a row that an earlier discard has marked as published (`marked = 1`)
        // would be lost.
        let and_not_pending = if self.backend.hands_over_held_events(&self.mapping) { " AND marked = 1" } else { "" };
        let count_unsent = format!(
            "SELECT count(*)
             FROM {held}
             WHERE {of_stream}
               AND replay = 0
               AND state IN ('retry', 'waiting', 'delayed', 'dead'){and_not_pending}"
        );
        let unsent = self.connection.query_one(RETIRE_ACTION, count_unsent).await?.int(0)?.unsigned_abs();
        if unsent > 0 {
            self.connection.query(RETIRE_ACTION, "ROLLBACK".into()).await?;
            return Ok(unsent);
        }

        let mut statements =
            vec![format!("DELETE FROM {held} WHERE {of_stream}; DELETE FROM {leases} WHERE {of_stream}")];
        statements.extend(self.backend.retiring_statements(self, stream).await?);
        statements.push("COMMIT".into());
        self.connection.batch(RETIRE_ACTION, statements).await?;
        Ok(0)
    }

    /// Restarts a stream that has lost its position. Raising the lease's epoch rejects all further writes of the relay
    /// that has the lease. The backend then checks the stream under the row's lock, and commits. If the backend
    /// refuses, the connection is closed, which rolls the new epoch back.
    pub(super) async fn recover(&self, stream: &str, resend: Resend) -> Result<(), SourceError> {
        let leases = self.mapping.table.side_table("lease");
        let name = self.mapping.dialect.literal(stream);
        let fence_relay = format!(
            "BEGIN;
             UPDATE {leases}
             SET epoch = epoch + 1, owner = NULL, holder = NULL, expires_at = NULL, error = NULL
             WHERE stream = {name}"
        );
        self.connection.query(RECOVER_ACTION, fence_relay).await?;

        self.backend.recover(self, stream, resend).await
    }
}
