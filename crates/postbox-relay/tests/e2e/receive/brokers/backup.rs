//! Returns the consumer's tables to an earlier state, while a receiver may be running.

use super::{Server, Shop};

/// A receiver locks the first one first.
const TABLES: [&str; 7] =
    ["queue_receiver", "queue_topic", "inbox", "queue", "queue_lane", "queue_lease", "queue_applied"];

impl Shop {
    pub(super) fn back_up(&self) {
        let create = |table| {
            format!("CREATE TABLE IF NOT EXISTS postbox.saved_{table} AS SELECT * FROM postbox.{table} LIMIT 0")
        };
        self.sql(&TABLES.map(create).join(";"));
        self.copy_tables("", "saved_", "");
    }

    /// Like a failover to a replica that is behind: nothing but the rows shows it.
    pub(super) fn lose_commits(&self) {
        self.copy_tables("saved_", "", "");
    }

    /// Like the restore of a dump, which creates the tables again and ends all connections.
    pub(super) fn restore(&self) {
        assert!(self.server == Server::Postgres);
        let end_connections = "SELECT pg_terminate_backend(pid)
             FROM pg_stat_activity
             WHERE datname = current_database() AND pid <> pg_backend_pid()";
        let recreate = format!(
            "{end_connections};
             ALTER TABLE postbox.queue_topic RENAME TO replaced;
             CREATE TABLE postbox.queue_topic (LIKE postbox.replaced INCLUDING ALL);
             DROP TABLE postbox.replaced;"
        );
        self.copy_tables("saved_", "", &recreate);
    }

    fn copy_tables(&self, from: &str, to: &str, first: &str) {
        let copy = |table| {
            format!(
                "DELETE FROM postbox.{to}{table}; INSERT INTO postbox.{to}{table} SELECT * FROM postbox.{from}{table};"
            )
        };
        self.sql(&format!(
            "BEGIN; SELECT 1 FROM postbox.queue_receiver FOR UPDATE; {first} {} COMMIT",
            TABLES.map(copy).concat()
        ));
    }
}
