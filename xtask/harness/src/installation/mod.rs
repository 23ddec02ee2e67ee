//! `cargo x installation`: tests each way to install postbox that docs/start/install.md describes.
//! `cargo x test --release-checks` runs all of these checks.

mod crates;
mod deploy;
mod helm;
mod package;
mod trial;
mod wrappers;

use crate::{dist, shell, tools};
use anyhow::{Context, Result, anyhow, ensure};
use clap::ValueEnum;
use serde_json::json;
use std::cell::LazyCell;
use std::fs;
use trial::Trial;

const CARGO_DENY: &str = "cargo-deny=0.19.0";
/// Parts of the names of the tests that run again on the packages.
const PACKAGE_TESTS: [&str; 3] =
    ["the_packages_apply_an_event", "quick_start_has_one_effect", "full_tier_recipes::django"];

#[derive(clap::Args)]
#[group(skip)] // the group would have the same name as that of `dist::Options`
pub(crate) struct Options {
    /// The checks to run [default: all]
    checks: Vec<Check>,
    #[command(flatten)]
    dist: dist::Options,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Check {
    /// `cargo package` succeeds, and each crate contains all files that it compiles
    Crates,
    /// `cargo deny` accepts the licences and finds no banned crate
    Dependencies,
    /// The Debian package and the tarball install, and relay an event
    Package,
    /// The binary's wheel and npm package install, and relay an event
    Wrappers,
    /// The packages run the README's example and the quick starts, and the Debian package's binary runs a recipe
    Libraries,
    /// The Dockerfile, the Compose file and the Kubernetes manifests are valid, and their settings relay an event
    Deploy,
    /// The Helm chart installs on a Kubernetes API server, and its pods' commands relay and receive an event
    Helm,
    /// `cargo install --git` builds the last commit, and the result relays an event. Ignores --binary
    Git,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let checks = if options.checks.is_empty() { Check::value_variants() } else { &options.checks };

    // Building the packages takes minutes, so the checks share one build.
    let built = LazyCell::new(|| dist::build(&options.dist));
    let artifacts = || built.as_ref().map_err(|error| anyhow!("{error:#}"));

    run_each(checks, |check| check.run(&options.dist, artifacts).with_context(|| format!("{check:?}")))?;

    println!("{}", json!({ "passed": checks.len() }));
    Ok(())
}

/// Continues after a failure, and reports all failures together.
fn run_each<T>(items: &[T], step: impl Fn(&T) -> Result<()>) -> Result<()> {
    let failures = items.iter().filter_map(|item| step(item).err());
    let messages: Vec<String> = failures.map(|error| format!("{error:#}")).collect();

    ensure!(messages.is_empty(), "{}", messages.join("; "));
    Ok(())
}

impl Check {
    fn run<'a>(self, options: &dist::Options, artifacts: impl Fn() -> Result<&'a dist::Artifacts>) -> Result<()> {
        match self {
            Check::Crates => crates::check(),
            Check::Dependencies => dependencies(),
            Check::Package => package::check(artifacts()?),
            Check::Wrappers => wrappers::check(artifacts()?),
            Check::Libraries => libraries(artifacts()?),
            Check::Deploy => deploy::check(&options.binary()?),
            Check::Helm => helm::check(&options.binary()?),
            Check::Git => from_git(),
        }
    }
}

/// Runs some tests of the full tier again, on the packages instead of the checkout.
fn libraries(artifacts: &dist::Artifacts) -> Result<()> {
    let package = package::Installed::new(artifacts)?; // stays installed while the tests run

    // A run without any test fails. So each filter has its own run, and a renamed test cannot drop out unnoticed.
    run_each(&PACKAGE_TESTS, |name| {
        let mut tests = shell::cargo(&["x", "test", "--full", "--", "--filterset", &format!("test({name})")]);
        tests.env("TEST_RELAY", package.binary()).env("TEST_PACKAGES", &artifacts.folder);
        shell::run(tests)
    })
}

fn dependencies() -> Result<()> {
    let deny = tools::from_conda(&tools::folder(CARGO_DENY), CARGO_DENY, "cargo-deny")?;
    shell::run(shell::command_in(&shell::root(), deny, &["--locked", "check", "licenses", "bans", "sources"]))
}

/// Cargo runs outside the checkout and compiles postbox's crates from its own clone. It reuses the third-party crates
/// of earlier release builds, so the C libraries are not compiled again without `.cargo/config.toml`.
fn from_git() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let url = format!("file://{}", shell::root().display());
    let mut install = shell::cargo(&["install", "--locked", "--git", &url, "postbox-relay", "--features", "full"]);
    install.arg("--root").arg(folder.path()).arg("--target-dir").arg(shell::target());
    // CI sets this wrapper to clippy, which a user's installation does not run.
    install.current_dir(folder.path()).env_remove("RUSTC_WORKSPACE_WRAPPER");

    // Cargo gives the same file names to every clone's crates, and never checks a clone for changes. Without cleaning,
    // it would install those of an earlier commit, and the next release build could reuse those of this one.
    let clean = || shell::run(shell::cargo(&["clean", "--release", "--workspace"]));
    clean()?;
    shell::run(install).and(clean())?;

    fs::write(folder.path().join("postbox.toml"), "[stream.main]\nsink = \"kafka\"\n")?;
    Trial::new(&folder.path().join("bin/postbox"), folder.path())?.with_kafka()?.migrate_and_relay()
}
