//! `cargo x dist`: builds a tarball and a Debian package. Both have the stripped binary, shell completions, manual
//! pages, licences, and the systemd unit and configuration from `deploy/systemd`. It also builds the client libraries'
//! packages, and wraps the binary as a wheel and an npm package.

mod debian;
mod notices;

use crate::{builds, shell};
use anyhow::{Context, Result};
use serde_json::json;
use std::env::consts::{ARCH, OS};
use std::fs;
use std::path::{Path, PathBuf};

pub use debian::library_packages;

/// The workspace has one version, so xtask's version is the relay's.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The folders in `clients` that have a package.
pub const LIBRARIES: [&str; 4] = ["typescript", "python", "go", "java"];
const CONFIGURATION: [&str; 2] = ["postbox.toml", "postbox.env"];

#[derive(clap::Args)]
pub struct Options {
    /// Use this `postbox` binary instead of a release build with all connectors
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
}

impl Options {
    /// The given binary, or else a fresh release build.
    pub fn binary(&self) -> Result<PathBuf> {
        let Some(given) = &self.binary else { return builds::packaged() };
        given.canonicalize().with_context(|| format!("cannot find {}; hint: omit --binary", given.display()))
    }
}

pub struct Artifacts {
    /// Holds all files.
    pub folder: PathBuf,
    pub tarball: PathBuf,
    /// `None` on a system without Debian's tools.
    pub package: Option<PathBuf>,
}

pub fn run(options: &Options) -> Result<()> {
    let Artifacts { folder, tarball, package } = build(options)?;
    println!("{}", json!({ "folder": folder, "tarball": tarball, "package": package }));
    Ok(())
}

/// Replaces the contents of `target/dist`.
pub fn build(options: &Options) -> Result<Artifacts> {
    let binary = options.binary()?;
    let scratch = tempfile::tempdir()?;
    let name = format!("postbox-{VERSION}-{ARCH}-{OS}");
    let prefix = scratch.path().join(&name);
    stage(&binary, &prefix)?;

    let output = shell::target().join("dist");
    if output.exists() {
        fs::remove_dir_all(&output)?;
    }
    fs::create_dir(&output)?;

    // Files get the time of the last commit, so that the same binary always gives the same archives.
    let time = shell::output(shell::command("git", &["log", "-1", "--format=%ct"]))?;
    let has_debian_tools = shell::output(shell::command("dpkg-shlibdeps", &["--version"])).is_ok();
    let package = if has_debian_tools {
        Some(debian::build(&prefix, time.trim(), &output)?)
    } else {
        eprintln!("skipping the Debian package: dpkg-shlibdeps is missing; hint: install dpkg-dev");
        None
    };

    // Only the tarball gets these files from `prefix`, so they are added after the Debian package is built. The package
    // installs under `/usr`, and has its configuration in `/etc/postbox`.
    let unit = read("deploy/systemd/postbox.service")?.replace("=/usr/bin/", "=/usr/local/bin/");
    write(&prefix.join("lib/systemd/system/postbox.service"), &unit)?;
    for file in CONFIGURATION {
        write(&prefix.join("share/postbox").join(file), &read(&format!("deploy/systemd/{file}"))?)?;
    }

    let tarball = output.join(format!("{name}.tar.gz"));
    let mut tar = shell::command_in(scratch.path(), "tar", &["--sort=name", "--owner=0", "--group=0"]);
    tar.args(["--numeric-owner", "--mode=u=rwX,go=rX", &format!("--mtime=@{}", time.trim()), "-czf"]);
    tar.arg(&tarball).arg(&name);
    shell::run(tar)?;

    language_packages(&prefix, &output)?;
    write_checksums(&output)?;
    Ok(Artifacts { folder: output, tarball, package })
}

/// Writes `SHA256SUMS` for all files in `output`, sorted by name.
fn write_checksums(output: &Path) -> Result<()> {
    let mut sums = shell::command_in(output, "sha256sum", &[]);
    let names = fs::read_dir(output)?.map(|entry| entry.map(|entry| entry.file_name()));
    sums.args(names.collect::<Result<std::collections::BTreeSet<_>, _>>()?);

    write(&output.join("SHA256SUMS"), &shell::output(sums)?)
}

/// Builds the wheel and the npm package that wrap the binary, and the package of each client library.
fn language_packages(prefix: &Path, output: &Path) -> Result<()> {
    let prefix = prefix.display().to_string();
    let output = output.display().to_string();

    shell::run(shell::command("bash", &["clients/cli/package", &prefix, VERSION, &output]))?;
    for tasks in LIBRARIES.map(|library| format!("clients/{library}/tasks")) {
        shell::run(shell::command("bash", &[&tasks, "package", &output]))?;
    }
    Ok(())
}

/// Writes the files that both archives have, as they are laid out under `/usr/local`.
fn stage(binary: &Path, prefix: &Path) -> Result<()> {
    let stripped = prefix.join("bin/postbox");
    fs::create_dir_all(prefix.join("bin"))?;
    let mut strip = shell::command("strip", &["--remove-section=.comment", "-o"]);
    strip.arg(&stripped).arg(binary);
    shell::run(strip)?;

    let postbox = |args: &[&str]| shell::output(shell::command_in(prefix, &stripped, args));
    for (name, file) in [
        ("bash", "share/bash-completion/completions/postbox"),
        ("zsh", "share/zsh/site-functions/_postbox"),
        ("fish", "share/fish/vendor_completions.d/postbox.fish"),
    ] {
        write(&prefix.join(file), &postbox(&["completions", name])?)?;
    }
    postbox(&["man", "share/man/man1"])?;

    let documents = prefix.join("share/doc/postbox");
    write(&documents.join("changelog"), &read("CHANGELOG.md")?)?;
    write(&documents.join("alerts.yml"), &read("deploy/alerts/postbox.yml")?)?;
    write(&documents.join("grafana.json"), &read("deploy/grafana/postbox.json")?)?;
    write(&documents.join("third-party-notices"), &notices::text()?)?;
    for file in ["LICENSE-MIT", "LICENSE-APACHE"] {
        write(&documents.join(file), &read(file)?)?;
    }
    // Debian expects these files to be compressed. `-n` omits their timestamps, which keeps the archives reproducible.
    shell::run(shell::command_in(prefix, "gzip", &["-9nr", "share/man", "share/doc/postbox/changelog"]))
}

/// Reads a file of the repository.
pub fn read(path: &str) -> Result<String> {
    fs::read_to_string(shell::root().join(path)).with_context(|| format!("cannot read {path}"))
}

/// Writes a file, and creates its folder.
fn write(path: &Path, text: &str) -> Result<()> {
    fs::create_dir_all(path.parent().context("the path has no parent")?)?;
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}
