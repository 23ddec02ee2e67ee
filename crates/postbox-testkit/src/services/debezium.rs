//! Runs Debezium's connector for PostgreSQL on a standalone Kafka Connect worker, to compare postbox with it.

use super::supervisor::{EXIT_ON_SIGTERM, ServerSpec, Supervisor};
use super::{cache, free_port};
use anyhow::{Result, ensure};
use std::fs;
use std::net::TcpStream;
use std::path::Path;

const POM: &str = include_str!("../../resources/debezium.pom.xml");

/// What a worker runs.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DebeziumSetup {
    /// The worker's properties. The runner adds the REST listener, the offset file and the plugin discovery mode.
    pub worker: String,
    /// The connectors to start with, each as Java properties or JSON.
    pub connectors: Vec<String>,
    /// The JVM's options. The default favours fast startup, so a benchmark must replace it.
    pub jvm_options: Vec<String>,
}

impl DebeziumSetup {
    /// A setup with the default JVM options.
    pub fn new(worker: impl Into<String>, connectors: Vec<String>) -> DebeziumSetup {
        let jvm_options = ["-Xmx768m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"].map(Into::into).into();
        DebeziumSetup { worker: worker.into(), connectors, jvm_options }
    }

    /// Writes the configuration into `folder`, and returns the command that runs the worker with its REST API on `port`.
    ///
    /// # Errors
    /// Fails with an installation hint if the jars cannot be fetched.
    pub fn command(&self, folder: &Path, port: u16) -> Result<Vec<String>> {
        let jars = cache::once("debezium-3.6.1", |folder| cache::maven(POM, "copy-dependencies", folder))?;
        let worker = format!(
            "{}\nlisteners=http://127.0.0.1:{port}\noffset.storage.file.filename={}\nplugin.discovery=service_load\n",
            self.worker,
            folder.join("offsets").display()
        );

        let mut command = vec!["java".to_owned()];
        command.extend(self.jvm_options.iter().cloned());
        command.extend(["-cp".into(), format!("{}/*", jars.display())]);
        command.push("org.apache.kafka.connect.cli.ConnectStandalone".into());

        // `ConnectStandalone` takes the worker's file first, and then one file per connector.
        for (n, text) in [&worker].into_iter().chain(&self.connectors).enumerate() {
            let file = folder.join(format!("configuration-{n}"));
            fs::write(&file, text)?;
            command.push(file.display().to_string());
        }
        Ok(command)
    }
}

/// A running worker. Dropping it kills it and removes its folder.
#[non_exhaustive]
pub struct Debezium {
    server: Supervisor,
    port: u16,
}

impl Debezium {
    /// Starts the worker and waits for its REST listener. The connectors start afterwards: wait until their slots are
    /// active.
    ///
    /// # Errors
    /// Fails with an installation hint if a program is missing, or with the worker's log if it does not start.
    pub fn start(setup: &DebeziumSetup) -> Result<Debezium> {
        let folder = cache::server_folder()?;
        let port = free_port()?;
        let command = setup.command(&folder, port)?;
        let server = Supervisor::new(ServerSpec { name: "Debezium".into(), folder, command, env: Vec::new() })?;

        let mut debezium = Debezium { server, port };
        debezium.server.start(|| TcpStream::connect(("127.0.0.1", port)).is_ok())?;
        Ok(debezium)
    }

    /// The base URL of Kafka Connect's REST API.
    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// The JVM's process id.
    pub fn pid(&self) -> u32 {
        self.server.pid()
    }

    /// The worker's log so far.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.server.folder().join("log")).unwrap_or_default()).into_owned()
    }

    /// Shuts the worker down cleanly and removes its folder.
    ///
    /// # Errors
    /// Fails if the worker does not exit cleanly.
    pub fn stop(mut self) -> Result<()> {
        let code = self.server.end("TERM")?;
        // A JVM that shuts down cleanly on SIGTERM exits with 143, not with 0.
        ensure!(code == EXIT_ON_SIGTERM, "Debezium exited with code {code}:\n{}", self.server.log_tail());
        self.server.finish()
    }
}
