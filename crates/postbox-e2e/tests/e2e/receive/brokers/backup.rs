//! Returns the consumer's tables to an earlier state, while a receiver may be running.
//!
//! A receiver moves a broker's messages into a consumer's queue table.

use super::QueueSite;

/// The consumer's tables. `queue_receiver` comes first, because a receiver locks it before the others.
const TABLES: [&str; 7] =
    ["queue_receiver", "queue_topic", "inbox", "queue", "queue_lane", "queue_lease", "queue_applied"];

impl QueueSite {
    pub(super) fn back_up(&self) {
        let create = |table| {
            format!("CREATE TABLE IF NOT EXISTS postbox.saved_{table} AS SELECT * FROM postbox.{table} LIMIT 0")
        };
        self.sql(&TABLES.map(create).join(";"));
        self.copy_tables("", "saved_", "");
    }

    /// Simulates a failover to a lagging replica. Only the rows change: the tables and the connections remain.
    pub(super) fn lose_commits(&self) {
        self.copy_tables("saved_", "", "");
    }

    /// Simulates the restore of a dump, which creates the tables again and ends all connections.
    pub(super) fn restore(&self) {
        assert!(self.server.is_postgres());

        let end_connections = "SELECT pg_terminate_backend(pid)
             FROM pg_stat_activity
             WHERE datname = current_database() AND pid <> pg_backend_pid()";
        // A receiver recognizes a restored dump by the new OID of `queue_topic`, so the other tables can stay.
        let recreate = format!(
            "{end_connections};
             ALTER TABLE postbox.queue_topic RENAME TO replaced;
             CREATE TABLE postbox.queue_topic (LIKE postbox.replaced INCLUDING ALL);
             DROP TABLE postbox.replaced;"
        );

        self.copy_tables("saved_", "", &recreate);
    }

    /// Copies the rows of each table. `from` and `to` are prefixes of the table names. `prelude` is SQL that runs first, in
    /// the same transaction.
    fn copy_tables(&self, from: &str, to: &str, prelude: &str) {
        let copy = |table| {
            format!(
                "DELETE FROM postbox.{to}{table}; INSERT INTO postbox.{to}{table} SELECT * FROM postbox.{from}{table};"
            )
        };

        // The lock keeps a running receiver from storing a batch between the copies of two tables.
        self.sql(&format!(
            "BEGIN; SELECT 1 FROM postbox.queue_receiver FOR UPDATE; {prelude} {} COMMIT",
            TABLES.map(copy).concat()
        ));
    }
}
