//! `cargo x test`: the steps of each tier. `.config/nextest.toml` says which tests belong to the fast tier, and how many
//! run at once.

mod nextest;
mod parts;
mod report;

use crate::installation::{self, Check};
use crate::{dist, lean, semver, shell, tools};
use anyhow::Result;
use clap::ValueEnum;
use clap::builder::PossibleValuesParser;
use nextest::{Profile, Tests};
use parts::{PARTS, Part};
use postbox_testkit::{brokers, services};
use report::Report;
use std::collections::BTreeSet;

pub(crate) use nextest::with_shared_servers;

/// The runs of the full tier that belong to no single connector or library.
const COMMON_RUNS: &[&str] = &[
    "crash --matrix",
    "bench sinks --small",
    "bench mongodb --small",
    "bench receive --small",
    "bench reconcile --small",
    "bench end-to-end --small",
    "bench peers --small",
    "bench operations --small",
];

/// Tests that run a second time, with the installed Debian package's binary in `TEST_RELAY`, and the libraries' packages
/// in `TEST_PACKAGES`.
const WITH_PACKAGES: &str = "test(django_delivers_to_rabbitmq) | test(/libraries::.*quick_start/)";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Run the full tier
    #[arg(long, group = "tier")]
    full: bool,
    /// Run the third tier: packages, installations, optimized builds and API compatibility
    #[arg(long, group = "tier", conflicts_with = "nextest")]
    release_checks: bool,
    /// Run everything that the full tier has for these connectors or libraries, with their crash runs
    #[arg(long, value_name = "NAMES", group = "tier", conflicts_with = "nextest", value_delimiter = ',')]
    #[arg(value_parser = PossibleValuesParser::new(PARTS.iter().map(|part| part.name)))]
    only: Vec<String>,
    /// Arguments for `cargo nextest run`. With them, only the selected tests run
    #[arg(last = true)]
    nextest: Vec<String>,
}

impl Options {
    /// The level of `.ci/packages` that the run needs.
    pub(crate) fn packages(&self) -> &'static str {
        if self.full || self.release_checks || !self.only.is_empty() { "examples" } else { "servers" }
    }
}

/// A failed step does not stop the later ones.
pub(crate) fn run(options: &Options) -> Result<()> {
    let mut report = Report::start();
    let profile = if options.full { Profile::Full } else { Profile::Fast };
    let selected = Vec::from_iter(PARTS.iter().filter(|part| options.only.iter().any(|name| name == part.name)));
    if options.release_checks {
        release_checks(&mut report);
    } else if !selected.is_empty() {
        only(&selected, &mut report);
    } else if !options.nextest.is_empty() {
        report.tests("tests", || Tests::new(profile, &options.nextest));
    } else {
        report.step("build", || shell::run(shell::cargo(&["test", "--workspace", "--all-features", "--no-run"])));
        report.step("server downloads", download_servers);
        report.tests("tests", || Tests::new(profile, &[]));
        report.tests("documentation tests", || Ok(Tests::documentation()));
        if options.full {
            rest_of_full_tier(&mut report);
        }
    }
    report.finish()
}

fn rest_of_full_tier(report: &mut Report) {
    report.tests("MySQL", on_mysql);
    report.step("release build", || shell::build_postbox().map(drop));
    report.step("small benchmarks", || shell::run(shell::command("bash", &[".ci/bench", &xtask()])));
    for line in parts::runs(PARTS).into_iter().chain(COMMON_RUNS.iter().copied()) {
        report.step(line, || run_xtask(line));
    }
    report.step("lean builds", lean::check);
    report.step("API documentation", documentation);
}

fn only(parts: &[&Part], report: &mut Report) {
    report.tests("tests", || Tests::new(Profile::Full, &["--filterset".into(), parts::filter(parts)]));
    if parts.iter().any(|part| part.runs_on_mysql) {
        report.tests("MySQL", on_mysql);
    }
    report.tests("documentation tests", || Ok(Tests::documentation()));
    let matrix = BTreeSet::from_iter(parts.iter().filter_map(|part| Some(format!("crash --matrix {}", part.matrix?))));
    for line in parts::runs(parts.iter().copied()).into_iter().chain(matrix.iter().map(String::as_str)) {
        report.step(line, || run_xtask(line));
    }
}

fn release_checks(report: &mut Report) {
    report.step("API compatibility", semver::check);
    report.step("optimized simulator", || run_xtask("sim --seeds 5000"));
    report.step("packaged build", lean::check_full);
    let mut package = None; // stays installed while the tests run
    report.tests("tests with the packages", || {
        let built = dist::build(&dist::Options::default())?;
        let package = package.insert(installation::Installed::new(&built)?);
        let tests = Tests::new(Profile::Full, &["--filterset".into(), WITH_PACKAGES.into()])?;
        Ok(tests.env("TEST_RELAY", package.binary()).env("TEST_PACKAGES", built.folder))
    });
    drop(package);
    for check in Check::value_variants() {
        report.step(&format!("installation: {check:?}"), || check.run(&dist::Options::default()));
    }
}

/// Fetches the servers in advance, so that no test waits for a download.
fn download_servers() -> Result<()> {
    services::ensure_all()?;
    brokers::ensure_all()
}

/// The MariaDB tests on MySQL, from conda-forge because Debian does not package it.
fn on_mysql() -> Result<Tests> {
    let home = std::env::var_os("TEST_MYSQL").map_or_else(|| shell::target().join("services/mysql"), Into::into);
    tools::from_conda(&home, "mysql-server", "mysqld")?;
    Ok(Tests::new(Profile::Full, &["mysql".into()])?.env("TEST_MYSQL", home))
}

fn xtask() -> String {
    shell::target().join("debug/xtask").display().to_string()
}

fn run_xtask(line: &str) -> Result<()> {
    shell::run(shell::command(&xtask(), &Vec::from_iter(line.split(' '))))
}

fn documentation() -> Result<()> {
    let mut cargo = shell::cargo(&["doc", "--workspace", "--all-features", "--no-deps", "--quiet"]);
    cargo.env("RUSTDOCFLAGS", "-D warnings");
    shell::run(cargo)
}
