//! `postbox --version`, and the build script that finds its commit. Cargo runs the script for an empty crate.
//!
//! The script takes the commit from the file that `cargo package` adds, or else from git, or else from `RELAY_BUILD_COMMIT`.

use crate::support::harness::Folder;
use serde_json::Value;
use std::fs;
use std::path::Path;
use std::process::{Command, Output};

const CRATE: &str = "crates/postbox-relay";
const MANIFEST: &str = "[package]\nname = \"empty\"\nversion = \"1.2.3\"\nedition = \"2024\"\n[workspace]\n";

/// Creates a source tree in `root`, with the real build script at its real path.
fn create_sources(root: &Path) {
    let folder = root.join(CRATE);
    fs::create_dir_all(folder.join("src")).unwrap();
    fs::write(folder.join("Cargo.toml"), MANIFEST).unwrap();
    fs::write(folder.join("build.rs"), include_str!("../../../../postbox-relay/build.rs")).unwrap();
    fs::write(folder.join("src/lib.rs"), "").unwrap();
}

fn git(root: &Path, args: &[&str]) -> String {
    let mut command = Command::new("git");
    // Neither the user's git configuration nor a hook's `GIT_DIR` may affect the test's repository.
    command.current_dir(root).env_clear().env("PATH", std::env::var_os("PATH").unwrap());
    command.args(["-c", "user.name=Test", "-c", "user.email=test@example.com"]);

    let output = command.args(args).output().unwrap();
    assert!(output.status.success(), "git {args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Makes a commit, and returns the version that a build of it must show.
fn commit(root: &Path, message: &str) -> String {
    git(root, &["commit", "--allow-empty", "--message", message]);
    format!("1.2.3 ({})", &git(root, &["rev-parse", "HEAD"])[..7])
}

/// Makes `root` a repository that tracks all of its files. Returns the same as [`commit`].
fn create_repository(root: &Path) -> String {
    git(root, &["init", "--initial-branch=topic/first"]);
    git(root, &["add", "."]);
    commit(root, "first")
}

/// `variable` is the value of `RELAY_BUILD_COMMIT`. An empty value counts as unset.
fn cargo_check(root: &Path, variable: &str) -> Output {
    let mut command = Command::new(env!("CARGO"));
    command.args(["check", "--offline", "--message-format=json", "--target-dir", "target"]);
    command.current_dir(root.join(CRATE)).env("RELAY_BUILD_COMMIT", variable).output().unwrap()
}

/// Cargo's JSON messages for one successful build.
struct Build(Vec<Value>);

impl Build {
    fn run(root: &Path, variable: &str) -> Build {
        let output = cargo_check(root, variable);
        assert!(output.status.success(), "{output:?}");
        let stdout = String::from_utf8(output.stdout).unwrap();
        Build(stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect())
    }

    fn version(&self) -> &str {
        let script = self.0.iter().find(|message| message["reason"] == "build-script-executed").unwrap();
        // `env` has pairs of name and value, and the script sets only `RELAY_LONG_VERSION`.
        script["env"][0][1].as_str().unwrap()
    }

    fn artifact(&self, kind: &str) -> &Value {
        let mut artifacts = self.0.iter().filter(|message| message["reason"] == "compiler-artifact");
        artifacts.find(|artifact| artifact["target"]["kind"][0] == kind).unwrap()
    }
}

/// Asserts that a build shows `version`, and that a second build has nothing to do.
#[track_caller]
fn assert_version(root: &Path, variable: &str, version: &str) {
    assert_eq!(Build::run(root, variable).version(), version);
    assert_eq!(Build::run(root, variable).artifact("lib")["fresh"], true, "the second build compiled the crate again");
}

#[test]
fn only_the_long_option_shows_the_commit() {
    let folder = Folder::new();
    assert_eq!(folder.ok(&["-V"]).stdout, concat!("postbox ", env!("CARGO_PKG_VERSION"), "\n"));

    // A copy of the sources without `.git` has no commit to show.
    let checkout = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let commit = checkout.join(".git").exists().then(|| format!(" ({})", &git(&checkout, &["rev-parse", "HEAD"])[..7]));

    let expected = format!("postbox {}{}\n", env!("CARGO_PKG_VERSION"), commit.unwrap_or_default());
    assert_eq!(folder.ok(&["--version"]).stdout, expected);
}

#[test]
fn the_commit_follows_head() {
    let folder = Folder::new();
    let root = folder.path();
    create_sources(root);
    let first = create_repository(root);

    assert_version(root, "", &first);
    assert_version(root, "", &commit(root, "on a branch with a file"));

    // Packing removes the branch's file, which the script watches. It must notice a commit even if that file is missing at
    // both builds, and also when the file comes back.
    git(root, &["pack-refs", "--all"]);
    Build::run(root, "");
    let packed = commit(root, "on a packed branch");
    git(root, &["pack-refs", "--all"]);
    assert_version(root, "", &packed);
    assert_version(root, "", &commit(root, "after packing"));

    git(root, &["switch", "--detach", "HEAD~3"]);
    assert_version(root, "", &first);
    assert_version(root, "fedcba9", &commit(root, "git takes precedence over the variable"));
}

#[test]
fn a_worktree_shows_its_own_commit() {
    let folder = Folder::new();
    let main = folder.file("main");
    let linked = folder.file("linked");
    create_sources(&main);
    let first = create_repository(&main);
    git(&main, &["worktree", "add", "../linked"]);
    commit(&main, "in the main worktree");

    assert_version(&linked, "", &first);
    assert_version(&linked, "", &commit(&linked, "in the linked worktree"));
}

#[test]
fn a_copy_never_shows_the_commit_of_another_repository() {
    let folder = Folder::new();
    let copy = folder.file("vendor/postbox");
    create_sources(&copy);
    create_repository(folder.path());

    // The script trusts only a repository that tracks the crate at `crates/postbox-relay`.
    assert_version(&copy, "", "1.2.3");

    // The path is the real one here, but the files are untracked.
    create_sources(folder.path());
    assert_version(folder.path(), "", "1.2.3");
}

#[test]
fn a_packaged_crate_shows_the_commit_that_cargo_recorded() {
    let folder = Folder::new();
    create_sources(folder.path());
    let info = r#"{ "git": { "sha1": "0123456789abcdef0123456789abcdef01234567" }, "path_in_vcs": "" }"#;
    fs::write(folder.file(CRATE).join(".cargo_vcs_info.json"), info).unwrap();
    create_repository(folder.path());

    assert_version(folder.path(), "", "1.2.3 (0123456)");
}

#[test]
fn a_build_without_a_repository_takes_the_commit_from_the_variable() {
    let folder = Folder::new();
    create_sources(folder.path());
    assert_version(folder.path(), "FEDCBA9876", "1.2.3 (fedcba9)");
    assert_version(folder.path(), "", "1.2.3");

    let refused = cargo_check(folder.path(), "main");
    assert!(!refused.status.success());
    assert!(String::from_utf8_lossy(&refused.stderr).contains("not a commit hash"), "{refused:?}");
}

#[test]
fn a_build_without_git_shows_no_commit() {
    let folder = Folder::new();
    create_sources(folder.path());
    create_repository(folder.path());

    // The compiled script runs on its own, with a `PATH` that has no git.
    let build = Build::run(folder.path(), "");
    let mut script = Command::new(build.artifact("custom-build")["filenames"][0].as_str().unwrap());
    let output = script.current_dir(folder.file(CRATE)).env_clear().env("PATH", folder.path()).output().unwrap();

    assert!(output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).ends_with("RELAY_LONG_VERSION=1.2.3\n"), "{output:?}");
}
