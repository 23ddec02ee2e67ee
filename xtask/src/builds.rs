//! Builds the binaries that the commands run, and returns their paths.
//!
//! The harness is the program for crash runs and benchmarks. The textbook loop is a simple polling relay, as a baseline. A
//! failpoint is a point in the code at which a test can make the process abort, hang or fail.

use crate::Reported;
use crate::shell::{cargo, root, run, target};
use anyhow::{Context, Result, bail};
use std::path::PathBuf;
use std::process::Command;

/// Builds the product's release binary.
pub fn default_release() -> Result<PathBuf> {
    run(cargo(&["build", "--release", "--package", "postbox-relay"]))?;
    Ok(target().join("release/postbox"))
}

/// Builds the binary that is packaged: with link-time optimization, all connectors, and no dependency features from other
/// workspace members.
pub fn packaged() -> Result<PathBuf> {
    run(cargo(&["build", "--profile", "packaged", "--locked", "--package", "postbox-relay", "--features", "full"]))?;
    Ok(target().join("packaged/postbox"))
}

/// Builds the release binary with all sinks. It also builds the harness and the textbook loop, which use the same client
/// libraries, so that Cargo compiles those only once.
pub fn full_release() -> Result<PathBuf> {
    let packages = ["-p", "postbox-relay", "-p", "xtask-harness", "-p", "xtask-textbook"];
    run(cargo(&[&["build", "--release", "--features", "postbox-relay/full"], &packages[..]].concat()))?;
    Ok(target().join("release/postbox"))
}

/// The relay under test, as a release build with the default features.
pub fn default_relay() -> Result<PathBuf> {
    given_relay_or(default_release)
}

/// The relay under test, with all connectors, as a debug or a release build.
pub fn full_relay(is_debug: bool) -> Result<PathBuf> {
    given_relay_or(if is_debug { with_failpoints } else { full_release })
}

/// The variable `TEST_RELAY` names a binary to test instead of a new build.
fn given_relay_or(build: fn() -> Result<PathBuf>) -> Result<PathBuf> {
    match std::env::var_os("TEST_RELAY") {
        Some(binary) => Ok(std::path::absolute(binary)?), // relays run in another directory
        None => build(),
    }
}

/// Builds the debug binary that tests use, with all features including failpoints.
pub fn with_failpoints() -> Result<PathBuf> {
    build_like_tests("postbox", &["--all-features"])
}

/// A debug build without Kafka.
pub fn without_kafka() -> Result<PathBuf> {
    build_like_tests("postbox", &["--no-default-features", "--features", "postbox-relay/webhook"])
}

/// The simulator, in the tests' build or optimized.
pub fn simulator(is_debug: bool) -> Result<PathBuf> {
    if is_debug {
        return build_like_tests("postbox-sim", &["--all-features"]);
    }

    run(cargo(&["build", "--profile", "sim", "--package", "postbox-sim"]))?;
    Ok(target().join("sim/postbox-sim"))
}

/// The program with the commands that start servers.
pub fn harness() -> Result<PathBuf> {
    build_like_tests("xtask-harness", &["--all-features"])
}

/// Builds a debug binary together with a small test. Cargo then resolves the same dependency features as for the
/// tests and reuses their artifacts.
fn build_like_tests(binary: &str, features: &[&str]) -> Result<PathBuf> {
    run(cargo(&[&["build", "--workspace", "--bin", binary, "--test", "embedded"], features].concat()))?;
    Ok(target().join("debug").join(binary))
}

/// In a debug build, reruns the harness as a release build with the same arguments and returns true when it succeeds. In a
/// release build, returns false. Long measurements need an optimized harness.
pub fn rerun_in_release() -> Result<bool> {
    if !cfg!(debug_assertions) {
        return Ok(false);
    }

    full_release()?;
    let mut harness = Command::new(target().join("release/xtask-harness"));
    harness.args(std::env::args_os().skip(1)).current_dir(root());
    let status = harness.status().context("cannot start the release build of the harness")?;

    match status.code() {
        Some(0) => Ok(true),
        Some(_) => bail!(Reported(format!("the harness's release build failed: {status}"))), // it printed its own JSON line
        None => bail!("the harness's release build was killed: {status}"),
    }
}
