//! Runs PostgreSQL for tests on a free port of 127.0.0.1, with a temporary data directory. The user `postgres` needs no
//! password.

mod disk;
mod upgrade;
mod version;
mod wraparound;

pub use disk::FILL_DISK;
pub use version::PgVersion;

use super::supervisor::{ServerSpec, Supervisor};
use super::{cache, free_port, wire};
use anyhow::{Context, Result, ensure};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// A locale with UTF-8 that the system is sure to have.
const LOCALE: &str = if cfg!(target_os = "macos") { "en_US.UTF-8" } else { "C.UTF-8" };

impl PgVersion {
    /// Returns the cached output of `initdb`, which each new server copies.
    pub(super) fn template(self) -> Result<PathBuf> {
        cache::once(&format!("initdb-{}", self.number()), |folder| {
            chown_to_server_user(folder)?;
            self.initdb(&folder.join("data"))
        })
    }

    fn initdb(self, data: &Path) -> Result<()> {
        let mut words = as_ordinary_user().to_vec();
        let initdb = self.programs()?.join("initdb").display().to_string();
        words.push(&initdb);

        let mut command = Command::new(words[0]);
        command.args(&words[1..]).arg("-D").arg(data);
        command.args(["-U", "postgres", "-A", "trust", "--no-sync", "-E", "UTF8", "--locale", LOCALE]);
        cache::run(&mut command, "if permission was denied, set POSTBOX_CACHE to a directory that all users can access")
    }
}

// 65534 is the id of the user `nobody` and of its group.
const NAMESPACE: &[&str] = &["unshare", "--user", "--map-user=65534", "--map-group=65534"];
const NOBODY: &[&str] = &["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"];

/// Returns a command prefix that drops root, because PostgreSQL refuses to run as root.
///
/// A user namespace is preferred, since files then stay owned by root. Where namespaces are not allowed (most
/// containers), the server runs as `nobody` and its files need `chown_to_server_user`.
pub(super) fn as_ordinary_user() -> &'static [&'static str] {
    static PREFIX: OnceLock<&[&str]> = OnceLock::new();
    PREFIX.get_or_init(|| {
        let run = |words: &[&str]| Command::new(words[0]).args(&words[1..]).output();
        if !run(&["id", "-u"]).is_ok_and(|o| o.stdout == b"0\n") {
            return &[];
        }

        let has_namespaces = run(&[NAMESPACE, &["true"]].concat()).is_ok_and(|o| o.status.success());
        if has_namespaces { NAMESPACE } else { NOBODY }
    })
}

/// Transfers ownership of a directory to the user that runs the server.
pub(super) fn chown_to_server_user(folder: &Path) -> Result<()> {
    if as_ordinary_user() != NOBODY {
        return Ok(());
    }
    cache::run(Command::new("chown").args(["-R", "65534:65534"]).arg(folder), "see the output of `chown`")
}

/// Options for starting a PostgreSQL server.
#[derive(Clone, Debug, Default)]
pub struct PgOptions {
    /// Enable for benchmarks and tests that need real flushes. Off by default, because tests crash servers with signals
    /// and the page cache survives those.
    pub fsync: bool,
    /// Further settings, as in postgresql.conf.
    pub extra: Vec<(String, String)>,
}

/// A running server. Dropping it kills it and removes its folder.
pub struct Postgres {
    server: Supervisor,
    port: u16,
    version: PgVersion,
}

impl Postgres {
    /// Starts a dedicated server with the default options.
    ///
    /// # Errors
    /// Fails with an installation hint if a program is missing, or with the server's log if it does not start.
    pub fn start(version: PgVersion) -> Result<Postgres> {
        Postgres::start_with(version, &PgOptions::default())
    }

    /// See [`Postgres::start`].
    pub fn start_with(version: PgVersion, options: &PgOptions) -> Result<Postgres> {
        Postgres::start_under(&[], version, options)
    }

    /// Starts the server under a program such as a profiler. `tool` has that program and its arguments.
    ///
    /// # Errors
    /// As [`Postgres::start`].
    pub fn start_under(tool: &[&str], version: PgVersion, options: &PgOptions) -> Result<Postgres> {
        let template = version.template()?;
        let port = free_port()?;
        let mut server = Postgres::prepare_under(tool, version, port, options)?;

        let mut copy = Command::new("cp");
        copy.arg("-a").arg(template.join("data")).arg(server.folder().join("data"));
        cache::run(&mut copy, "check for a full disk")?;
        chown_to_server_user(server.folder())?;

        server.start(|| is_ready(port))?;
        Ok(Postgres { server, port, version })
    }

