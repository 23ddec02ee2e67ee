//! The verbs that say whether the tree is in order: simulation, house rules, the whole of it.

use crate::{Told, shell, tidy};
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
        bail!(Told(format!("{} problems", problems.len())));
    }
    Ok(())
}

/// `cargo x ci`: the script that a build machine runs.
pub(crate) fn ci() -> Result<()> {
    shell::run(shell::command("bash", &[".ci/run"]))
}

/// `cargo x sim`.
pub(crate) fn sim(seeds: std::ops::Range<u64>) -> Result<()> {
    let (first, end) = (seeds.start.to_string(), seeds.end.to_string());
    let run = ["run", "--profile", "sim", "--quiet", "--package", "postbox-sim", "--", &first, &end];
    shell::run(shell::cargo(&run))
}

/// `cargo x services`: servers to play with.
pub(crate) fn services() -> Result<()> {
    let postgres = Postgres::start(PgVersion::V15)?;
    let kafka = Kafka::start()?;
    kafka.create_topic("order", 6, &[])?; // where the README's event goes
    println!("{}", json!({ "postgres": postgres.admin_url(), "kafka": kafka.bootstrap() }));
    eprintln!("data and logs: {}, {}", postgres.folder().display(), kafka.folder().display());
    eprintln!("Ctrl-C ends them");
    tokio::runtime::Runtime::new()?.block_on(tokio::signal::ctrl_c())?;
    kafka.stop()?;
    postgres.stop()
}
