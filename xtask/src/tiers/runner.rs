//! Runs tests with cargo-nextest or `cargo test`, and reads their results from the output.

use crate::{shell, tools};
use anyhow::{Context, Result, ensure};
use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

const NEXTEST: &str = "cargo-nextest=0.9.132";

/// Tells the test kit which server versions to cover.
const TIER_VARIABLE: &str = "TEST_TIER";

/// Most tests spend most of their time waiting for servers, leases and timeouts. A test group limits the others.
const THREADS_PER_CORE: usize = 4;

/// Cargo's options for the one build that all profiles share.
const PACKAGES: [&str; 2] = ["--workspace", "--all-features"];

/// Builds the tests, and the examples and binaries that they run.
pub(super) fn build() -> Result<()> {
    let mut cargo = shell::cargo(&["build", "--bins", "--examples", "--tests"]);
    cargo.args(PACKAGES);
    shell::run(cargo)
}

/// A profile in `.config/nextest.toml`, and the server versions that its tests cover.
#[derive(Clone, Copy)]
pub(super) enum Profile {
    Conformance,
    Servers,
    Full,
}

impl Profile {
    fn name(self) -> &'static str {
        match self {
            Profile::Conformance => "conformance",
            Profile::Servers => "servers",
            Profile::Full => "full",
        }
    }
}

/// A command that runs tests.
pub(super) struct Tests(Command);

/// The results of all test commands so far.
#[derive(Default)]
pub(super) struct Results {
    pub(super) passed: u64,
    pub(super) failed: u64,
    pub(super) ignored: u64,
    /// The duration and name of each test.
    pub(super) durations: Vec<(Duration, String)>,
}

impl Tests {
    /// The tests of a profile that `arguments` select. A harness process hosts their servers, so that those see the
    /// same variables as the tests, and stop with them.
    pub(super) fn new(profile: Profile, arguments: &[String]) -> Result<Tests> {
        let mut command = super::harness("with-shared-servers --");
        command.arg(program()?).args(["nextest", "run", "--profile", profile.name()]).args(PACKAGES);
        command.args(["--color=never", "--show-progress=counter"]).args(arguments).env(TIER_VARIABLE, profile.name());
        if std::env::var_os("NEXTEST_TEST_THREADS").is_none() {
            let cores = std::thread::available_parallelism().map_or(1, usize::from);
            command.env("NEXTEST_TEST_THREADS", (THREADS_PER_CORE * cores).to_string());
        }
        Ok(Tests(command))
    }

    /// The examples in documentation comments, which nextest does not run.
    pub(super) fn documentation() -> Tests {
        let mut cargo = shell::cargo(&["test", "--no-fail-fast", "--doc"]);
        cargo.args(PACKAGES);
        Tests(cargo)
    }

    /// Any `cargo test` command. It has no profile, so it must not inherit a tier from the environment.
    pub(super) fn with_cargo(mut command: Command) -> Tests {
        command.env_remove(TIER_VARIABLE);
        Tests(command)
    }

    pub(super) fn env(mut self, name: &str, value: impl AsRef<OsStr>) -> Tests {
        self.0.env(name, value);
        self
    }

    /// # Errors
    /// A test failed, or none ran.
    pub(super) fn run(self, results: &mut Results) -> Result<()> {
        let before = results.passed + results.failed;
        let outcome = shell::each_line(self.0, |line| {
            println!("{line}");
            results.add(line);
        });
        let has_run = results.passed + results.failed > before;
        ensure!(has_run, "no test has run; hint: fix the error above, or add --full if the filter matched no test");
        outcome
    }
}

impl Results {
    /// Reads a line of nextest, or the line with which `cargo test` ends a crate.
    fn add(&mut self, line: &str) {
        // Nextest indents the output of a failed test, which has such a line too.
        let ends_crate = line.starts_with("test result: ");
        let line = line.trim_start();
        if ends_crate || line.starts_with("Summary [") {
            let count = |what: &str| {
                let (before, _) = line.split_once(what)?;
                before.rsplit(' ').next()?.parse::<u64>().ok()
            };
            self.passed += count(" passed").unwrap_or_default();
            self.failed += [" failed", " timed out", " exec failed"].into_iter().filter_map(count).sum::<u64>();
            self.ignored += count(" ignored").unwrap_or_default();
        }
        self.durations.extend(duration_and_name(line));
    }
}

/// Parses a line such as `PASS [   1.250s] ( 7/90) postbox::it inbox::accepts_once`.
/// Nextest prints `LEAK` for a test that has passed, but whose child process still holds its output open.
fn duration_and_name(line: &str) -> Option<(Duration, String)> {
    let (seconds, rest) =
        ["PASS [", "LEAK ["].iter().find_map(|status| line.strip_prefix(status))?.split_once("s] ")?;
    let name = rest.split_once(") ").map_or(rest, |(_, name)| name);
    Some((Duration::try_from_secs_f64(seconds.trim().parse().ok()?).ok()?, name.to_owned()))
}

/// The user's own cargo-nextest, or else one from conda-forge.
fn program() -> Result<PathBuf> {
    if shell::output(shell::command("cargo-nextest", &["nextest", "--version"])).is_ok() {
        return Ok("cargo-nextest".into());
    }
    tools::from_conda(&tools::folder(NEXTEST), NEXTEST, "cargo-nextest").context(
        "the tests need cargo-nextest; hint: install micromamba, or run `cargo install cargo-nextest --locked`",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_of_nextest_and_cargo_test_are_added_up() {
        let mut results = Results::default();
        for line in [
            "        PASS [   1.250s] ( 7/90) postbox::it inbox::accepts_once",
            "        FAIL [   0.100s] ( 8/90) postbox::it inbox::says_3 passed",
            "     Summary [  12.000s] 90 tests run: 87 passed (2 slow), 2 failed, 1 timed out, 40 skipped",
            "    test result: FAILED. 0 passed; 1 failed; 0 ignored; 0 measured; 89 filtered out; finished in 0.10s",
            "test result: ok. 12 passed; 0 failed; 1 ignored; 0 measured; 4 filtered out; finished in 0.10s",
        ] {
            results.add(line);
        }
        // Only the summary and the last line count, and a timeout is a failure.
        assert_eq!((results.passed, results.failed, results.ignored), (99, 3, 1));
        assert_eq!(results.durations, [(Duration::from_millis(1_250), "postbox::it inbox::accepts_once".into())]);
    }
}
