//! The small `cargo x` subcommands: `tidy`, `ci`, `sim` and `services`.

use crate::{Reported, shell, tidy};
use anyhow::{Result, bail};
use postbox_testkit::services::{Kafka, PgVersion, Postgres};
use serde_json::json;

/// `cargo x tidy`.
pub(crate) fn tidy() -> Result<()> {
    let tree = tidy::Tree::of_repository()?;
    let problems = tidy::check(&tree);
    for problem in &problems {
        eprintln!("{problem}");
    }
    println!("{}", json!({ "files": tree.len(), "problems": problems.len() }));
    if !problems.is_empty() {
        bail!(Reported(format!("{} problems", problems.len())));
    }
    Ok(())
}

/// `cargo x ci`: runs the CI script.
pub(crate) fn ci() -> Result<()> {
    shell::run(shell::command("bash", &[".ci/run"]))
}

/// `cargo x sim`.
pub(crate) fn sim(seeds: std::ops::Range<u64>, debug: bool) -> Result<()> {
    let (first, end) = (seeds.start.to_string(), seeds.end.to_string());
    if debug {
        return shell::run(shell::command_in(&shell::root(), shell::build_simulator()?, &[&first, &end]));
    }
    let run = ["run", "--profile", "sim", "--quiet", "--package", "postbox-sim", "--", &first, &end];
    shell::run(shell::cargo(&run))
}

/// `cargo x services`: runs PostgreSQL and Kafka for manual experiments.
pub(crate) fn services() -> Result<()> {
    let postgres = Postgres::start(PgVersion::V15)?;
    let kafka = Kafka::start()?;
    kafka.create_topic("order", 6, &[])?; // the topic that the README's example uses
    println!("{}", json!({ "postgres": postgres.admin_url(), "kafka": kafka.bootstrap() }));
    eprintln!("data and logs: {}, {}", postgres.folder().display(), kafka.folder().display());
    eprintln!("press Ctrl-C to stop the servers");
    tokio::runtime::Runtime::new()?.block_on(tokio::signal::ctrl_c())?;
    kafka.stop()?;
    postgres.stop()
}
