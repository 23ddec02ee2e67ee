//! Starts a test server whose 32-bit transaction ids are about to wrap around.

use super::{PgVersion, Postgres, as_ordinary_user, chown_to_server_user};
use crate::services::cache;
use anyhow::Result;
use std::process::Command;

/// This leaves 1,000 transactions before the wraparound.
const NEXT_XID: u32 = u32::MAX - 1000;
/// The last file of the commit log, and its size: 32 pages of 8 KiB.
const COMMIT_LOG: &str = "pg_xact/0FFF";
const COMMIT_LOG_BYTES: usize = 32 * 8192;

impl Postgres {
    /// Starts a server that is about 1,000 transactions before its second wraparound, at the id 2^33. The version must
    /// have client programs.
    ///
    /// # Errors
    /// As [`Postgres::start`].
    pub fn start_near_wraparound(version: PgVersion) -> Result<Postgres> {
        let mut postgres = Postgres::start(version)?;
        let data = postgres.folder().join("data");

        // Rows that are not frozen would seem to come from the future.
        for database in ["postgres", "template1"] {
            postgres.execute(database, "VACUUM FREEZE")?;
        }
        postgres.server.end("INT")?;

        std::fs::write(data.join(COMMIT_LOG), vec![0; COMMIT_LOG_BYTES])?;
        chown_to_server_user(postgres.folder())?;

        let mut words: Vec<_> = as_ordinary_user().iter().map(std::ffi::OsString::from).collect();
        words.push(version.programs()?.join("pg_resetwal").into());
        let next_xid = NEXT_XID.to_string();
        let mut reset = Command::new(&words[0]);
        reset.args(&words[1..]).args(["-e", "1", "-x", &next_xid, "-u", &next_xid]).arg(data);
        cache::run(&mut reset, "install PostgreSQL's `pg_resetwal`")?;

        postgres.restart()?;
        Ok(postgres)
    }
}
