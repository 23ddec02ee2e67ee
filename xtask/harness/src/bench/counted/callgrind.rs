//! Runs PostgreSQL under callgrind, which writes one file for each round trip of each session.
//!
//! A file has the instructions since the session's previous round trip, and the names of the server's functions that ran.

use anyhow::{Context, Result};
use postbox_testkit::services::{PgOptions, PgVersion, Postgres};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use tempfile::TempDir;

pub(super) struct CountedServer {
    pub(super) server: Postgres,
    dumps: TempDir,
}

pub(super) struct RoundTrip {
    pub(super) instructions: u64,
    profile: String,
}

impl RoundTrip {
    /// Whether this function of the server has run.
    pub(super) fn has_run(&self, function: &str) -> bool {
        self.profile.contains(&format!("fn={function}\n"))
    }
}

impl CountedServer {
    pub(super) fn start() -> Result<CountedServer> {
        let dumps = tempfile::tempdir()?;
        // The server may run as another user.
        fs::set_permissions(dumps.path(), fs::Permissions::from_mode(0o777))?;

        // The server calls `ReadyForQuery` to end its reply, so a file is complete when the client has that reply.
        let output = format!("--callgrind-out-file={}/%p", dumps.path().display());
        let tool =
            ["valgrind", "-q", "--tool=callgrind", "--compress-strings=no", "--dump-before=ReadyForQuery", &output];

        // Writers notify only without prepared transactions.
        let settings = [("max_prepared_transactions", "0"), ("autovacuum", "off")];
        let extra = settings.map(|(name, value)| (name.into(), value.into())).to_vec();

        let server = Postgres::start_under(&tool, PgVersion::installed(), &PgOptions { fsync: false, extra })
            .context("cannot start PostgreSQL under callgrind; hint: install valgrind")?;
        Ok(CountedServer { server, dumps })
    }

    /// Returns the completed round trips of the sessions that `is_wanted` selects by process id, and deletes their files.
    pub(super) fn take(&self, is_wanted: impl Fn(i32) -> bool) -> Result<Vec<RoundTrip>> {
        let mut trips = Vec::new();

        for entry in fs::read_dir(self.dumps.path())? {
            // A file is named PID.NUMBER.
            let path = entry?.path();
            let pid = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok());
            if !pid.is_some_and(&is_wanted) || path.extension().is_none() {
                continue;
            }

            // Callgrind writes the total last.
            let profile = fs::read_to_string(&path)?;
            let Some((_, total)) = profile.rsplit_once("\ntotals: ").filter(|_| profile.ends_with('\n')) else {
                continue;
            };

            let instructions = total.trim().parse()?;
            fs::remove_file(&path)?;
            trips.push(RoundTrip { instructions, profile });
        }
        Ok(trips)
    }
}
