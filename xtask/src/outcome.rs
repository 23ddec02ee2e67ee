//! Turns a command's result into an exit code. A command that produces results ends with one line of JSON on stdout.
//! Progress goes to stderr.

use anyhow::{Result, anyhow};
use serde_json::json;
use std::panic::UnwindSafe;
use std::process::ExitCode;

/// A failure whose JSON result line is already printed, so [`exit_code`] must not print another.
#[derive(Debug)]
pub struct Reported(pub String);

impl std::fmt::Display for Reported {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Reported {}

/// Runs a command, and reports its error or panic. With `prints_json`, a failure also ends with a line of JSON.
pub fn exit_code(prints_json: bool, run: impl FnOnce() -> Result<()> + UnwindSafe) -> ExitCode {
    let result =
        std::panic::catch_unwind(run).unwrap_or_else(|_| Err(anyhow!("the task panicked; see the output above")));
    let Err(error) = result else { return ExitCode::SUCCESS };

    if prints_json && !error.is::<Reported>() {
        println!("{}", json!({ "error": format!("{error:#}") }));
    }
    eprintln!("cargo x: {error:#}");
    ExitCode::FAILURE
}
