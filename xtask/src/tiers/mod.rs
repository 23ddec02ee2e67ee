//! `cargo x test`: the steps of each tier. CONTRIBUTING.md says how a test gets into one.
//!
//! A tier is a set of tests: the basic one by default, or that of `--servers`, `--full` or `--release-checks`. The harness
//! is the separate program that starts servers.

mod basic;
mod parts;
mod report;
mod runner;
mod selection;
mod steps;

use crate::shell;
use crate::tools::{self, Level};
use anyhow::Result;
use parts::{PARTS, RELEASE};
use report::Report;
use runner::{Profile, Tests};
use selection::Selection;
use std::process::Command;

pub use parts::harness_runs;
pub(crate) use selection::step_names;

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
    /// Run these parts of the full tier, or single steps and release checks, such as kafka,nats/crash,release/packaged
    #[arg(long, value_name = "NAMES", group = "tier", conflicts_with = "arguments", value_delimiter = ',')]
    #[arg(value_parser = selection::known_name)]
    only: Vec<String>,
    /// Test the packages, the installations and the optimized builds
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
    /// The parts and steps of `--full`, `--only` or `--release-checks`.
    fn selection(&self) -> Selection {
        if self.full {
            Selection::of(&part_names())
        } else if self.release_checks {
            Selection::of(&[RELEASE.name])
        } else {
            Selection::of(&self.only)
        }
    }

    /// The chosen tier, as the set of system packages that it needs. `Build` is the basic tier.
    fn level(&self) -> Level {
        if self.selection().has_release_check {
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
        Level::Servers if options.conformance => run_profile(Profile::Conformance, &options.arguments, &mut report),
        Level::Servers => run_profile(Profile::Servers, &options.arguments, &mut report),
        Level::Full if !options.arguments.is_empty() => run_profile(Profile::Full, &options.arguments, &mut report),
        Level::Full | Level::Release => run_selection(&options.selection(), &mut report),
    }

    if options.conformance {
        report.left_out("the other end-to-end tests. Run `cargo x test --servers`");
    }
    if matches!(level, Level::Build | Level::Servers) {
        report.left_out(FULL_TIER);
    }
    report.finish()
}

/// Runs the tests of a profile, or those of them that nextest's `arguments` select.
fn run_profile(profile: Profile, arguments: &[String], report: &mut Report) {
    report.step("build", runner::build);
    if report.has_failed() {
        return;
    }

    // A few selected tests download only the servers that they use.
    if arguments.is_empty() {
        report.step("server downloads", || shell::run(harness("download-servers")));
    }
    report.tests("tests", || Tests::new(profile, arguments));

    if arguments.is_empty() {
        report.tests("documentation tests", || Ok(Tests::documentation()));
    }
}

/// Runs the tests of all selected parts in one nextest run, and then the other steps.
fn run_selection(selection: &Selection, report: &mut Report) {
    if selection.needs_test_build() {
        report.step("build", runner::build);
        if report.has_failed() {
            return;
        }
        report.step("server downloads", || shell::run(harness("download-servers")));
    }

    if let Some(filterset) = parts::filterset(&selection.tested) {
        report.tests("tests", || Tests::new(Profile::Full, &["--filterset".into(), filterset]));
    }
    for (name, step) in &selection.steps {
        step.run(name, report);
    }
}

/// A command of the harness, which [`runner::build`] has built.
fn harness(line: &str) -> Command {
    let program = shell::target().join("debug/xtask-harness");
    shell::command_in(&shell::root(), program, &Vec::from_iter(line.split(' ')))
}
