//! Gets the last release's files from git, and builds its binary. Both are kept in Cargo's target folder.

use crate::support::edition::Edition;
use crate::support::terminal::ROOT;
use crate::support::toolchains;
use std::path::{Path, PathBuf};

const VERSION: &str = "0.7.0";
const COMMIT: &str = "e6b4742b";

/// Returns a folder that `script` has filled, in this run or an earlier one. The script runs in that folder.
fn once(name: &str, script: &str) -> PathBuf {
    let name = format!("release-{VERSION}-{name}");
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(&name);
    let _lock = postbox_testkit::lock(&name);

    if !folder.join(".done").exists() {
        std::fs::create_dir_all(&folder).unwrap();
        toolchains::run(toolchains::shell(&format!("{script}\ntouch .done")).current_dir(&folder));
    }
    folder
}

fn extract() -> String {
    format!("git -C '{ROOT}' archive {COMMIT} -o \"$PWD/all.tar\"; tar -xf all.tar; rm all.tar")
}

/// The release's repository.
pub(super) fn files() -> PathBuf {
    once("files", &extract())
}

/// The release's manual, for a reader who changes nothing but the version of the packages.
pub(super) fn manual() -> Edition {
    let current = env!("CARGO_PKG_VERSION");
    let old = VERSION.replace('.', r"\.");

    // A recipe is copied by git's list of its files.
    let script = format!(
        "{}
         sed -i 's/{old}/{current}/g' docs/libraries/frameworks/*.md examples/frameworks/spring/pom.xml
         git init --quiet",
        extract()
    );
    Edition { root: once(&format!("manual-for-{current}"), &script) }
}

/// The variable `TEST_LAST_RELEASE` can name an existing binary with the feature `mysql`, which saves the build.
pub(super) fn binary() -> PathBuf {
    if let Some(existing) = std::env::var_os("TEST_LAST_RELEASE") {
        return existing.into();
    }

    // Today's lints are not for released code.
    let script = format!(
        "target=$PWD; cd '{}'
         unset RUSTFLAGS RUSTC_WORKSPACE_WRAPPER
         cargo build --locked --quiet -p postbox-relay --no-default-features --features mysql --target-dir \"$target\"
         cd \"$target\"",
        files().display()
    );
    once("build", &script).join("debug/postbox")
}
