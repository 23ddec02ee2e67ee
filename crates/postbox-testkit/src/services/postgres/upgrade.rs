//! Runs `pg_upgrade` on a test server, for tests of an outbox after a cluster upgrade.

use super::{Postgres, as_ordinary_user, chown_to_server_user};
use crate::services::{cache, free_port};
use anyhow::{Context, Result, ensure};
use std::fs::{create_dir, remove_dir_all, rename};
use std::process::Command;

impl Postgres {
    /// Stops the server, migrates it to a new cluster with `pg_upgrade`, and starts that cluster on the same port. Both
    /// clusters have the same version: `pg_upgrade` performs the same steps as between versions.
    ///
    /// # Errors
    /// Returns the output of `pg_upgrade` if it fails.
    pub fn upgrade(&mut self) -> Result<()> {
        // SIGINT is PostgreSQL's fast shutdown, which does not wait for clients. `pg_upgrade` needs a clean stop.
        let code = self.server.end("INT")?;
        ensure!(code == 0, "PostgreSQL did not shut down cleanly:\n{}", self.server.log_tail());

        let folder = self.folder().to_owned();
        let version = self.version;
        let bin = version.programs()?;
        let path = |name: &str| folder.join(name);

        if path("upgrade").exists() {
            // A previous upgrade has left these folders.
            remove_dir_all(path("upgrade"))?;
            remove_dir_all(path("old"))?;
        }
        create_dir(path("upgrade"))?;
        chown_to_server_user(&folder)?;
        // A real upgrade changes the system identifier. A copy of the test servers' template cluster would keep it.
        version.initdb(&path("new"))?;

        // `pg_upgrade` refuses to run as root.
        let mut words: Vec<_> = as_ordinary_user().iter().map(std::ffi::OsString::from).collect();
        words.push(bin.join("pg_upgrade").into());
        let mut upgrade = Command::new(&words[0]);
        upgrade.args(&words[1..]).current_dir(path("upgrade")).args(["-U", "postgres", "--no-sync"]);
        upgrade.arg("-b").arg(&bin).arg("-B").arg(&bin).arg("-d").arg(path("data")).arg("-D").arg(path("new"));
        // It starts both clusters temporarily, and its default port would collide with that of a parallel test.
        upgrade.args(["-p", &free_port()?.to_string(), "-P", &free_port()?.to_string()]);
        cache::run(&mut upgrade, "install PostgreSQL's `pg_upgrade`")?;

        rename(path("data"), path("old")).context("cannot swap the data directories")?;
        rename(path("new"), path("data")).context("cannot swap the data directories")?;
        self.restart()
    }
}
