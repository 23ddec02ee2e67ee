//! Checks that the publishable crates can be packaged, and that each package is complete.
//!
//! Cargo's own verification would compile all dependencies again, and only with the default features. This check
//! compares each package with the files that rustc read in the tests' build, which has all features.

use crate::shell;
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

const REQUIRED_FILES: [&str; 3] = ["README.md", "LICENSE-MIT", "LICENSE-APACHE"];
/// Clippy records these files of the workspace as inputs too.
const READ_BY_CLIPPY: [&str; 2] = ["clippy.toml", "Cargo.toml"];

pub(super) fn check() -> Result<()> {
    let mut packages = shell::packages()?;
    // In Cargo's metadata, a local crate has no `source`, and one that may be published anywhere has no `publish`.
    packages.retain(|package| package["source"].is_null() && package["publish"].is_null());
    let names = Vec::from_iter(packages.iter().filter_map(|package| package["name"].as_str()));
    ensure!(names.contains(&"postbox-relay"), "postbox-relay is not among the publishable crates: {names:?}");

    let mut cargo = shell::cargo(&["package", "--locked", "--allow-dirty", "--no-verify", "--quiet"]);
    cargo.args(names.iter().flat_map(|name| ["--package", name]));
    shell::run(cargo)?;

    // Naming a test enables the features of the dev-dependencies, so Cargo reuses the libraries of the tests' build.
    let mut build = shell::cargo(&["build", "--workspace", "--all-features", "--lib", "--test", "embedded"]);
    build.arg("--message-format=json");
    let messages = shell::output(build)?.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;

    let mut problems = Vec::new();
    for (package, name) in packages.iter().zip(names) {
        let manifest = Path::new(package["manifest_path"].as_str().unwrap_or_default());
        let folder = manifest.parent().context("a manifest has no folder")?;
        let listed = shell::output(shell::cargo(&["package", "--list", "--allow-dirty", "--package", name]))?;
        let packaged = BTreeSet::from_iter(listed.lines().map(|file| folder.join(file)));

        let mut needed = compiled_files(&messages, &package["id"]).with_context(|| name.to_owned())?;
        needed.extend(REQUIRED_FILES.map(|file| folder.join(file)));
        problems.extend(needed.difference(&packaged).map(|file| format!("{name} lacks {}", file.display())));
    }

    ensure!(problems.is_empty(), "{}\nhint: move each file into its crate's folder", problems.join("\n"));
    Ok(())
}

/// The files that rustc read to compile a package's library, including those of `include_str!`.
fn compiled_files(messages: &[Value], id: &Value) -> Result<BTreeSet<PathBuf>> {
    let artifacts = messages.iter().filter(|message| message["package_id"] == *id);
    let mut outputs = artifacts.filter_map(|artifact| artifact["filenames"].as_array()).flatten();
    // rustc writes the dependency file `NAME.d` beside `libNAME.rmeta`.
    let metadata = outputs.find_map(|file| file.as_str()?.strip_suffix(".rmeta")).context("no library was built")?;
    let (folder, name) = metadata.rsplit_once("/lib").context("the library has an unexpected name")?;

    // The dependency file has an empty make rule for each input.
    let rules = std::fs::read_to_string(format!("{folder}/{name}.d"))?;
    let inputs = rules.lines().filter_map(|line| line.strip_suffix(':')).map(|file| file.replace("\\ ", " "));

    let root = shell::root();
    let mut files = inputs.map(|file| root.join(file).canonicalize()).collect::<Result<BTreeSet<_>, _>>()?;
    files.retain(|file| READ_BY_CLIPPY.iter().all(|name| *file != root.join(name)));
    ensure!(files.iter().any(|file| file.ends_with("src/lib.rs")), "{name}.d does not list src/lib.rs");
    Ok(files)
}