    /// Starts a server with a system identifier of its own. All others share that of their version's template.
    ///
    /// # Errors
    /// As [`Postgres::start`].
    pub fn start_new_cluster(version: PgVersion) -> Result<Postgres> {
        let port = free_port()?;
        let mut server = Postgres::prepare(version, port, &PgOptions::default())?;

        chown_to_server_user(server.folder())?;
        version.initdb(&server.folder().join("data"))?;

        server.start(|| is_ready(port))?;
        Ok(Postgres { server, port, version })
    }

    /// Starts a streaming-replication standby of this server, whose version must have client programs. It listens on
    /// `port`, for example the port of a stopped server, or on a free port if `None`.
    ///
    /// # Errors
    /// As [`Postgres::start`].
    pub fn standby(&self, port: Option<u16>) -> Result<Postgres> {
        let version = self.version;
        let port = port.map_or_else(free_port, Ok)?;
        let mut server = Postgres::prepare(version, port, &PgOptions::default())?;

        let mut words = as_ordinary_user().to_vec();
        let program = version.programs()?.join("pg_basebackup").display().to_string();
        words.push(&program);
        chown_to_server_user(server.folder())?;
        let mut copy = Command::new(words[0]);
        copy.args(&words[1..]).args(["-h", "127.0.0.1", "-U", "postgres"]);
        copy.args(["-R", "-X", "stream", "--checkpoint=fast", "--no-sync"]);
        copy.args(["-p", &self.port.to_string(), "-D"]).arg(server.folder().join("data"));
        cache::run(&mut copy, "install PostgreSQL's client programs")?;

        server.start(|| is_ready(port))?;
        Ok(Postgres { server, port, version })
    }

    /// Like [`Postgres::standby`], for versions that have no `pg_basebackup`. This server restarts, because its files are
    /// copied while it is down.
    ///
    /// # Errors
    /// As [`Postgres::start`].
    pub fn standby_from_copy(&mut self, options: &PgOptions) -> Result<Postgres> {
        let mut options = options.clone();
        let primary = format!("host=127.0.0.1 port={} user=postgres dbname=postgres", self.port);
        options.extra.push(("primary_conninfo".into(), primary));

        let mut standby = self.copy_files(&options)?;
        let data = standby.folder().join("data");

        // `pg_basebackup` leaves out the primary's replication slots too.
        std::fs::remove_dir_all(data.join("pg_replslot"))?;
        std::fs::create_dir(data.join("pg_replslot"))?;
        std::fs::write(data.join("standby.signal"), "")?;
        chown_to_server_user(standby.folder())?;

        standby.restart()?;
        Ok(standby)
    }

    /// Starts an independent server on a copy of this one's files, as a provider's clone does. This server restarts.
    ///
    /// # Errors
    /// As [`Postgres::start`].
    pub fn clone_disk(&mut self) -> Result<Postgres> {
        let mut clone = self.copy_files(&PgOptions::default())?;
        clone.restart()?;
        Ok(clone)
    }

    /// Returns a server that is not started yet, with a copy of this one's files.
    fn copy_files(&mut self, options: &PgOptions) -> Result<Postgres> {
        let port = free_port()?;
        let server = Postgres::prepare(self.version, port, options)?;
        let data = server.folder().join("data");

        // SIGINT requests PostgreSQL's fast shutdown, which does not wait for clients to disconnect.
        self.server.end("INT")?;
        cache::run(Command::new("cp").arg("-a").arg(self.folder().join("data")).arg(data), "check for a full disk")?;
        self.restart()?;

        chown_to_server_user(server.folder())?;
        Ok(Postgres { server, port, version: self.version })
    }

    fn prepare(version: PgVersion, port: u16, options: &PgOptions) -> Result<Supervisor> {
        Postgres::prepare_under(&[], version, port, options)
    }

    fn prepare_under(tool: &[&str], version: PgVersion, port: u16, options: &PgOptions) -> Result<Supervisor> {
        let bin = version.programs()?;
        let folder = cache::server_folder()?;
        Supervisor::new(ServerSpec {
            name: format!("PostgreSQL {}", version.number()),
            command: command(&[as_ordinary_user(), tool].concat(), &bin, &folder, port, options),
            folder,
            env: Vec::new(),
        })
    }

