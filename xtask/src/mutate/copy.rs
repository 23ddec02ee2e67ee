//! The scratch copy of the repository that mutations are applied to. It has its own target directory and is kept
//! between runs for incremental builds.

use super::Mutation;
use crate::{shell, tidy};
use anyhow::{Context, Result, ensure};
use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};

pub(super) struct Copy {
    pub(super) root: PathBuf,
}

impl Copy {
    pub(super) fn of_repository() -> Result<Copy> {
        let copy = Copy { root: shell::target().join("mutate") };
        let files = shell::output(shell::command("git", &["ls-files", "-co", "--exclude-standard", "-z"]))?;
        let files: HashSet<PathBuf> = files.split('\0').filter(|p| !p.is_empty()).map(PathBuf::from).collect();
        remove_others(&copy.root, Path::new(""), &files)?;
        for file in &files {
            let (from, to) = (shell::root().join(file), copy.root.join(file));
            // Unchanged files keep their modification time, so Cargo does not recompile them.
            if from.is_file() && fs::read(&from)? != fs::read(&to).unwrap_or_default() {
                fs::create_dir_all(to.parent().expect("the file is inside the copy"))?;
                fs::copy(&from, &to).with_context(|| format!("cannot copy {}", file.display()))?;
            }
        }
        let built = copy.root.join("target/debug");
        if !built.exists() {
            for folder in [".fingerprint", "build", "deps"] {
                link_dependencies(&shell::target().join("debug").join(folder), &built.join(folder), true)?;
            }
        }
        Ok(copy)
    }

    /// Applies the mutation, runs `act`, and restores the file.
    pub(super) fn changed<T>(&self, m: &Mutation, act: impl FnOnce() -> Result<T>) -> Result<T> {
        let path = self.root.join(m.file);
        let text = fs::read_to_string(&path).with_context(|| format!("cannot read {}", m.file))?;
        ensure!(
            text.matches(m.text).count() == 1,
            "{} must contain `{}` exactly once; hint: run `cargo x tidy`",
            m.file,
            m.text
        );
        fs::write(&path, text.replace(m.text, m.instead))?;
        let done = act();
        fs::write(&path, text)?;
        done
    }

    /// Runs the tests of these mutations. Returns Cargo's stderr (compiler errors) followed by its stdout.
    pub(super) fn test(&self, mutations: &[&Mutation]) -> Result<String> {
        let mut cargo = shell::cargo(&["test", "--workspace", "--all-features", "--no-fail-fast"]);
        cargo.current_dir(&self.root).env("CARGO_TARGET_DIR", self.root.join("target"));
        cargo.env("CARGO_PROFILE_DEV_DEBUG", "0"); // builds and links faster without debug information
        let binaries: HashSet<&str> = mutations.iter().map(|m| m.binary).collect();
        cargo.args(binaries.iter().flat_map(|binary| ["--test", binary]));
        cargo.arg("--").args(mutations.iter().map(|m| m.test));
        let output = cargo.output().context("cannot start cargo")?;
        Ok(String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned())
    }
}

/// Removes files from the copy that are no longer in the repository.
fn remove_others(root: &Path, folder: &Path, files: &HashSet<PathBuf>) -> Result<()> {
    let Ok(entries) = fs::read_dir(root.join(folder)) else { return Ok(()) };
    for entry in entries {
        let entry = entry?;
        let path = folder.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            if path != Path::new("target") {
                remove_others(root, &path, files)?;
            }
        } else if !files.contains(&path) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Hard-links compiled third-party crates from the main target directory, which saves build time and disk space.
/// Workspace crates are skipped, because recompiling them would overwrite the originals through the links.
fn link_dependencies(from: &Path, to: &Path, top: bool) -> Result<()> {
    let ours = |name: &str| {
        let name = name.trim_start_matches("lib").replace('_', "-");
        tidy::crate_names().any(|crate_| name.starts_with(crate_))
    };
    let Ok(entries) = fs::read_dir(from) else { return Ok(()) };
    fs::create_dir_all(to)?;
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name();
        let text = name.to_string_lossy();
        let library = text.starts_with("lib") || from.file_name().is_none_or(|folder| folder != "deps");
        if top && (ours(&text) || !library) {
            continue;
        }
        if entry.file_type()?.is_dir() {
            link_dependencies(&entry.path(), &to.join(&name), false)?;
        } else {
            fs::hard_link(entry.path(), to.join(&name)).with_context(|| format!("cannot link {text}"))?;
        }
    }
    Ok(())
}
