//! Starts servers for the tests and for manual experiments.

use anyhow::{Context, Result, ensure};
use postbox_testkit::services::{self, Kafka, PgVersion, Postgres};
use postbox_testkit::{brokers, host};
use serde_json::json;
use std::process::Command;

/// Fetches the servers in advance, so that no test waits for a download.
pub(crate) fn download() -> Result<()> {
    services::ensure_all()?;
    brokers::ensure_all()
}

/// Runs a command whose test processes share servers.
pub(crate) fn share(words: &[String]) -> Result<()> {
    let (program, arguments) = words.split_first().context("a command is required")?;
    let status = host::run(Command::new(program).args(arguments))?;
    ensure!(status.success(), "{program} exited with {status}");
    Ok(())
}

/// `cargo x services`: runs PostgreSQL and Kafka for manual experiments.
pub(crate) fn until_interrupted() -> Result<()> {
    let postgres = Postgres::start(PgVersion::installed())?;
    let kafka = Kafka::start()?;
    // An event's default topic is its aggregate type, which is `order` in the examples. The topic has six partitions.
    kafka.create_topic("order", 6, &[])?;

    println!("{}", json!({ "postgres": postgres.admin_url(), "kafka": kafka.bootstrap() }));
    eprintln!("data and logs: {}, {}", postgres.folder().display(), kafka.folder().display());
    eprintln!("press Ctrl-C to stop the servers");

    tokio::runtime::Runtime::new()?.block_on(tokio::signal::ctrl_c())?;
    kafka.stop()?;
    postgres.stop()
}
