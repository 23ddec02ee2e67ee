//! What the parts of the full tier (`cargo x test --full`) run after their tests.

use super::harness;
use super::report::Report;
use super::runner::{Profile, Tests};
use crate::{builds, lean, shell, tools};
use anyhow::Result;

pub(super) enum Step {
    /// A `cargo x` command that starts servers, such as a crash run.
    Harness(&'static str),
    /// Runs the MariaDB tests that this nextest filter expression selects against MySQL instead.
    OnMysql(&'static str),
    /// Simulates the engine under the fault schedules of 5,000 seeds.
    Simulation,
    /// Small benchmarks, which must lose, reorder and duplicate nothing.
    AuditedBenchmarks,
    /// Runs the README's demo as it is printed, and the manual's steps from PostgreSQL to Kafka on an optimized build.
    Readme,
    /// A build without a feature must reject a configuration that needs it.
    LeanBuilds,
    Documentation,
}

impl Step {
    pub(super) fn run(&self, report: &mut Report) {
        match self {
            Step::Harness(line) => report.step(line, || shell::run(harness(line))),
            Step::OnMysql(filterset) => report.tests("tests on MySQL", || on_mysql(filterset)),
            Step::Simulation => report.step("simulation", simulation),
            Step::AuditedBenchmarks => report.step("audited benchmarks", || script(".ci/bench")),
            Step::Readme => report.step("the README's commands", || script(".ci/readme")),
            Step::LeanBuilds => report.step("lean builds", lean::check),
            Step::Documentation => {
                report.tests("documentation tests", || Ok(Tests::documentation()));
                report.step("API documentation", rustdoc);
            }
        }
    }
}

/// MySQL comes from conda-forge, because Debian does not package it.
fn on_mysql(filterset: &str) -> Result<Tests> {
    let home = std::env::var_os("TEST_MYSQL").map_or_else(|| shell::target().join("services/mysql"), Into::into);
    tools::from_conda(&home, "mysql-server", "mysqld")?;

    // With `TEST_MYSQL`, the testkit starts that installation wherever a test asks for MariaDB.
    Ok(Tests::new(Profile::Full, &["--filterset".into(), filterset.into()])?.env("TEST_MYSQL", home))
}

fn simulation() -> Result<()> {
    // `true` selects the debug build that the tests use. The program's arguments select the seeds.
    shell::run(shell::command_in(&shell::root(), builds::simulator(true)?, &["0", "5000"]))
}

/// Runs a script that takes the harness as its argument.
fn script(path: &str) -> Result<()> {
    let mut bash = shell::command("bash", &[path]);
    bash.arg(builds::harness()?);
    shell::run(bash)
}

fn rustdoc() -> Result<()> {
    let mut cargo = shell::cargo(&["doc", "--workspace", "--all-features", "--no-deps", "--quiet"]);
    cargo.env("RUSTDOCFLAGS", "-D warnings");
    shell::run(cargo)
}
