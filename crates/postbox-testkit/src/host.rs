//! Owns the shared servers of a test run. A test process sends a server's name over a Unix socket, and gets its address
//! once the server is ready. A server starts on the first request, so a run starts only what its tests use.

use crate::services::shared::{Reply, Shared};
use crate::services::{kafka, kafka_oauth, mariadb};
use anyhow::{Context, Result};
use std::io::{BufRead, BufReader};
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::{Command, ExitStatus};

pub use crate::services::shared::HOST_VARIABLE;

/// PostgreSQL, NATS and Redis start in a fraction of a second, so each test process has its own.
static SERVERS: &[&Shared] = &[
    &kafka::PLAINTEXT,
    &kafka::WITH_SASL,
    &kafka_oauth::SHARED,
    &mariadb::SHARED,
    &mariadb::SHARED_MYSQL,
    #[cfg(feature = "brokers")]
    &crate::brokers::dynamodb::SHARED,
    #[cfg(feature = "brokers")]
    &crate::brokers::emulators::ELASTICMQ,
    #[cfg(feature = "brokers")]
    &crate::brokers::emulators::MOTO,
    #[cfg(feature = "brokers")]
    &crate::brokers::apicurio::SHARED,
    #[cfg(feature = "brokers")]
    &crate::brokers::artemis::SHARED,
    #[cfg(feature = "brokers")]
    &crate::brokers::mongodb::SHARED,
    #[cfg(feature = "brokers")]
    &crate::brokers::pubsub::SHARED,
    #[cfg(feature = "brokers")]
    &crate::brokers::rabbitmq::VERSION_4,
    #[cfg(feature = "brokers")]
    &crate::brokers::rabbitmq::SHARED,
];

/// Runs a command whose processes share servers. The servers stop when the calling process exits.
///
/// # Errors
/// Fails if the socket cannot be created, or the command cannot start.
pub fn run(command: &mut Command) -> Result<ExitStatus> {
    let folder = tempfile::Builder::new().prefix("postbox-host-").tempdir()?;
    let socket = folder.path().join("socket");
    let listener = UnixListener::bind(&socket).with_context(|| format!("cannot listen on {}", socket.display()))?;

    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            std::thread::spawn(move || serve(&client)); // a client reports its own broken connection
        }
    });

    let status = command.env(HOST_VARIABLE, socket).status();
    status.with_context(|| format!("cannot start {}", command.get_program().display()))
}

fn serve(client: &UnixStream) -> Result<()> {
    let mut name = String::new();
    BufReader::new(client).read_line(&mut name)?;

    let reply: Reply = match SERVERS.iter().find(|server| server.name == name.trim_end()) {
        Some(server) => server.in_this_process(),
        None => Err(format!("the host does not know this server; hint: add it to {}", file!())),
    };
    Ok(serde_json::to_writer(client, &reply)?)
}
