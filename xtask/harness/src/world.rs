//! The temporary environment for crash and benchmark runs: PostgreSQL with a migrated database, Kafka with a
//! topic, and the `postbox` binary. The servers use free local ports.
//!
//! The harness uses postbox only as a user would: through its binary, tables and topic.

use crate::relay::Relay;
use crate::{builds, shell};
use anyhow::{Context, Result, ensure};
use postbox_testkit::services::{Kafka, KafkaOptions, PgBouncerPair, PgOptions, PgVersion, Postgres};
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;
use tokio_postgres::{Client, NoTls};

/// Matches the partition count of the third-party benchmarks used for comparison.
pub(crate) const PARTITIONS: i32 = 6;
pub(crate) const TOPIC: &str = "events";
/// The topic for events from the in-memory source. It is not audited.
pub(crate) const MEMORY_TOPIC: &str = "memory";

pub(crate) struct World {
    pub(crate) postgres: Postgres,
    /// A synchronous standby of `postgres`.
    pub(crate) standby: Option<Postgres>,
    pub(crate) kafka: Vec<Kafka>,
    pooler: Option<PgBouncerPair>,
    binary: PathBuf,
    folder: TempDir,
    database: String,
    url: String,
    setup: Setup,
}

/// How the servers run.
#[derive(Clone, Copy, Default)]
pub(crate) struct Setup {
    /// Gives Kafka its full JIT and a 1 GB heap, and prevents PostgreSQL checkpoints during a run.
    pub(crate) bench: bool,
    /// With `bench`: PostgreSQL still takes its default checkpoints, after which it writes whole pages to the WAL.
    pub(crate) checkpoints: bool,
    /// Loads `pg_stat_statements`, which adds a small overhead.
    pub(crate) statements: bool,
    /// Makes PostgreSQL record the time of each commit.
    pub(crate) commit_times: bool,
    /// Lines of `postbox.toml` for `[relay]`.
    pub(crate) relay: &'static str,
    /// Lines for `[stream.main]`.
    pub(crate) stream: &'static str,
    /// Three brokers instead of one.
    pub(crate) cluster: bool,
    /// Starts a PostgreSQL standby for failover.
    pub(crate) standby: bool,
    /// Gives `postbox` only the URL of two PgBouncer processes in transaction mode.
    pub(crate) pooler: bool,
}

impl World {
    /// Builds the binary, starts the servers, migrates a fresh database and makes the topic.
    pub(crate) fn start(setup: Setup) -> Result<World> {
        // An optimized harness has built the relay with all connectors already.
        // Both are release builds, because `false` stands for `is_debug`.
        let binary = if cfg!(debug_assertions) { builds::default_relay()? } else { builds::full_relay(false)? };

        eprintln!("starting PostgreSQL (fsync on) and Kafka");
        let postgres = start_postgres(setup)?;
        let kafka = if setup.cluster {
            Vec::from(Kafka::cluster()?)
        } else {
            vec![Kafka::start_with(&KafkaOptions { bench_jit: setup.bench, ..KafkaOptions::default() })?]
        };
        for topic in [TOPIC, MEMORY_TOPIC] {
            kafka[0].create_topic(topic, PARTITIONS as u32, &[])?;
        }

        let database = postgres.create_database().rsplit('/').next().unwrap_or_default().to_owned();
        let standby = setup.standby.then(|| standby(&postgres, None)).transpose()?;
        // The URL names both servers, and `target_session_attrs` selects whichever is the primary.
        let hosts = std::iter::once(&postgres).chain(&standby).map(|server| format!("127.0.0.1:{}", server.port()));
        let hosts = hosts.collect::<Vec<_>>().join(",");
        let url = format!("postgres://postgres@{hosts}/{database}?sslmode=disable&target_session_attrs=read-write");

        // These poolers hand out their server sessions in rotation, which exposes any reliance on session state.
        let pooler = setup.pooler.then(|| PgBouncerPair::start(postgres.port())).transpose()?;
        let pooled_url = pooler.as_ref().map(|pooler| pooler.url(&database));

        let folder = tempfile::tempdir()?;
        let world = World { postgres, standby, kafka, pooler, binary, folder, database, url, setup };
        world.configure("postbox.toml", pooled_url.as_ref().unwrap_or(&world.url), TOPIC)?;
        world.run_postbox(&["migrate"])?;
        Ok(world)
    }

    fn configure(&self, file: &str, url: &str, topic: &str) -> Result<()> {
        let Setup { relay, stream, .. } = self.setup;
        let brokers = self.bootstrap();
        let config = format!(
            "[source]\nurl = \"{url}\"\n[relay]\n{relay}\n\
             [stream.main]\nsink = \"kafka\"\nroutes = [{{ topic = \"{topic}\" }}]\n{stream}\n\
             [stream.main.kafka]\nbrokers = \"{brokers}\"\n"
        );
        Ok(std::fs::write(self.folder.path().join(file), config)?)
    }