    /// Returns this process's server of that version. Under `cargo test` other tests use it too, so each test should
    /// create its own database.
    ///
    /// # Panics
    /// If the server does not start.
    pub fn shared(version: PgVersion) -> &'static Postgres {
        static SHARED: [OnceLock<Postgres>; PgVersion::SUPPORTED.len()] =
            [const { OnceLock::new() }; PgVersion::SUPPORTED.len()];
        // JIT compilation takes longer than the tests' inspection queries run. The relay disables it in its own
        // sessions.
        let options = PgOptions { extra: vec![("jit".into(), "off".into())], ..PgOptions::default() };
        SHARED[version as usize]
            .get_or_init(|| Postgres::start_with(version, &options).expect("cannot start PostgreSQL"))
    }

    pub fn host(&self) -> &'static str {
        "127.0.0.1"
    }

    pub fn version(&self) -> PgVersion {
        self.version
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// The server's process id.
    pub fn pid(&self) -> u32 {
        self.server.pid()
    }

    /// The directory with the server's data and log. It is removed when the server is dropped.
    pub fn folder(&self) -> &Path {
        self.server.folder()
    }

    /// The URL of the database `postgres`, as superuser.
    pub fn admin_url(&self) -> String {
        self.url("postgres")
    }

    /// The URL of a database, as superuser.
    pub fn url(&self, database: &str) -> String {
        format!("postgres://postgres@127.0.0.1:{}/{database}", self.port)
    }

    /// Creates an empty database and returns its URL.
    ///
    /// # Panics
    /// If CREATE DATABASE fails.
    pub fn create_database(&self) -> String {
        self.create_database_with("")
    }

    /// Like `create_database`, but appends `clauses` to the statement, for example
    /// `TEMPLATE template0 ENCODING 'LATIN1' LOCALE 'C'`.
    ///
    /// # Panics
    /// If CREATE DATABASE fails.
    pub fn create_database_with(&self, clauses: &str) -> String {
        static NEXT: AtomicU32 = AtomicU32::new(1);
        let name = format!("test_{}", NEXT.fetch_add(1, Relaxed));

        // Copying the files takes a fraction of the default strategy's time. PostgreSQL 14 always copies them.
        let version = std::fs::read_to_string(self.folder().join("data/PG_VERSION")).unwrap_or_default();
        let has_strategies = version.trim().parse().is_ok_and(|major: u32| major >= 15);
        let strategy = if has_strategies { "STRATEGY FILE_COPY" } else { "" };

        let statement = format!("CREATE DATABASE {name} {clauses} {strategy}");
        self.execute("postgres", &statement).expect("cannot create a database");
        self.url(&name)
    }

    /// Runs SQL as superuser on a new connection and returns the rows as text. Use it for setup and inspection without
    /// a driver.
    ///
    /// # Errors
    /// Returns the server's error with its SQLSTATE.
    pub fn execute(&self, database: &str, sql: &str) -> Result<Vec<Vec<Option<String>>>> {
        wire::postgres(self.port, database, sql)
    }

    /// Shuts the server down cleanly, rolling back open transactions, and removes its directory.
    ///
    /// # Errors
    /// Fails if the server does not exit cleanly.
    pub fn stop(mut self) -> Result<()> {
        let code = self.server.end("INT")?;
        ensure!(code == 0, "PostgreSQL exited with code {code}:\n{}", self.server.log_tail());
        self.server.finish()
    }

    /// Sends SIGKILL to the server and its children. Use `restart` to start it again.
    pub fn crash(&mut self) -> Result<()> {
        self.server.kill()
    }

    /// Restarts the server with the same port and data. A running server is first shut down cleanly.
    pub fn restart(&mut self) -> Result<()> {
        if self.server.running() {
            self.server.end("INT").context("cannot stop PostgreSQL")?;
        }
        let port = self.port;
        self.server.start(|| is_ready(port))
    }
}

fn is_ready(port: u16) -> bool {
    wire::postgres(port, "postgres", "SELECT 1").is_ok()
}

fn command(run_as: &[&str], bin: &Path, folder: &Path, port: u16, options: &PgOptions) -> Vec<String> {
    let mut command: Vec<String> = run_as.iter().map(ToString::to_string).collect();
    command.extend([
        bin.join("postgres").display().to_string(),
        "-D".into(),
        folder.join("data").display().to_string(),
    ]);

    let mut settings = vec![
        ("listen_addresses".into(), "127.0.0.1".into()),
        ("port".into(), port.to_string()),
        ("unix_socket_directories".into(), ".".into()), // in the data directory
        ("wal_level".into(), "logical".into()),
        ("max_prepared_transactions".into(), "20".into()),
        ("dynamic_shared_memory_type".into(), "mmap".into()), // a killed server would leave its files in /dev/shm
        ("fsync".into(), if options.fsync { "on" } else { "off" }.into()),
    ];
    settings.extend(options.extra.iter().cloned());

    for (name, value) in settings {
        command.extend(["-c".into(), format!("{name}={value}")]);
    }
    command
}
