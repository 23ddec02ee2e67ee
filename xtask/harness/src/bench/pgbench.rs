//! Saturating writers. pgbench is the client, because it needs little CPU.

use crate::shell;
use anyhow::{Context, Result};
use postbox_testkit::services::PgVersion;
use std::path::Path;
use std::time::Duration;

const CLIENTS: u32 = 8;

/// How often per second the usual number of clients run the script.
pub(super) fn rate(url: &str, script: &Path, time: Duration) -> Result<f64> {
    rate_of(CLIENTS, url, script, time)
}

pub(super) fn rate_of(clients: u32, url: &str, script: &Path, time: Duration) -> Result<f64> {
    let program = PgVersion::installed().programs()?.join("pgbench").display().to_string();
    let clients = format!("--client={clients}");
    let seconds = format!("--time={}", time.as_secs().max(1));

    let mut command = shell::command(&program, &["--no-vacuum", "--protocol=prepared", &clients, &seconds, "--file"]);
    command.arg(script).arg(url);
    let report = shell::output(command)?;

    let rate = report.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next()?.parse::<f64>().ok());
    rate.map(f64::round).with_context(|| format!("pgbench printed no rate: {report}"))
}
