//! Runs MariaDB or MySQL for tests on a free port of 127.0.0.1. SQL goes through the `mariadb` command-line client.

use super::shared::{Address, Shared, keep_running};
use super::supervisor::{ServerSpec, Supervisor};
use super::{cache, free_port};
use anyhow::{Result, anyhow, ensure};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

/// The oldest version of MySQL that postbox is tested on.
pub const MYSQL_VERSION: &str = "8.4";

const INSTALL_HINT: &str = "if MariaDB is not installed, run `apt-get install mariadb-server`";

/// No test crashes a shared server, so its commits need not wait for the disk.
const WITHOUT_FLUSHES: &[&str] = &["--innodb-flush-method=nosync", "--sync-binlog=0", "--innodb-doublewrite=0"];

pub(crate) static SHARED: Shared = Shared::new("MariaDB", || Ok(MariaDb::start_with(WITHOUT_FLUSHES)?.share()));

pub(crate) static SHARED_MYSQL: Shared =
    Shared::new("MySQL", || Ok(MariaDb::start_product(Some(&mysqld()?), WITHOUT_FLUSHES)?.share()));

/// MySQL comes from conda-forge, because Debian does not package it.
pub(super) fn mysqld() -> Result<PathBuf> {
    Ok(cache::conda(&format!("mysql-server={MYSQL_VERSION}"))?.join("mysqld"))
}

/// A running MariaDB or MySQL with the binary log enabled, as is usual in production. Dropping it kills the server and
/// removes its directory.
pub struct MariaDb {
    server: Supervisor,
    port: u16,
}

impl MariaDb {
    /// Starts MariaDB, or MySQL if `TEST_MYSQL` names a MySQL installation directory.
    ///
    /// # Errors
    /// Fails if the server is not installed or does not start.
    pub fn start() -> Result<MariaDb> {
        MariaDb::start_with(&[])
    }

    /// Like [`MariaDb::start`], with more server options, such as `--binlog-format=STATEMENT`.
    ///
    /// # Errors
    /// Fails if the server is not installed or does not start.
    pub fn start_with(options: &[&str]) -> Result<MariaDb> {
        let mysqld = std::env::var_os("TEST_MYSQL").map(|home| Path::new(&home).join("bin/mysqld"));
        MariaDb::start_product(mysqld.as_deref(), options)
    }

    /// Starts this program of MySQL, or else the installed MariaDB.
    fn start_product(mysqld: Option<&Path>, options: &[&str]) -> Result<MariaDb> {
        let mysql = mysqld.map(|program| program.display().to_string());
        let folder = cache::server_folder()?;
        let port = free_port()?;
        let data = format!("--datadir={}", folder.join("data").display());
        // Each server needs its own tmpdir, because a starting server deletes the temporary files that it finds there.
        let tmp = format!("--tmpdir={}", folder.display());

        let mut install = Command::new(mysql.as_deref().unwrap_or("mariadb-install-db"));
        let no_password =
            if mysql.is_some() { "--initialize-insecure" } else { "--auth-root-authentication-method=normal" };
        install.args(["--no-defaults", "--user=root", no_password, &data, &tmp]);
        cache::run(&mut install, INSTALL_HINT)?;

        let program = mysql.as_deref().unwrap_or("mariadbd");
        let port_option = format!("--port={port}");
        // The name is short, because the path of a Unix socket is limited to about 100 bytes.
        let socket = format!("--socket={}", folder.join("s").display());
        // MySQL's X plugin would listen on a fixed port. MariaDB's option makes it match accounts by IP address only.
        let product_option = if mysql.is_some() { "--mysqlx=OFF" } else { "--skip-name-resolve" };
        let rest = ["--user=root", "--bind-address=127.0.0.1", "--server-id=1", "--log-bin=b", product_option];
        let command = [program, "--no-defaults", &data, &tmp, &port_option, &socket].into_iter().chain(rest);
        let command = command.chain(options.iter().copied()).map(ToString::to_string).collect();

        let name = if mysql.is_some() { "MySQL" } else { "MariaDB" };
        let mut server = Supervisor::new(ServerSpec { name: name.into(), command, folder, env: Vec::new() })?;
        server.start(|| run(port, "root", "SELECT 1").is_ok())?;
        Ok(MariaDb { server, port })
    }

    /// Returns the server of [`MariaDb::start`] that all tests of the run share. Each test should create its own database.
    ///
    /// # Panics
    /// If the server does not start.
    pub fn shared() -> &'static MariaDb {
        static ATTACHED: OnceLock<MariaDb> = OnceLock::new();
        ATTACHED.get_or_init(|| MariaDb::attach(&SHARED))
    }

    /// Like [`MariaDb::shared`], for MySQL itself in the version [`MYSQL_VERSION`].
    ///
    /// # Panics
    /// If the server does not start.
    pub fn shared_mysql() -> &'static MariaDb {
        static ATTACHED: OnceLock<MariaDb> = OnceLock::new();
        ATTACHED.get_or_init(|| MariaDb::attach(&SHARED_MYSQL))
    }

    fn share(self) -> Address {
        let address = self.server.address(&[self.port]);
        keep_running(self);
        address
    }

    /// The server may belong to another process of the test run, so the handle is built from its address.
    fn attach(shared: &Shared) -> MariaDb {
        let address = shared.address().expect("no shared server");
        MariaDb { server: Supervisor::attach(&address), port: address.ports[0] }
    }

    /// Creates an empty database with a unique name, and returns the name.
    ///
    /// # Panics
    /// If the server refuses.
    pub fn create_database(&self) -> String {
        let name = crate::unique_name("db"); // MariaDB lets every user into databases named `test_%`
        self.run("root", &format!("CREATE DATABASE {name} CHARACTER SET utf8mb4")).expect("cannot create a database");
        name
    }

    /// The URL of a database, as `root`.
    pub fn url(&self, database: &str) -> String {
        format!("mysql://root@127.0.0.1:{}/{database}", self.port)
    }

    /// The path of the server's Unix socket.
    pub fn socket(&self) -> PathBuf {
        self.server.folder().join("s")
    }

    /// The server's port. The user `root` needs no password.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Runs a script and returns tab-separated rows without a header. Stops at the first error.
    ///
    /// # Errors
    /// The client's message: `ERROR 1062 (23000) at line 3: ..`.
    pub fn run(&self, user: &str, script: &str) -> Result<String> {
        run(self.port, user, script)
    }
}

fn run(port: u16, user: &str, script: &str) -> Result<String> {
    // Tests poll with this client. MySQL offers TLS, which would make each call several times as expensive.
    let mut client = Command::new("mariadb")
        .args(["--no-defaults", "--skip-ssl", "--skip-column-names", "--batch", "--host=127.0.0.1"])
        .args([format!("--port={port}"), format!("--user={user}")])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| anyhow!("cannot run mariadb: {error}; hint: {INSTALL_HINT}"))?;

    // The client may exit before it reads the whole script. Its stderr then has the reason.
    let _ = client.stdin.take().expect("stdin is piped").write_all(script.as_bytes());
    let output = client.wait_with_output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
