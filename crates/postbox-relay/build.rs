//! Finds the commit that `postbox --version` shows, and passes it to the compiler in `RELAY_LONG_VERSION`.
//!
//! The first of these that knows the commit wins: the file that `cargo package` adds, postbox's own git repository, and
//! the variable `RELAY_BUILD_COMMIT`. If none does, the version has no commit.
//!
//! Neither variable starts with `POSTBOX_`. They reach the relay under `cargo run`, and it warns of unknown variables
//! with that prefix.

use std::path::Path;
use std::process::Command;

/// Names the commit in a build without `.git`, such as that of the container image.
const COMMIT_VARIABLE: &str = "RELAY_BUILD_COMMIT";
/// Git's shortest default abbreviation. A fixed length gives the same output in every clone.
const COMMIT_DIGITS: usize = 7;

fn main() {
    // Without any such line, Cargo would rerun the script whenever a file of the crate changes.
    watch(Path::new("build.rs"));
    let version = env!("CARGO_PKG_VERSION");
    match from_package().or_else(from_git).or_else(from_variable) {
        Some(commit) => println!("cargo::rustc-env=RELAY_LONG_VERSION={version} ({commit})"),
        None => println!("cargo::rustc-env=RELAY_LONG_VERSION={version}"),
    }
}

fn from_package() -> Option<String> {
    let file = Path::new(".cargo_vcs_info.json");
    let json = std::fs::read_to_string(file).ok()?;
    watch(file);
    let (_, after_key) = json.split_once("\"sha1\"")?;
    abbreviate(after_key.split('"').nth(1)?)
}

fn from_git() -> Option<String> {
    // A copy inside another project's repository is untracked, or tracked under another path.
    let tracked_path = git(&["ls-tree", "--full-name", "--name-only", "HEAD", "Cargo.toml"])?;
    if tracked_path != "crates/postbox-relay/Cargo.toml" {
        return None;
    }
    watch_head()?;
    abbreviate(&git(&["rev-parse", "HEAD"])?)
}

fn from_variable() -> Option<String> {
    println!("cargo::rerun-if-env-changed={COMMIT_VARIABLE}");
    let value = std::env::var(COMMIT_VARIABLE).ok().filter(|value| !value.is_empty())?;
    let commit = abbreviate(&value);
    if commit.is_none() {
        println!(
            "cargo::error={COMMIT_VARIABLE} is {value:?}, which is not a commit hash; \
             hint: set it to the output of `git rev-parse HEAD`, or unset it"
        );
    }
    commit
}

/// Makes Cargo rerun the script when `HEAD` moves. `--git-path` also finds the files of a linked worktree.
fn watch_head() -> Option<()> {
    let git_path = |name: &str| git(&["rev-parse", "--git-path", name]);
    watch(Path::new(&git_path("HEAD")?));
    // The reftable format keeps `HEAD` in the worktree's tables, and branches in the shared ones.
    for option in ["--git-dir", "--git-common-dir"] {
        watch(&Path::new(&git(&["rev-parse", option])?).join("reftable"));
    }
    let Some(branch) = git(&["symbolic-ref", "--quiet", "HEAD"]) else {
        return Some(()); // a detached `HEAD` contains the commit itself
    };
    let branch_file = git_path(&branch)?;
    let branch_file = Path::new(&branch_file);
    if !branch_file.exists() {
        watch(Path::new(&git_path("packed-refs")?));
    }
    // A packed branch has no file until its next commit, which then changes the nearest existing folder.
    watch(branch_file.ancestors().find(|path| path.exists())?);
    Some(())
}

/// Skips a missing path, for which Cargo would rerun the script in every build.
fn watch(path: &Path) {
    if path.exists() {
        println!("cargo::rerun-if-changed={}", path.display());
    }
}

/// Runs git in the crate's folder. Returns `None` if git is missing or fails.
fn git(args: &[&str]) -> Option<String> {
    let mut command = Command::new("git");
    // A git hook sets these variables, possibly for another repository.
    for name in ["GIT_DIR", "GIT_COMMON_DIR", "GIT_WORK_TREE"] {
        command.env_remove(name);
    }
    let output = command.args(args).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim_end().to_owned())
}

fn abbreviate(hash: &str) -> Option<String> {
    let is_hash = hash.len() >= COMMIT_DIGITS && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_hash.then(|| hash[..COMMIT_DIGITS].to_ascii_lowercase())
}
