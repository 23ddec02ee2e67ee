//! The basic tier: the binary from an outbox to its consumers, with crashes, and the engine under seeded faults. It needs
//! only the build tools, uses an installed PostgreSQL, and installs nothing.

use super::report::Report;
use super::runner::Tests;
use crate::shell;
use anyhow::{Result, bail};
use std::process::Command;

/// With the value `all-features`, the tier runs on the build of the other tiers. CI then compiles the workspace only once.
pub(super) const BUILD_VARIABLE: &str = "TEST_BUILD";

/// The options of the alias `cargo postbox`, whose build the tier reuses.
const SMALL_BINARY: [&str; 3] = ["--no-default-features", "--features", "postbox-e2e/basic-tests"];
const SMALL_TESTS: [&str; 2] = ["--package=postbox-e2e", "--package=postbox-sim"];

/// Most tests wait, so two cores can run this many. More would exhaust the connections of the PostgreSQL server that they
/// share, or the 256 open files of a macOS shell.
const THREADS: &str = "8";

/// Cargo's options that select packages and features.
struct Build {
    binary: Vec<String>,
    tests: Vec<String>,
}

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
    report.left_out("unit tests, brokers, other databases and the libraries. Run `cargo x test --servers`");

    let build = Build::chosen(if postgres.is_some() { "postgres-tests" } else { "basic-tests" })?;
    report.step("build", || build.compile());
    if report.has_failed() {
        return Ok(());
    }

    let mut tests = build.cargo_test();
    // Tests with `full_tier` in their name are slow or need further tools, and run only in the full tier.
    tests.args(["--no-fail-fast", "--", "--skip", "full_tier"]).args(arguments);
    if std::env::var_os("RUST_TEST_THREADS").is_none() {
        tests.env("RUST_TEST_THREADS", THREADS);
    }
    report.tests("tests", || Ok(Tests::with_cargo(tests)));
    Ok(())
}

impl Build {
    /// `feature` is that of `postbox-e2e` which selects the tests.
    fn chosen(feature: &str) -> Result<Build> {
        let mut build = match std::env::var(BUILD_VARIABLE).unwrap_or_default().as_str() {
            "" => Build::small(),
            "all-features" => Build::with_all_features()?,
            other => bail!("{BUILD_VARIABLE} is {other:?}; hint: set it to all-features, or unset it"),
        };

        build.tests.push(format!("--features=postbox-e2e/{feature}"));
        Ok(build)
    }

    fn small() -> Build {
        Build { binary: SMALL_BINARY.map(String::from).into(), tests: SMALL_TESTS.map(String::from).into() }
    }

    /// Leaves out only the features that select end-to-end tests. Those change no other crate.
    fn with_all_features() -> Result<Build> {
        let metadata = shell::json(shell::cargo(&["metadata", "--format-version=1", "--no-deps"]))?;

        let mut features = vec!["postbox-e2e/drivers".to_owned()];
        for package in metadata["packages"].as_array().into_iter().flatten() {
            let name = package["name"].as_str().unwrap_or_default();
            if name != "postbox-e2e" {
                let own = package["features"].as_object().into_iter().flat_map(|features| features.keys());
                features.extend(own.map(|feature| format!("{name}/{feature}")));
            }
        }

        // Cargo applies the features of development dependencies only if a test is selected.
        let binary = ["--workspace", "--all-features", "--bin=postbox", "--test=sim"].map(String::from).into();
        Ok(Build { binary, tests: vec!["--workspace".into(), format!("--features={}", features.join(","))] })
    }

    fn compile(&self) -> Result<()> {
        let mut binary = shell::cargo(&["build"]);
        binary.args(&self.binary);
        shell::run(binary)?;

        let mut tests = self.cargo_test();
        tests.arg("--no-run");
        shell::run(tests)
    }

    fn cargo_test(&self) -> Command {
        let mut cargo = shell::cargo(&["test", "--test=e2e", "--test=sim"]);
        cargo.args(&self.tests);
        cargo
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// Each package of a build, with its features.
    fn packages(options: &[&str]) -> BTreeSet<String> {
        let tree = shell::cargo(&[&["tree", "--locked", "--prefix=none", "--format={p} {f}"], options].concat());
        shell::output(tree).unwrap().lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
    }

    /// One more feature in a shared dependency, such as Tokio, would compile most crates a second time.
    #[test]
    fn the_tests_reuse_the_build_of_the_demo() {
        let aliases = std::fs::read_to_string(shell::root().join(".cargo/config.toml")).unwrap();
        assert!(aliases.contains(&format!("postbox = \"run {} --\"", SMALL_BINARY.join(" "))));

        let demo = packages(&[&SMALL_BINARY[..], &["--edges=no-dev"]].concat());
        let tests = packages(&[&SMALL_TESTS[..], &["--features=postbox-e2e/basic-tests"]].concat());
        let only_in_tests = Vec::from_iter(tests.difference(&demo).filter(|line| !line.starts_with("postbox-sim ")));

        assert_eq!(Vec::from_iter(demo.difference(&tests)), [""; 0]);
        assert_eq!(only_in_tests, [""; 0]);
        assert!(!demo.iter().any(|line| line.contains("rdkafka") || line.contains("jemalloc")), "{demo:?}");
    }
}
