//! Runs PostgreSQL on a small private file system, for disk-full tests.

use super::{NAMESPACE, PgOptions, PgVersion, Postgres, command, is_ready};
use crate::services::supervisor::{ServerSpec, Supervisor};
use crate::services::{cache, free_port};
use anyhow::{Context, Result};
use std::path::PathBuf;

/// SQL that fills the disk of a server started with [`Postgres::on_a_disk_of`]. A transaction that runs it still has
/// enough WAL space to commit.
///
/// `cat` consumes the output of `COPY`, and `true` hides the failure with which `dd` ends on the full disk.
pub const FILL_DISK: &str =
    "COPY (SELECT) TO PROGRAM 'cat > /dev/null; dd if=/dev/zero bs=4k >> ../ballast 2> /dev/null; true'";

/// Mounts a tmpfs that only this server sees, then runs the server in a restart loop as a service manager would.
/// PostgreSQL exits when it cannot write WAL, and cannot start until space is freed.
///
/// The arguments are the size in megabytes, the mount point, the data directory to copy, and the server's command.
const SCRIPT: &str = r#"mount -t tmpfs -o size="$1"m none "$2" && cp -a "$3" "$2" && shift 3 || exit
while :; do "$@"; sleep 0.1; done"#;

impl Postgres {
    /// Starts a server on a disk of the given size, of which an empty cluster uses 40 MB. The server restarts
    /// automatically, so do not call `crash` or `restart` on it.
    ///
    /// # Errors
    /// Fails like [`Postgres::start`], or if this machine does not allow mounts in a user namespace.
    pub fn on_a_disk_of(megabytes: u32) -> Result<Postgres> {
        let version = PgVersion::installed();
        let port = free_port()?;
        let template = version.template()?;
        let folder = cache::server_folder()?;

        let mut words: Vec<String> =
            ["unshare", "--user", "--map-root-user", "--mount", "sh", "-c", SCRIPT, "sh"].map(str::to_owned).into();
        words.extend([
            megabytes.to_string(),
            folder.display().to_string(),
            template.join("data").display().to_string(),
        ]);
        // Mounting needs root, but PostgreSQL refuses to run as root. `NAMESPACE` makes it the user `nobody`.
        words.extend(command(NAMESPACE, &version.programs()?, &folder, port, &PgOptions::default()));

        let name = format!("PostgreSQL on a disk of {megabytes} MB");
        let mut server = Supervisor::new(ServerSpec { name, command: words, folder, env: Vec::new() })?;
        server.start(|| is_ready(port))?;
        Ok(Postgres { server, port, version })
    }

    /// Frees the space that [`FILL_DISK`] used.
    ///
    /// # Errors
    /// Fails if the disk was not filled.
    pub fn free_disk(&self) -> Result<()> {
        std::fs::remove_file(self.ballast()).context("cannot remove the file that fills the disk")
    }

    /// The path of the filler file. It goes through `/proc` because the disk is mounted only in the server's namespace.
    fn ballast(&self) -> PathBuf {
        let folder = self.folder().strip_prefix("/").expect("the server directory is an absolute path");
        PathBuf::from(format!("/proc/{}/root", self.pid())).join(folder).join("ballast")
    }
}
