//! `cargo x test` and its two tiers. The fast tier runs every test that is not listed here. The full tier runs all
//! tests, and then the checks that need another build or several minutes.

use crate::installation::{self, Check};
use crate::{Reported, dist, lean, shell, tools};
use anyhow::{Result, ensure};
use clap::ValueEnum;
use serde_json::json;
use std::process::Command;
use std::time::Instant;

/// Tests whose names contain one of these strings run only in the full tier.
const FULL_ONLY: &[&str] = &[
    // Tests that mark themselves as slow.
    "full_tier",
    // The same test on a second server version.
    "on_14",
    "on_18",
    "through_pg_upgrade",
    // Examples, which download and build their own dependencies.
    "examples::case_",
    "the_examples_calls_by_orms_publish",
    // Long outages that queue for one broker. The Kafka sink's own tests have short ones.
    "kafka_trouble::case_k2",
    "kafka_trouble::case_k3_what_is_accepted",
    // A minute of waiting each.
    "case_l5_a_server_that_takes_no_writes",
    "case_l5_a_server_whose_disk_is_full",
    "a_relay_with_a_slow_destination",
    // Thousands of writes each, which DynamoDB Local needs most of a minute for.
    "dynamodb::suite::a_blocked_key",
    "dynamodb::suite::any_history",
    // The larger models; the fast tier explores the one with a single key.
    "two_relays_with_events_of_two_keys",
    "two_relays_with_a_delayed_event",
    "two_relays_beside_an_operator",
    "two_relays_with_early_takeover",
];

/// The other `cargo x` commands of the full tier.
const LONG_RUNS: &[&str] = &[
    "sim --seeds 5000",
    "crash --kills 20",
    "crash --matrix",
    "crash --database --kills 3",
    "crash --failover --kills 3",
    "crash --broker --kills 2",
    "crash --kills 5 --sink rabbitmq",
    "crash --kills 5 --sink sqs",
    "crash --kills 5 --sink sns",
    "crash --kills 5 --sink eventbridge",
    "crash --kills 5 --sink nats",
    "crash --kills 5 --sink redis",
    "crash --kills 5 --sink postgres",
    "crash --kills 3 --source all",
    "bench sinks --small",
    "bench table --small",
    "bench peers --small",
    "bench operations --small",
];

/// Tests that run a second time, with the installed Debian package's binary in `TEST_RELAY`.
const WITH_PACKAGED_RELAY: &[&str] = &["django_delivers_to_rabbitmq"];

/// Most tests spend most of their time waiting for servers, leases and timeouts.
const THREADS_PER_CORE: usize = 4;

/// `extra` goes to `cargo test`; with it, only the selected tests run. A failed step does not stop the later ones.
pub(crate) fn run(full: bool, extra: &[String]) -> Result<()> {
    if full {
        postbox_testkit::services::ensure_all()?; // the fast tier fetches its few servers on first use
    }
    let (mut counts, mut errors) = (Counts::default(), Vec::new());
    let mut step = |name: &str, work: &mut dyn FnMut() -> Result<()>| {
        let begun = Instant::now();
        errors.extend(work().err().map(|error| format!("{name}: {error:#}")));
        eprintln!("==> {name}: {} s", begun.elapsed().as_secs());
    };
    step("tests", &mut || counts.run(cargo_test(full, extra)));
    if full && extra.is_empty() {
        let xtask = shell::target().join("debug/xtask").display().to_string();
        step("MySQL", &mut || counts.run(on_mysql()?));
        step("small benchmarks", &mut || shell::run(shell::command("bash", &[".ci/bench", &xtask])));
        for line in LONG_RUNS {
            step(line, &mut || shell::run(shell::command(&xtask, &Vec::from_iter(line.split(' ')))));
        }
        step("lean builds", &mut lean::check);
        step("full build", &mut lean::check_full);
        step("tests with the packaged relay", &mut with_packaged_relay);
        for check in Check::value_variants() {
            step(&format!("installation: {check:?}"), &mut || check.run(&dist::Options::default()));
        }
        step("API documentation", &mut documentation);
    }
    let error = (!errors.is_empty()).then(|| errors.join("; "));
    counts.print(error.as_deref());
    error.map_or(Ok(()), |error| Err(Reported(error).into()))
}

