//! Helpers for running external commands. Errors include the failed command line.

use anyhow::{Context, Result, bail};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The root of the current checkout. It may differ from the checkout that built xtask, because checkouts can share a
/// target directory.
pub fn root() -> PathBuf {
    let here = std::env::current_dir().unwrap_or_default();
    let top = here.ancestors().find(|folder| folder.join("xtask/Cargo.toml").exists());
    let built = || Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("xtask is inside the repository");
    top.unwrap_or_else(built).to_path_buf()
}

/// A command that runs in the repository's top folder.
pub fn command(program: &str, args: &[&str]) -> Command {
    command_in(&root(), program, args)
}

/// A command that runs in `folder`.
pub fn command_in(folder: &Path, program: impl AsRef<Path>, args: &[&str]) -> Command {
    let mut command = Command::new(program.as_ref());
    command.args(args).current_dir(folder);

    // `cargo run` sets these for xtask. Build scripts that watch them would rerun.
    for (name, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    command
}

/// A command for the same Cargo executable that started xtask.
pub fn cargo(args: &[&str]) -> Command {
    let mut cargo = command(&std::env::var("CARGO").unwrap_or_else(|_| "cargo".into()), args);
    if args.iter().any(|arg| ["--release", "--profile"].contains(arg)) {
        cargo.env_remove("RUSTC_WORKSPACE_WRAPPER"); // CI sets this to clippy
    }
    cargo
}

/// Prints and runs a command. A non-zero exit status is an error.
pub fn run(mut command: Command) -> Result<()> {
    let command_line = to_command_line(&command);
    eprintln!("$ {command_line}");

    let status = command.status().with_context(|| format!("cannot start `{command_line}`"))?;
    if !status.success() {
        bail!("`{command_line}` exited with {status}");
    }
    Ok(())
}

/// Like `run`, but passes each line of stdout and stderr to `on_line` as it is printed.
pub fn each_line(mut command: Command, mut on_line: impl FnMut(&str)) -> Result<()> {
    let command_line = to_command_line(&command);
    eprintln!("$ {command_line}");

    let (output, writer) = std::io::pipe()?;
    command.stdout(writer.try_clone()?).stderr(writer);
    let mut child = command.spawn().with_context(|| format!("cannot start `{command_line}`"))?;
    drop(command); // its copies of the pipe would keep the pipe open

    let mut output = BufReader::new(output);
    let mut line = Vec::new();
    while output.read_until(b'\n', &mut line)? > 0 {
        on_line(String::from_utf8_lossy(&line).trim_end_matches('\n'));
        line.clear();
    }

    let status = child.wait()?;
    if !status.success() {
        bail!("`{command_line}` exited with {status}");
    }
    Ok(())
}

/// Runs a command and returns its stdout.
pub fn output(mut command: Command) -> Result<String> {
    let command_line = to_command_line(&command);
    let output = command.output().with_context(|| format!("cannot start `{command_line}`"))?;
    if !output.status.success() {
        let printed = if output.stderr.is_empty() { &output.stdout } else { &output.stderr };
        bail!("`{command_line}` exited with {}: {}", output.status, String::from_utf8_lossy(printed).trim());
    }

    String::from_utf8(output.stdout).with_context(|| format!("`{command_line}` printed invalid UTF-8"))
}

/// Runs a command and parses its stdout as JSON.
pub fn json(command: Command) -> Result<serde_json::Value> {
    let command_line = to_command_line(&command);
    serde_json::from_str(&output(command)?).with_context(|| format!("`{command_line}` printed invalid JSON"))
}

/// Cargo's description of the workspace and of its dependencies on this platform, with all features.
pub fn packages() -> Result<Vec<serde_json::Value>> {
    let host = output(command("rustc", &["--print", "host-tuple"]))?;
    let options = ["metadata", "--format-version=1", "--locked", "--all-features", "--filter-platform", host.trim()];
    Ok(serde_json::from_value(json(cargo(&options))?["packages"].take())?)
}

fn to_command_line(command: &Command) -> String {
    let mut words = vec![command.get_program().to_string_lossy()];
    words.extend(command.get_args().map(|a| a.to_string_lossy()));
    words.join(" ")
}

/// The target directory that contains this executable.
pub fn target() -> PathBuf {
    let exe = std::env::current_exe().expect("cannot locate the xtask executable");
    exe.ancestors().nth(2).expect("xtask must run from target/debug or target/release").to_path_buf()
}
