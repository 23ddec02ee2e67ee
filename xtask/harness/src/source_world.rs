//! The environment for crash runs and benchmarks of the table, event store, WAL and MySQL sources. Successive runs share one
//! Kafka broker and one server per database. Each run gets new tables and a new topic.
//!
//! A source is where the relay reads events. The textbook loop is the simple polling relay that benchmarks use as a
//! baseline.

mod catalog;
mod session;

pub(crate) use catalog::{SOURCES, Shape, Source};
pub(crate) use session::{Database, Session, log_in_as};

use crate::relay::Relay;
use crate::shell;
use crate::world::{self, Setup, postbox};
use anyhow::{Result, ensure};
use postbox_testkit::services::{Kafka, KafkaOptions, MariaDb, Postgres};
use std::path::{Path, PathBuf};
use tempfile::TempDir;

pub(crate) struct SourceWorld {
    pub(crate) kafka: Kafka,
    /// Each database server starts on first use.
    postgres: Option<Postgres>,
    mysql: Option<MariaDb>,
    pub(crate) binary: PathBuf,
    pub(crate) setup: Setup,
    topics: usize,
}

/// One run's empty, migrated source and its topic. The next call to [`SourceWorld::deploy`] drops the tables.
pub(crate) struct Deployment {
    pub(crate) source: Source,
    pub(crate) url: String,
    pub(crate) bootstrap: String,
    pub(crate) topic: String,
    pub(crate) session: Session,
    binary: PathBuf,
    pub(crate) folder: TempDir,
}

/// The program that runs the textbook loop, and its subcommand if it has one.
pub(crate) struct Textbook {
    program: PathBuf,
    subcommand: Option<&'static str>,
}

impl Textbook {
    /// A smoke test runs the loop in the debug harness. The optimized loop is built together with the optimized harness.
    pub(crate) fn find(is_smoke_test: bool) -> Result<Textbook> {
        if is_smoke_test {
            return Ok(Textbook { program: shell::target().join("debug/xtask-harness"), subcommand: Some("textbook") });
        }

        let program = std::env::current_exe()?.with_file_name("textbook");
        ensure!(program.is_file(), "{} is missing; hint: cargo build --release -p xtask-textbook", program.display());
        Ok(Textbook { program, subcommand: None })
    }
}

impl SourceWorld {
    pub(crate) fn start(binary: &Path, setup: Setup) -> Result<SourceWorld> {
        eprintln!("starting Kafka");
        let kafka = Kafka::start_with(&KafkaOptions { bench_jit: setup.bench, ..KafkaOptions::default() })?;
        Ok(SourceWorld { kafka, postgres: None, mysql: None, binary: binary.into(), setup, topics: 0 })
    }

    /// Creates the application's table and a topic, writes the relay's configuration, and runs `postbox migrate`.
    pub(crate) async fn deploy(&mut self, source: Source, partitions: i32) -> Result<Deployment> {
        let url = self.reset(source.database)?;
        let mut session = Session::connect(source.database, &url).await?;
        for statement in source.definition() {
            session.execute(statement).await?;
        }

        let topic = self.create_topic(source.name, partitions)?;
        let bootstrap = self.kafka.bootstrap();
        let config = format!(
            "[source]\nurl = \"{url}\"\n{}\n[relay]\n{}\n\
             [stream.main]\nsink = \"kafka\"\nroutes = [{{ topic = \"{topic}\" }}]\n\
             [stream.main.kafka]\nbrokers = \"{bootstrap}\"\n",
            source.config(),
            self.setup.relay
        );

        let folder = tempfile::tempdir()?;
        std::fs::write(folder.path().join("postbox.toml"), config)?;
        shell::output(postbox(&self.binary, folder.path(), &["migrate"]))?;
        Ok(Deployment { source, url, bootstrap, topic, session, binary: self.binary.clone(), folder })
    }

    /// Creates a topic whose name starts with `prefix`.
    pub(crate) fn create_topic(&mut self, prefix: &str, partitions: i32) -> Result<String> {
        self.topics += 1;
        let topic = format!("{prefix}-{}", self.topics);
        self.kafka.create_topic(&topic, partitions as u32, &[])?;
        Ok(topic)
    }

    /// Removes the previous run's tables, creates the empty schema `app`, and returns the database's URL.
    fn reset(&mut self, database: Database) -> Result<String> {
        match database {
            Database::Postgres => {
                let server = match &mut self.postgres {
                    Some(server) => server,
                    empty => empty.insert(world::start_postgres(self.setup)?),
                };

                // A database cannot be dropped while a replication slot of it has a reader. This waits up to 60 s for
                // each to exit.
                server
                    .execute("postgres", "SELECT pg_terminate_backend(active_pid, 60000) FROM pg_replication_slots")?;
                server.execute("postgres", "DROP DATABASE IF EXISTS shop WITH (FORCE)")?;
                server.execute("postgres", "CREATE DATABASE shop")?;
                server.execute("shop", "CREATE SCHEMA app")?;
                Ok(format!("postgres://postgres@127.0.0.1:{}/shop?sslmode=disable", server.port()))
            }
            Database::Mysql => {
                let server = match &mut self.mysql {
                    Some(server) => server,
                    empty => empty.insert(MariaDb::start()?),
                };

                let script = "DROP DATABASE IF EXISTS postbox; DROP DATABASE IF EXISTS app; CREATE DATABASE app";
                server.run("root", script)?;
                Ok(server.url("app"))
            }
        }
    }
}

impl Deployment {
    /// Starts a relay that logs to a file called `log`.
    pub(crate) fn relay(&self, log: &str) -> Result<Relay> {
        self.spawn(&self.binary, &["relay"], log)
    }

    /// Starts a relay with a further environment variable, which is given as `NAME=VALUE`.
    pub(crate) fn relay_with(&self, variable: &str, log: &str) -> Result<Relay> {
        self.spawn("env".as_ref(), &[variable, &self.binary.display().to_string(), "relay"], log)
    }

    /// Starts the textbook loop in place of the relay.
    pub(crate) fn textbook(&self, Textbook { program, subcommand }: &Textbook) -> Result<Relay> {
        let args = [&self.url, &self.bootstrap, &self.topic].map(String::as_str);
        self.spawn(program, &Vec::from_iter(subcommand.iter().copied().chain(args)), "textbook")
    }

    /// Starts another program in place of the relay.
    pub(crate) fn spawn(&self, program: &Path, args: &[&str], log: &str) -> Result<Relay> {
        Relay::spawn(postbox(program, self.folder.path(), args), self.folder.path().join(format!("{log}.log")))
    }

    /// Counts the rows that are neither marked as done nor deleted. Zero for a source without such a step.
    pub(crate) async fn pending(&mut self) -> Result<u64> {
        let Some(predicate) = self.source.pending() else { return Ok(0) };
        self.session.number(&format!("SELECT count(*) FROM {} WHERE {predicate}", self.source.table())).await
    }
}
