//! Runs an installed `postbox` binary against real servers, with an empty environment apart from its settings.

use crate::relay::Relay;
use crate::{shell, world};
use anyhow::{Context, Result, ensure};
use postbox_testkit::services::{Kafka, PgVersion, Postgres, free_port};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

const DEADLINE: Duration = Duration::from_secs(120);
pub(super) const LISTEN: &str = "POSTBOX__HTTP__LISTEN";

/// A binary with its settings and an empty database.
pub(super) struct Trial {
    binary: PathBuf,
    /// The working directory, which may contain a `postbox.toml`.
    folder: PathBuf,
    pub(super) environment: BTreeMap<String, String>,
    kafka: Option<Kafka>,
    _postgres: Postgres,
}

impl Trial {
    pub(super) fn new(binary: &Path, folder: &Path) -> Result<Trial> {
        let postgres = Postgres::start(PgVersion::installed())?;
        let environment = BTreeMap::from([("DATABASE_URL".into(), postgres.admin_url())]);
        Ok(Trial { binary: binary.into(), folder: folder.into(), environment, kafka: None, _postgres: postgres })
    }

    /// Starts a broker, and overrides the address in the configuration.
    pub(super) fn with_kafka(mut self) -> Result<Trial> {
        let kafka = self.kafka.insert(Kafka::start()?);
        kafka.create_topic("order", 1, &[])?;
        self.environment.insert("POSTBOX__STREAM__MAIN__KAFKA__BROKERS".into(), kafka.bootstrap());
        Ok(self)
    }

    pub(super) fn postbox(&self, args: &[impl AsRef<str>]) -> Command {
        let args = Vec::from_iter(args.iter().map(AsRef::as_ref));
        let mut command = world::postbox(&self.binary, &self.folder, &args);
        command.env_clear().envs(&self.environment);
        command
    }

    pub(super) fn migrate_and_relay(&self) -> Result<()> {
        shell::output(self.postbox(&["migrate"]))?;
        self.relay(&["relay"], 1, &[])
    }

    /// Starts `count` relays with `args`, and waits until the sink has acknowledged a new event and each relay answers
    /// the HTTP paths in `probes` with success. The relays must then exit cleanly on SIGTERM.
    pub(super) fn relay(&self, args: &[impl AsRef<str>], count: u64, probes: &[&str]) -> Result<()> {
        let logs = tempfile::tempdir()?;
        let mut relays = Vec::new();
        for number in 0..count {
            let mut command = self.postbox(args);
            let address = format!("127.0.0.1:{}", free_port()?);
            command.env(LISTEN, &address);
            relays.push((Relay::spawn(command, logs.path().join(number.to_string()))?, address));
        }

        let event = shell::json(self.postbox(&["publish", "order", "42", "order.placed", "{}", "--json"]))?;
        let id = event["event_id"].as_str().context("`postbox publish` printed no event id")?;

        for (relay, address) in &mut relays {
            wait_for("the event's delivery", relay, || {
                Ok(shell::json(self.postbox(&["trace", "--json", id]))?[0]["state"] == "published")
            })?;
            for path in probes {
                let url = format!("http://{address}{path}");
                let curl = ["--fail", "--silent", "--noproxy", "*", "--max-time", "10", &url];
                wait_for(&url, relay, || Ok(shell::output(shell::command("curl", &curl)).is_ok()))?;
            }
        }

        shell::output(self.postbox(&["check"]))?;
        relays.into_iter().try_for_each(|(relay, _)| relay.stop())
    }
}

pub(super) fn wait_for(what: &str, relay: &mut Relay, is_done: impl Fn() -> Result<bool>) -> Result<()> {
    let deadline = Instant::now() + DEADLINE;
    while !is_done()? {
        relay.alive()?;
        ensure!(Instant::now() < deadline, "waited {DEADLINE:?} for {what}; the process logged:\n{}", relay.log_tail());
        std::thread::sleep(Duration::from_millis(200));
    }
    Ok(())
}
