//! A dedicated database server for one test. It logs how many rows each statement reads, and never updates its planner
//! statistics by itself.

use crate::support::harness::{Folder, Running};
use postbox_testkit::services::{MariaDb, PgOptions, PgVersion, Postgres};
use std::process::{Command, Stdio};

pub(super) enum Database {
    Postgres(Postgres),
    MySql(MariaDb),
}

impl Database {
    pub(super) fn postgres(version: PgVersion) -> Database {
        let settings = [
            ("autovacuum", "off"),
            ("shared_preload_libraries", "auto_explain"),
            ("auto_explain.log_min_duration", "0"),
            ("auto_explain.log_analyze", "on"),
            ("auto_explain.log_buffers", "on"),
            ("auto_explain.log_timing", "off"),
        ];
        let extra = settings.map(|(name, value)| (name.into(), value.into())).to_vec();

        Database::Postgres(Postgres::start_with(version, &PgOptions { extra, ..PgOptions::default() }).unwrap())
    }

    pub(super) fn mysql() -> Database {
        let options = ["--slow-query-log", "--long-query-time=0", "--log-output=TABLE", "--innodb-stats-auto-recalc=0"];
        Database::MySql(MariaDb::start_with(&options).unwrap())
    }

    /// Replaces the schema `postbox` by a new one.
    pub(super) fn install(&self, config: &str) -> Folder {
        self.sql(match self {
            Database::Postgres(_) => "DROP SCHEMA IF EXISTS postbox CASCADE",
            Database::MySql(_) => "DROP DATABASE IF EXISTS postbox; CREATE DATABASE postbox",
        });

        let folder = self.folder(config);
        folder.ok(&["migrate"]);
        folder
    }

    pub(super) fn folder(&self, config: &str) -> Folder {
        let url = match self {
            Database::Postgres(server) => server.admin_url(),
            Database::MySql(server) => server.url("postbox"),
        };
        Folder::with_config(&format!("source.url = '{url}'\nsource.schema = 'postbox'\n{config}"))
    }

    /// Returns the first column.
    pub(super) fn sql(&self, sql: &str) -> Vec<String> {
        match self {
            Database::Postgres(server) => {
                let rows = server.execute("postgres", sql).unwrap();
                rows.into_iter().map(|mut row| row.remove(0).unwrap_or_default()).collect()
            }
            Database::MySql(server) => {
                let rows = server.run("root", sql).unwrap();
                rows.lines().map(|row| row.split('\t').next().unwrap().to_owned()).collect()
            }
        }
    }

    /// `rows` is a table's name, optionally followed by a `WHERE` clause.
    pub(super) fn count(&self, rows: &str) -> u64 {
        self.sql(&format!("SELECT count(*) FROM postbox.{rows}"))[0].parse().unwrap()
    }

    /// Leases events of the consumer `billing`. Returns the lease once for each of them.
    pub(super) fn take(&self, events: u64) -> Vec<String> {
        let call = if matches!(self, Database::Postgres(_)) { "SELECT lease FROM" } else { "CALL" };
        self.sql(&format!("{call} postbox.take('billing', {events})"))
    }

    /// Gathers the planner's statistics.
    ///
    /// `TRUNCATE false` keeps a table's empty pages, as autovacuum does in a busy table. Without rows, PostgreSQL
    /// records zero rows per page, and so expects none however much the table grows.
    pub(super) fn analyze(&self) {
        if let Database::Postgres(_) = self {
            self.sql("VACUUM (ANALYZE, TRUNCATE false)");
            return;
        }

        let tables = self.sql("SHOW FULL TABLES FROM postbox WHERE table_type = 'BASE TABLE'");
        // Only MariaDB executes a `/*M! */` comment. The clause also gathers its engine-independent statistics.
        let analyze = |table: &String| format!("ANALYZE TABLE postbox.{table} /*M! PERSISTENT FOR ALL */;");
        self.sql(&String::from_iter(tables.iter().map(analyze)));
    }

