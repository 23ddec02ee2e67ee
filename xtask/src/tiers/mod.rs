//! `cargo x test`: the steps of each tier. CONTRIBUTING.md says how a test gets into one.
//!
//! A tier is a set of tests: the basic one by default, or that of `--servers`, `--full` or `--release-checks`. The harness
//! is the separate program that starts servers.

mod basic;
mod parts;
mod report;
mod runner;
mod steps;

use crate::tools::{self, Level};
use crate::{lean, semver, shell};
use anyhow::Result;
use clap::builder::PossibleValuesParser;
use parts::{PARTS, Part};
use report::Report;
use runner::{Profile, Tests};
use std::process::Command;

pub use parts::harness_runs;

const FULL_TIER: &str =
    "long fault scenarios, examples and other server versions. Run `cargo x test --full`, or one part with `--only`";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Test every connector and library on its real server
    #[arg(long, group = "tier")]
    servers: bool,
    /// With --servers: run only CI's share, such as the conformance suites and the upgrade tests
    #[arg(long, requires = "servers")]
    conformance: bool,
    /// Run the full tier: all tests on all server versions, examples, crash runs and small benchmarks
    #[arg(long, group = "tier")]
    full: bool,
    /// Run these parts of the full tier. All parts together are the full tier
    #[arg(long, value_name = "PARTS", group = "tier", conflicts_with = "arguments", value_delimiter = ',')]
    #[arg(value_parser = PossibleValuesParser::new(part_names()))]
    only: Vec<String>,
    /// Test the packages, the installations, the optimized builds and the API's compatibility
    #[arg(long, group = "tier", conflicts_with = "arguments")]
    release_checks: bool,
    /// Install the tier's missing system packages with apt-get, as root or with sudo
    #[arg(long, requires = "tier")]
    install: bool,
    /// Run only the tests with one of these texts in their names. --servers and --full accept all of nextest's arguments
    #[arg(last = true, value_name = "FILTERS")]
    arguments: Vec<String>,
}

impl Options {
    /// The nextest profile. Only the tiers with servers use it, so the absence of `--servers` means `--full` or `--only`.
    fn profile(&self) -> Profile {
        match (self.servers, self.conformance) {
            (true, true) => Profile::Conformance,
            (true, false) => Profile::Servers,
            (false, _) => Profile::Full,
        }
    }

    /// The chosen tier, as the set of system packages that it needs. `Build` is the basic tier.
    fn level(&self) -> Level {
        if self.release_checks {
            Level::Release
        } else if self.full || !self.only.is_empty() {
            Level::Full
        } else if self.servers {
            Level::Servers
        } else {
            Level::Build
        }
    }
}

pub(crate) fn part_names() -> Vec<&'static str> {
    PARTS.iter().map(|part| part.name).collect()
}

/// Apart from the build, a failed step does not stop the later ones.
pub(crate) fn run(options: &Options) -> Result<()> {
    let level = options.level();
    if options.install {
        tools::install(level)?;
    } else {
        tools::require(level)?;
    }

    let mut report = Report::start();
    match level {
        Level::Build => basic::run(&options.arguments, &mut report)?,
        Level::Servers | Level::Full => with_servers(options, &mut report),
        Level::Release => release_checks(&mut report),
    }

    if matches!(level, Level::Build | Level::Servers) {
        report.left_out(FULL_TIER);
    }
    report.finish()
}

fn with_servers(options: &Options, report: &mut Report) {
    report.step("build", || options.profile().build());
    if report.has_failed() {
        return;
    }

    if !options.arguments.is_empty() {
        report.tests("tests", || Tests::new(options.profile(), &options.arguments));
        return;
    }

    report.step("server downloads", || shell::run(harness("download-servers")));
    if options.servers {
        report.tests("tests", || Tests::new(options.profile(), &[]));
        report.tests("documentation tests", || Ok(Tests::documentation()));
        // This profile does not build the simulator, which is slow to compile and uses no server.
        report.left_out("the engine and the simulator. Run `cargo x test`");
        if options.conformance {
            report.left_out("the other end-to-end tests. Run `cargo x test --servers`");
        }
    } else {
        let is_selected = |part: &&Part| options.full || options.only.iter().any(|name| name == part.name);
        run_parts(&Vec::from_iter(PARTS.iter().filter(is_selected)), report);
    }
}

/// Runs the tests of all these parts in one nextest run, and then each part's other steps.
fn run_parts(parts: &[&Part], report: &mut Report) {
    if let Some(filterset) = parts::filterset(parts) {
        report.tests("tests", || Tests::new(Profile::Full, &["--filterset".into(), filterset]));
    }

    for step in parts.iter().flat_map(|part| part.steps) {
        step.run(report);
    }
}

fn release_checks(report: &mut Report) {
    report.step("API compatibility", semver::check);
    report.tests("the releases' library tests", || {
        Profile::Full.build()?;
        Tests::new(Profile::Full, &["each_releases_tests_pass".into()])
    });
    report.step("optimized simulator", || shell::run(shell::cargo(&["x", "sim", "--seeds", "5000"])));
    // This checks that the Cargo feature `full`, which users install, contains every sink.
    report.step("packaged build", lean::check_full);
    report.step("installations", || shell::run(shell::cargo(&["x", "installation"])));
}

/// A command of the harness, which [`Profile::build`] has built.
fn harness(line: &str) -> Command {
    let program = shell::target().join("debug/xtask-harness");
    shell::command_in(&shell::root(), program, &Vec::from_iter(line.split(' ')))
}
