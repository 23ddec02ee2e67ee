//! Reads CPU usage from `/proc`. Benchmarks report the load from unrelated processes, such as a compiler, because it
//! distorts their results.

use anyhow::{Context, Result};
use std::collections::HashMap;
use std::time::Instant;

/// The kernel counts CPU time in hundredths of a second, on every Linux that we build for.
pub(crate) const TICK_US: u64 = 10_000;

/// Positions in the result of [`ticks`].
const IDLE: usize = 3;
const IOWAIT: usize = 4;
const STEAL: usize = 7;

/// Measures CPU usage from the moment it is started.
pub(crate) struct CpuMonitor {
    start: Instant,
    busy: u64,
    ours: u64,
    all: Vec<u64>,
}

impl CpuMonitor {
    pub(crate) fn start() -> Result<CpuMonitor> {
        Ok(CpuMonitor { start: Instant::now(), busy: busy()?, ours: ours()?, all: ticks()? })
    }

    /// The average number of cores used by processes other than this process and its descendants.
    pub(crate) fn foreign_cores(&self) -> Result<f64> {
        // The sum can fall, because it misses a process that ends while `/proc` is being read.
        let ours = ours()?.saturating_sub(self.ours);
        let foreign = (busy()? - self.busy).saturating_sub(ours);

        let seconds = foreign as f64 * TICK_US as f64 / 1e6;
        Ok((seconds / self.start.elapsed().as_secs_f64() * 100.0).round() / 100.0)
    }

    /// The share of the time in which the hypervisor ran other machines on these CPUs.
    pub(crate) fn stolen_percent(&self) -> Result<f64> {
        let passed = Vec::from_iter(ticks()?.iter().zip(&self.all).map(|(now, then)| now.saturating_sub(*then)));
        let stolen = passed.get(STEAL).copied().unwrap_or_default();
        Ok((stolen as f64 / passed.iter().sum::<u64>().max(1) as f64 * 1_000.0).round() / 10.0)
    }
}

/// Ticks of all CPUs: user, nice, system, idle, iowait, irq, softirq and steal. Guest time is included in user.
fn ticks() -> Result<Vec<u64>> {
    let stat = std::fs::read_to_string("/proc/stat")?;
    let line =
        stat.lines().next().and_then(|l| l.strip_prefix("cpu ")).context("/proc/stat does not begin with cpu")?;
    Ok(line.split_whitespace().filter_map(|t| t.parse().ok()).take(STEAL + 1).collect())
}

/// Ticks in which a CPU ran this machine's processes or kernel.
pub(crate) fn busy() -> Result<u64> {
    let is_busy = |position: &usize| ![IDLE, IOWAIT, STEAL].contains(position);
    Ok(ticks()?.iter().enumerate().filter(|(position, _)| is_busy(position)).map(|(_, count)| count).sum())
}

/// Ticks of this process and of its descendants.
fn ours() -> Result<u64> {
    process_tree_ticks(std::process::id())
}

/// Ticks of a process and its descendants, including children that they have reaped.
pub(crate) fn process_tree_ticks(root: u32) -> Result<u64> {
    let mut processes = HashMap::new();
    for entry in std::fs::read_dir("/proc")? {
        let pid = entry?.file_name().to_str().and_then(|name| name.parse::<u32>().ok());
        // A process may exit during the scan. Its time then counts towards its parent.
        if let Some((pid, times)) = pid.and_then(|pid| Some((pid, times(pid)?))) {
            processes.insert(pid, times);
        }
    }

    let descends = |mut pid: u32| {
        while pid != root {
            match processes.get(&pid) {
                Some(times) => pid = times.parent,
                None => return false,
            }
        }
        true
    };
    Ok(processes.iter().filter(|(pid, _)| descends(**pid)).map(|(_, t)| t.own + t.reaped).sum())
}

/// The CPU times of a process, in ticks.
pub(crate) struct Times {
    /// The parent's process id.
    pub(crate) parent: u32,
    pub(crate) own: u64,
    /// The time of the children that have exited and been waited for.
    pub(crate) reaped: u64,
}

/// Reads the CPU times of a process, or returns `None` if it has exited.
pub(crate) fn times(pid: u32) -> Option<Times> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;

    // The name in brackets may hold anything. After it: state, ppid, .., utime, stime, cutime, cstime.
    let fields: Vec<&str> = stat.rsplit(')').next()?.split_whitespace().collect();
    let tick = |n: usize| fields.get(n)?.parse::<u64>().ok();
    Some(Times { parent: fields.get(1)?.parse().ok()?, own: tick(11)? + tick(12)?, reaped: tick(13)? + tick(14)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_cpu_time_is_counted() {
        let busy_before = busy().unwrap();
        let ours_before = ours().unwrap();

        // Scanning `/proc` is itself the work that uses the CPU.
        let start = Instant::now();
        while ours().unwrap() - ours_before < 20 {
            assert!(start.elapsed().as_secs() < 60, "0.2 s of CPU time was not counted");
        }

        assert!(busy().unwrap() - busy_before >= 15, "the machine's CPU time must include this process");
    }
}