fn cargo_test(full: bool, extra: &[String]) -> Command {
    let mut cargo = shell::cargo(&["test", "--workspace", "--all-features", "--no-fail-fast"]);
    cargo.args(extra).env(postbox_testkit::TIER_VARIABLE, if full { "full" } else { "fast" });
    if !full {
        cargo.args(extra.iter().all(|arg| arg != "--").then_some("--"));
        cargo.args(FULL_ONLY.iter().flat_map(|name| ["--skip", name]));
    }
    if std::env::var_os("RUST_TEST_THREADS").is_none() {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        cargo.env("RUST_TEST_THREADS", (THREADS_PER_CORE * cores).to_string());
    }
    cargo
}

/// Runs the MariaDB tests against MySQL, installed from conda-forge because Debian does not package it. The
/// filter selects every unit, integration and end-to-end test in the workspace whose path contains `mysql`.
fn on_mysql() -> Result<Command> {
    let home = std::env::var_os("TEST_MYSQL").map_or_else(|| shell::target().join("services/mysql"), Into::into);
    tools::from_conda(&home, "mysql-server", "mysqld")?;
    let mut cargo = cargo_test(true, &["--tests".into(), "mysql".into()]);
    cargo.env("TEST_MYSQL", home);
    Ok(cargo)
}

fn with_packaged_relay() -> Result<()> {
    let package = installation::Installed::new(&dist::build(&dist::Options::default())?)?;
    for name in WITH_PACKAGED_RELAY {
        let mut cargo = cargo_test(true, &["--tests".into(), (*name).into()]);
        cargo.env("TEST_RELAY", package.binary());
        Counts::default().run(cargo)?;
    }
    Ok(())
}

fn documentation() -> Result<()> {
    let mut cargo = shell::cargo(&["doc", "--workspace", "--all-features", "--no-deps", "--quiet"]);
    cargo.env("RUSTDOCFLAGS", "-D warnings");
    shell::run(cargo)
}

/// Test results summed over all test binaries.
#[derive(Default)]
struct Counts {
    passed: u64,
    failed: u64,
    ignored: u64,
}

impl Counts {
    /// Runs `cargo test`, and adds its results.
    fn run(&mut self, cargo: Command) -> Result<()> {
        let before = self.passed;
        shell::each_line(cargo, |line| {
            println!("{line}");
            self.add(line);
        })?;
        ensure!(self.passed > before, "no test has run; hint: it may need --full");
        Ok(())
    }

    /// Reads the line that a test binary ends with: "test result: ok. 3 passed; 0 failed; 0 ignored; ..".
    fn add(&mut self, line: &str) {
        let Some(result) = line.strip_prefix("test result: ") else { return };
        let count = |what: &str| {
            let (before, _) = result.split_once(what)?;
            before.trim_end().rsplit(' ').next()?.parse::<u64>().ok()
        };
        self.passed += count(" passed").unwrap_or_default();
        self.failed += count(" failed").unwrap_or_default();
        self.ignored += count(" ignored").unwrap_or_default();
    }

    fn print(&self, error: Option<&str>) {
        let Counts { passed, failed, ignored } = self;
        let mut line = json!({ "passed": passed, "failed": failed, "ignored": ignored });
        if let Some(error) = error {
            line["error"] = error.into();
        }
        println!("{line}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_results_of_all_test_binaries_are_added_up() {
        let mut counts = Counts::default();
        for line in [
            "running 13 tests",
            "test result: ok. 12 passed; 0 failed; 1 ignored; 0 measured; 4 filtered out; finished in 0.10s",
            "test what_is_said ... ok",
            "test result: FAILED. 100 passed; 2 failed; 0 ignored; 0 measured; 0 filtered out; finished in 12.00s",
        ] {
            counts.add(line);
        }
        assert_eq!((counts.passed, counts.failed, counts.ignored), (112, 2, 1));
    }
}
