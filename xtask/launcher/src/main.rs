//! The entry point of `cargo x`: builds xtask with the same features as the tests, then runs it. `cargo run -p xtask`
//! would select different features and recompile librdkafka, SQLite and most other dependencies.

use std::env;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};

/// Building one small test makes cargo apply the features of dev-dependencies too.
const BUILD: [&str; 7] = ["build", "--workspace", "--all-features", "--bin", "xtask", "--test", "parsers"];

fn main() -> std::io::Result<ExitCode> {
    let packages = concat!(env!("CARGO_MANIFEST_DIR"), "/../../.ci/packages");
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    if !(command("bash").args([packages, "build"]).status()?.success()
        && command(cargo).args(BUILD).status()?.success())
    {
        return Ok(ExitCode::FAILURE);
    }
    Err(command(env::current_exe()?.with_file_name("xtask")).args(env::args_os().skip(1)).exec())
}

/// Builds a command without the package variables that `cargo run` sets. Build scripts that watch them would otherwise
/// rerun.
fn command(program: impl AsRef<Path>) -> Command {
    let mut command = Command::new(program.as_ref());
    for (name, _) in env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    command
}