    /// A `postbox` command that uses this environment's configuration.
    pub(crate) fn postbox(&self, args: &[&str]) -> Command {
        postbox(&self.binary, self.folder.path(), args)
    }

    /// Runs a `postbox` command. Its output goes to stderr, because stdout is reserved for JSON results.
    pub(crate) fn run_postbox(&self, args: &[&str]) -> Result<()> {
        let mut command = self.postbox(args);
        command.stdout(std::io::stderr());
        shell::run(command)
    }

    /// Starts a relay that logs to the file `log`. It keeps its default name, which is unique per process.
    pub(crate) fn relay(&self, log: &str) -> Result<Relay> {
        let command = self.postbox(&["relay"]);
        Relay::spawn(command, self.folder.path().join(format!("{log}.log")))
    }

    /// Starts a relay that generates events in memory and sends them to `MEMORY_TOPIC`. This measures the engine and
    /// sink without a database.
    pub(crate) fn relay_from_memory(&self, events: u64) -> Result<Relay> {
        self.configure("memory.toml", &format!("memory:{events}"), MEMORY_TOPIC)?;
        Relay::spawn(self.postbox(&["relay", "--config", "memory.toml"]), self.folder.path().join("memory.log"))
    }

    /// Fails if postbox has left a setting, a lock or other state in a session of the poolers.
    pub(crate) fn require_clean_sessions(&self) -> Result<()> {
        let Some(pooler) = &self.pooler else { return Ok(()) };

        let leftovers = pooler.leftovers(&self.database)?;
        ensure!(leftovers.is_empty(), "the poolers' sessions are not clean: {leftovers:?}");
        eprintln!("every session of the poolers is clean");
        Ok(())
    }

    /// The bootstrap addresses of all brokers.
    pub(crate) fn bootstrap(&self) -> String {
        self.kafka.iter().map(Kafka::bootstrap).collect::<Vec<_>>().join(",")
    }

    /// Kills the primary, promotes the standby, and starts a new standby on the old primary's port, so the URL stays valid.
    pub(crate) fn fail_over(&mut self) -> Result<()> {
        let promoted = self.standby.take().context("there is no standby")?;
        let mut old = std::mem::replace(&mut self.postgres, promoted);
        old.crash()?;
        self.postgres.execute("postgres", "SELECT pg_promote()")?;

        let port = old.port();
        drop(old);
        self.standby = Some(standby(&self.postgres, Some(port))?);
        Ok(())
    }

    /// Connects to the database.
    pub(crate) async fn connect(&self) -> Result<Client> {
        connect(&self.url).await
    }

    pub(crate) fn url(&self) -> &str {
        &self.url
    }
}

/// Starts the installed PostgreSQL with fsync on.
pub(crate) fn start_postgres(setup: Setup) -> Result<Postgres> {
    let mut extra = vec![];
    if setup.bench {
        // Restore PostgreSQL's default. Test servers allow prepared transactions, and then writers do not wake an
        // idle relay.
        extra.push(("max_prepared_transactions", "0"));
        extra.push(("shared_buffers", "512MB"));
    }
    if setup.bench && !setup.checkpoints {
        extra.extend([("max_wal_size", "16GB"), ("checkpoint_timeout", "1h")]);
    }
    if setup.statements {
        extra.push(("shared_preload_libraries", "pg_stat_statements"));
    }
    if setup.commit_times {
        extra.push(("track_commit_timestamp", "on"));
    }

    let extra = extra.into_iter().map(|(k, v)| (k.to_string(), v.to_string())).collect();
    Postgres::start_with(PgVersion::installed(), &PgOptions { fsync: true, extra })
}

/// A `postbox` command that uses the configuration in `folder`.
pub(crate) fn postbox(binary: &Path, folder: &Path, args: &[&str]) -> Command {
    // The parent-death signal makes the kernel kill the relay however the harness exits.
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "--"]).arg(binary).args(args);
    command.current_dir(folder).env("RUST_BACKTRACE", "0").env_remove("DATABASE_URL");
    command
}

/// Starts a synchronous standby. ALTER SYSTEM stores the setting in the data directory, so later standbys inherit it.
fn standby(primary: &Postgres, port: Option<u16>) -> Result<Postgres> {
    let standby = primary.standby(port)?;
    primary.execute("postgres", "ALTER SYSTEM SET synchronous_standby_names = '*'")?;
    primary.execute("postgres", "SELECT pg_reload_conf()")?;
    Ok(standby)
}

/// Connects to `url` and spawns the task that drives the connection.
pub(crate) async fn connect(url: &str) -> Result<Client> {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await.context("cannot connect to PostgreSQL")?;
    tokio::spawn(connection);
    Ok(client)
}
