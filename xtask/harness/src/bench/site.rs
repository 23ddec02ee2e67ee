//! One database with an outbox and a queue, and no broker, for the scenarios that run commands on it.

use crate::relay::Relay;
use crate::shell;
use crate::world::postbox;
use anyhow::{Context, Result};
use postbox_testkit::services::Postgres;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

pub(super) struct Site<'a> {
    server: &'a Postgres,
    binary: &'a Path,
    folder: TempDir,
    pub(super) url: String,
    database: String,
}

impl<'a> Site<'a> {
    /// The type `order.placed` is past its first hour, as in a system that has run for a while.
    pub(super) fn create(server: &'a Postgres, binary: &'a Path) -> Result<Site<'a>> {
        let url = server.create_database();
        let database = url.rsplit('/').next().unwrap_or_default().to_owned();
        let site = Site { server, binary, folder: tempfile::tempdir()?, url, database };

        shell::output(site.postbox(&["setup"]))?;
        site.sql("INSERT INTO postbox.queue_type VALUES ('order.placed', 'epoch')")?;
        Ok(site)
    }

    pub(super) fn postbox(&self, args: &[&str]) -> Command {
        let mut command = postbox(self.binary, self.folder.path(), args);
        command.env("DATABASE_URL", &self.url);
        command
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub(super) fn spawn(&self, command: Command) -> Result<Relay> {
        Relay::spawn(command, self.file("postbox.log"))
    }

    /// Returns the cells of all rows.
    pub(super) fn sql(&self, sql: &str) -> Result<Vec<Option<String>>> {
        Ok(self.server.execute(&self.database, sql)?.concat())
    }

    pub(super) fn number(&self, sql: &str) -> Result<f64> {
        Ok(self.sql(sql)?.pop().flatten().context("the query has no result")?.parse()?)
    }

    /// Writes events of 100,000 aggregates into the outbox.
    pub(super) fn write(&self, events: u64, payload_bytes: usize) -> Result<()> {
        const PER_TRANSACTION: u64 = 100_000;

        for first in (1..=events).step_by(PER_TRANSACTION as usize) {
            // The triggers would take most of the time, and these rows need none of them.
            self.sql(&format!(
                "SET session_replication_role = replica;
                 INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload)
                 SELECT 'order', n % 100000, 'order.placed', to_json(repeat('x', {payload_bytes}))
                 FROM generate_series({first}, {last}) n",
                last = events.min(first + PER_TRANSACTION - 1),
            ))?;
        }
        self.sql("VACUUM ANALYZE").map(drop)
    }

    /// Its autovacuum would otherwise disturb the next measurement.
    pub(super) fn remove(self) -> Result<()> {
        self.server.execute("postgres", &format!("DROP DATABASE {} WITH (FORCE)", self.database)).map(drop)
    }
}
