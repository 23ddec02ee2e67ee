//! Runs PgBouncer in front of a test PostgreSQL server, on a free port of 127.0.0.1.

use super::postgres::{as_ordinary_user, chown_to_server_user};
use super::supervisor::{ServerSpec, Supervisor};
use super::{cache, free_port, wire};
use anyhow::{Result, ensure};
use std::fmt::Write;

/// A running pooler. Dropping it kills it and removes its folder.
pub struct PgBouncer {
    _server: Supervisor,
    port: u16,
}

pub(super) fn program() -> Result<&'static str> {
    let program = "/usr/sbin/pgbouncer";
    ensure!(
        std::path::Path::new(program).exists(),
        "PgBouncer is not installed; hint: run `apt-get install pgbouncer`"
    );
    Ok(program)
}

impl PgBouncer {
    /// Starts a pooler for all databases of the server at `server_port`, with `mode` as its `pool_mode`.
    ///
    /// # Errors
    /// Fails if PgBouncer is not installed or does not start.
    pub fn start(server_port: u16, mode: &str) -> Result<PgBouncer> {
        PgBouncer::launch(server_port, mode, None)
    }

    /// Starts a pooler in session mode that requires this password from the user `postgres`.
    ///
    /// # Errors
    /// See [`PgBouncer::start`].
    pub fn start_with_password(server_port: u16, password: &str) -> Result<PgBouncer> {
        PgBouncer::launch(server_port, "session", Some(password))
    }

    fn launch(server_port: u16, mode: &str, password: Option<&str>) -> Result<PgBouncer> {
        let (folder, port) = (cache::server_folder()?, free_port()?);
        let settings = folder.join("pgbouncer.ini");
        let mut text = format!("[databases]\n* = host=127.0.0.1 port={server_port} user=postgres\n[pgbouncer]\n");
        write!(text, "pool_mode = {mode}\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n")?;
        write!(text, "unix_socket_dir =\ndefault_pool_size = 10\n")?;
        let users = folder.join("users.txt");
        std::fs::write(&users, format!("\"postgres\" \"{}\"\n", password.unwrap_or_default()))?;
        let method = if password.is_some() { "scram-sha-256" } else { "any" };
        writeln!(text, "auth_type = {method}\nauth_file = {}", users.display())?;
        writeln!(text, "ignore_startup_parameters = extra_float_digits")?; // sqlx and JDBC send it
        std::fs::write(&settings, text)?;
        let mut command: Vec<String> = as_ordinary_user().iter().map(ToString::to_string).collect();
        command.extend([program()?.into(), settings.display().to_string()]);
        let mut server = Supervisor::new(ServerSpec { name: "PgBouncer".into(), command, folder, env: Vec::new() })?;
        chown_to_server_user(server.folder())?;
        server.start(|| match password {
            Some(_) => std::net::TcpStream::connect(("127.0.0.1", port)).is_ok(),
            None => wire::postgres(port, "postgres", "SELECT 1").is_ok(),
        })?;
        Ok(PgBouncer { _server: server, port })
    }

    /// Runs SQL through the pooler. See [`super::Postgres::execute`].
    ///
    /// # Errors
    /// Returns the pooler's error, or the server's error with its SQLSTATE.
    pub fn execute(&self, database: &str, sql: &str) -> Result<Vec<Vec<Option<String>>>> {
        wire::postgres(self.port, database, sql)
    }

    /// Its port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The URL that reaches `database` through the pooler.
    pub fn url(&self, database: &str) -> String {
        format!("postgres://postgres@127.0.0.1:{}/{database}", self.port)
    }
}