    /// A client whose transaction has a snapshot, and has run `sql`.
    pub(super) fn begin(&self, sql: &str) -> Running {
        match self {
            Database::Postgres(server) => begin_on(server, sql),
            Database::MySql(server) => {
                let mut client = Command::new("mariadb");
                client.args(["--no-defaults", "--unbuffered", "--user=root", "--socket"]).arg(server.socket());
                session(&mut client, &format!("START TRANSACTION WITH CONSISTENT SNAPSHOT; {sql}"))
            }
        }
    }

    /// The rows that each statement has read during `action`, with its text. Queries of the catalog are left out.
    pub(super) fn reads(&self, action: impl FnOnce()) -> Vec<(u64, String)> {
        let mut reads: Vec<(u64, String)> = match self {
            Database::Postgres(server) => {
                let log = || std::fs::read_to_string(server.folder().join("log")).unwrap();
                let start = log().len();
                action();

                log()[start..].split("Query Text:").map(|plan| (rows_of(plan), plan.to_owned())).collect()
            }
            Database::MySql(_) => {
                self.sql("TRUNCATE mysql.slow_log");
                action();

                let lines = self.sql("SELECT concat(rows_examined, ' ', left(sql_text, 1000)) FROM mysql.slow_log");
                let entries = lines.iter().filter_map(|line| line.split_once(' '));
                entries.map(|(rows, text)| (rows.parse().unwrap(), text.to_owned())).collect()
            }
        };

        reads.retain(|(_, text)| !text.contains(" on pg_") && !text.contains("information_schema"));
        reads
    }

    /// The buffers that PostgreSQL has read during `action`, or the rows that MySQL has examined.
    pub(super) fn cost(&self, action: impl FnOnce()) -> u64 {
        match self {
            Database::Postgres(_) => self.reads(action).iter().map(|(_, plan)| buffers_of(plan)).sum(),
            Database::MySql(_) => self.reads(action).iter().map(|(rows, _)| rows).sum(),
        }
    }
}

/// See [`Database::begin`].
pub(crate) fn begin_on(server: &Postgres, sql: &str) -> Running {
    let mut client = Command::new(PgVersion::installed().programs().unwrap().join("psql"));
    client.args(["-X", "-v", "ON_ERROR_STOP=1", &server.admin_url()]);
    session(&mut client, &format!("BEGIN ISOLATION LEVEL REPEATABLE READ; {sql}"))
}

fn session(client: &mut Command, sql: &str) -> Running {
    let child = client.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut session = Running::new(child);

    session.write_line(&format!("{sql}; SELECT 'begun';"));
    session.stdout.wait_for("begun");
    session
}

/// The most rows that one step of a plan has returned or removed, over all of its loops.
fn rows_of(plan: &str) -> u64 {
    let number_after = |line: &str, label: &str| -> Option<f64> {
        let (_, rest) = line.split_once(label)?;
        rest.split([' ', ')']).next()?.parse().ok()
    };

    let mut loops = 0.0;
    let mut most = 0;
    for line in plan.lines() {
        // A plan gives averages per loop. A "Removed by" line has no count of loops, and uses that of the step above it.
        loops = number_after(line, " loops=").unwrap_or(loops);

        let labels = ["actual rows=", "Removed by Filter: ", "Removed by Join Filter: "];
        let rows = labels.iter().find_map(|label| number_after(line, label)).unwrap_or(0.0);
        most = most.max((rows * loops) as u64);
    }
    most
}

/// A plan's first count includes those of its steps.
fn buffers_of(plan: &str) -> u64 {
    let counts = plan.lines().find_map(|line| line.split_once("Buffers: shared ")).map_or("", |(_, counts)| counts);
    let read = counts.split([' ', ',']).filter_map(|count| count.strip_prefix("hit=").or(count.strip_prefix("read=")));

    read.map(|number| number.parse::<u64>().unwrap()).sum()
}
