//! Signals and inspects processes. macOS has no `/proc`, and a minimal Linux has neither `ps` nor a `kill` program.

use std::process::Command;

/// Sends a signal by its name, such as `TERM`.
///
/// # Panics
/// If the process does not exist.
pub fn signal(pid: u32, name: &str) {
    let status = Command::new("sh").args(["-c", &format!("kill -s {name} {pid}")]).status();
    assert!(status.is_ok_and(|status| status.success()), "cannot send SIG{name} to {pid}");
}

/// Whether a process exists, and is no zombie.
pub fn is_running(pid: u32) -> bool {
    states(pid).iter().any(|state| !['Z', 'X'].contains(state))
}

/// Whether a signal has stopped all threads of a process.
pub fn is_stopped(pid: u32) -> bool {
    let states = states(pid);
    !states.is_empty() && states.iter().all(|state| *state == 'T')
}

/// The state letter of each thread on Linux, and that of the process elsewhere.
fn states(pid: u32) -> Vec<char> {
    if !cfg!(target_os = "linux") {
        let output = Command::new("ps").args(["-o", "state=", "-p", &pid.to_string()]).output().expect("cannot run ps");
        return String::from_utf8_lossy(&output.stdout).trim().chars().take(1).collect();
    }

    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let lines = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
    // "pid (name) S ..": the name may hold anything, so the state is after its last parenthesis.
    lines.filter_map(|line| line.rsplit_once(") ")?.1.chars().next()).collect()
}
