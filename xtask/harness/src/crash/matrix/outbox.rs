//! The outbox and its writer in a cell of `cargo x crash --matrix`. A cell is one run, which crashes postbox at one point
//! in its code, with one database and one destination.
//!
//! Each transaction writes ordinary events, one delayed event, and one event that fails until the relay's configuration
//! is fixed, because its aggregate type `late` has no working route. So at every crash, some events are waiting to be
//! sent later. A key is a numeric aggregate id.

use crate::audit::Seen;
use crate::world;
use anyhow::Result;
use postbox_testkit::services::Postgres;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::runtime::Handle;

/// Aggregates of the type `order`, whose events are published at once.
const ORDERS: u64 = 20;
/// Aggregates of the type `late`, numbered after the orders. Each higher key has one delayed event.
const LATE: u64 = 4;
/// Orders in one transaction.
const EVENTS: u64 = 8;
/// Transactions written without pausing, as a backlog for the first relay.
const BACKLOG_TRANSACTIONS: u64 = 30;
/// The interval between transactions. Several debug-build relays run at once and must keep up, or retention never finds
/// a partition to empty.
const PACE: Duration = Duration::from_millis(100);

pub(super) enum Outbox<'a> {
    Postgres { server: &'a Postgres, database: String },
    Sqlite(PathBuf),
}

impl Outbox<'_> {
    pub(super) fn new<'a>(source: &str, server: &'a Postgres, folder: &Path) -> Outbox<'a> {
        match source {
            "postgres" => {
                let database = server.create_database().rsplit('/').next().unwrap_or_default().to_owned();
                Outbox::Postgres { server, database }
            }
            _ => Outbox::Sqlite(folder.join("shop.db")),
        }
    }

    pub(super) fn url(&self) -> String {
        match self {
            Outbox::Postgres { server, database } => format!("{}?sslmode=disable", server.url(database)),
            Outbox::Sqlite(path) => format!("sqlite:{}", path.display()),
        }
    }

    pub(super) fn execute(&self, sql: &str) -> Result<()> {
        match self {
            Outbox::Postgres { server, database } => server.execute(database, sql).map(drop),
            Outbox::Sqlite(path) => {
                let connection = rusqlite::Connection::open(path)?;
                connection.busy_timeout(Duration::from_secs(60))?;
                Ok(connection.execute_batch(sql)?)
            }
        }
    }

    /// Returns the payloads of all events in the outbox.
    pub(super) fn payloads(&self) -> Result<Vec<String>> {
        match self {
            Outbox::Postgres { server, database } => {
                let rows = server.execute(database, "SELECT payload FROM postbox.outbox")?;
                Ok(rows.into_iter().flatten().flatten().collect())
            }
            Outbox::Sqlite(path) => {
                let connection = rusqlite::Connection::open(path)?;
                let mut statement = connection.prepare("SELECT payload FROM postbox_outbox")?;
                Ok(statement.query_map([], |row| row.get(0))?.collect::<rusqlite::Result<_>>()?)
            }
        }
    }

    /// Makes the cursor, the relay's saved position, refer to another cluster (PostgreSQL) or to unwritten events (SQLite),
    /// as after a restore. Relays then deliver nothing until `postbox rebase` has run.
    pub(super) fn invalidate_cursor(&self) -> Result<()> {
        self.execute(match self {
            Outbox::Postgres { .. } => "UPDATE postbox.cursor SET system_id = system_id + 1",
            Outbox::Sqlite(_) => {
                "INSERT INTO postbox_cursor (stream, last_id, epoch, relay, at) \
                 SELECT stream, max(last_id) + 1000000, max(epoch), 'lost', max(at) FROM postbox_cursor GROUP BY stream"
            }
        })
    }

    /// Writes until `stop`; returns what was committed.
    pub(super) fn write(&self, stop: &AtomicBool, runtime: &Handle) -> Result<Vec<Seen>> {
        let mut written = Written::default();
        let mut transaction = 0;
        let postgres_client = match self {
            Outbox::Postgres { server, database } => Some(runtime.block_on(world::connect(&server.url(database)))?),
            Outbox::Sqlite(_) => None,
        };
        let execute = |sql: &str| match &postgres_client {
            Some(client) => Ok(runtime.block_on(client.batch_execute(sql))?),
            None => self.execute(sql),
        };

        while !stop.load(Relaxed) {
            if transaction >= BACKLOG_TRANSACTIONS {
                std::thread::sleep(PACE);
            }

            let mut if_committed = written.clone();
            let is_postgres = postgres_client.is_some();
            match execute(&if_committed.add_transaction(transaction, is_postgres)) {
                Ok(()) => {
                    written = if_committed;
                    transaction += 1;
                }
                // SQLite rejects writes while the cursor is invalid. Retry, as an application would.
                Err(_) if !is_postgres => std::thread::sleep(PACE),
                Err(error) => return Err(error),
            }
        }
        Ok(written.expected())
    }
}

/// How many events each aggregate has, indexed by key.
#[derive(Clone, Default)]
struct Written(Vec<u64>);

impl Written {
    /// Counts the events of the n-th transaction, and returns its one statement.
    fn add_transaction(&mut self, n: u64, is_postgres: bool) -> String {
        let outbox = if is_postgres { "postbox.outbox" } else { "postbox_outbox" };
        let soon = if is_postgres {
            "now() + interval '300 ms'"
        } else {
            // Milliseconds since 1970, which began on Julian day 2440587.5.
            "CAST((julianday('now') - 2440587.5) * 86400000 AS INTEGER) + 300"
        };

        let orders = (0..EVENTS).map(|i| ((n * EVENTS + i) % ORDERS, "order", "NULL"));
        let failing = (ORDERS + n % LATE, "late", "NULL");
        let delayed = (ORDERS + LATE + n, "order", soon);
        let rows: Vec<String> =
            orders.chain([failing, delayed]).map(|(key, kind, at)| self.row(key, kind, at)).collect();
        format!(
            "INSERT INTO {outbox} (aggregate_type, aggregate_id, aggregate_seq, event_type, payload, available_at) VALUES {}",
            rows.join(", ")
        )
    }

    fn row(&mut self, key: u64, kind: &str, available_at: &str) -> String {
        let at = key as usize;
        self.0.resize(self.0.len().max(at + 1), 0);
        self.0[at] += 1;

        let seq = self.0[at];
        format!("('{kind}', '{key}', {seq}, '{kind}.changed', '{{\"seq\":{seq},\"key\":{key}}}', {available_at})")
    }

    /// The database generates the event ids, so the audit can match these events only by key and sequence number.
    fn expected(&self) -> Vec<Seen> {
        let events_of = |(key, events): (usize, &u64)| {
            (1..=*events).map(move |seq| Seen { key: key as u64, seq, event_id: Seen::ANY_ID })
        };
        self.0.iter().enumerate().flat_map(events_of).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_written_event_is_expected() {
        let mut written = Written::default();
        let rows: usize = (0..50).map(|n| written.add_transaction(n, n % 2 == 0).matches("\"seq\"").count()).sum();
        // Each of the 50 transactions has 8 ordinary events, a failing one and a delayed one.
        assert_eq!(rows, 500);

        let expected = written.expected();
        assert_eq!(expected.len(), rows);
        assert_eq!(expected.iter().filter(|seen| seen.key < ORDERS).count(), 400);
    }
}
