//! The basic tier: the tests that need only the build tools, and those that need only an installed PostgreSQL. It installs
//! nothing, and runs `cargo test` on the default features.

use super::report::Report;
use super::runner::Tests;
use crate::shell;
use anyhow::Result;
use std::process::Command;

/// These crates would add connectors or drivers to the build. The server tier tests them.
const EXCLUDED: [&str; 4] = ["postbox-consumer", "xtask", "xtask-harness", "xtask-textbook"];

/// Most tests wait, so two cores can run this many. More would exhaust the connections of the PostgreSQL server that they
/// share, or the 256 open files of a macOS shell.
const THREADS: &str = "8";

pub(super) fn run(arguments: &[String], report: &mut Report) -> Result<()> {
    // The script prints the version and the folder of an installed PostgreSQL, or nothing.
    let postgres = shell::output(shell::command("sh", &["crates/postbox-testkit/resources/find-postgres.sh"]))?;
    let postgres = postgres.trim().split_once(' ');
    match postgres {
        Some((version, folder)) => eprintln!("testing with PostgreSQL {version} from {folder}"),
        None => report.left_out(
            "the outbox and the queue on PostgreSQL. Install version 14 to 18, or set TEST_POSTGRES to the folder with initdb",
        ),
    }
    report.left_out("brokers, other databases, the Kafka consumer and the libraries. Run `cargo x test --servers`");

    let mut build = cargo_test(postgres.is_some());
    build.arg("--no-run");
    report.step("build", || shell::run(build));
    if report.has_failed() {
        return Ok(());
    }

    let mut tests = cargo_test(postgres.is_some());
    // Tests with `full_tier` in their name are slow or need further tools, and run only in the full tier.
    tests.args(["--no-fail-fast", "--", "--skip", "full_tier"]).args(arguments);
    if std::env::var_os("RUST_TEST_THREADS").is_none() {
        tests.env("RUST_TEST_THREADS", THREADS);
    }
    report.tests("tests", || Ok(Tests::with_cargo(tests)));
    Ok(())
}

fn cargo_test(has_postgres: bool) -> Command {
    let mut cargo = shell::cargo(&["test", "--workspace"]);
    cargo.args(EXCLUDED.iter().flat_map(|name| ["--exclude", name]));
    if has_postgres {
        cargo.args(["--features", "postgres-tests"]);
    }
    cargo
}
