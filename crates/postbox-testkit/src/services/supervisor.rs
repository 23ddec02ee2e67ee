//! Runs a test server under a supervising shell (`resources/supervise.sh`) that guarantees cleanup.
//!
//! The shell outlives the test process. When the pipe between them closes, for any reason, the shell kills the server
//! and removes its directory. PR_SET_PDEATHSIG would not work: it fires when the spawning *thread* exits, and tests run
//! on short-lived threads.

use super::shared::Address;
use anyhow::{Context, Result, bail, ensure};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

const SCRIPT: &str = include_str!("../../resources/supervise.sh");

/// The startup timeout. RabbitMQ has needed more than 90 s on a busy machine.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(300);

/// The exit status of a JVM that SIGTERM has shut down: 128 plus the signal's number.
pub(super) const EXIT_ON_SIGTERM: i64 = 143;

/// How many lines of a server's log an error includes.
const LOG_TAIL_LINES: usize = 30;

/// Describes the server process to run.
pub(crate) struct ServerSpec {
    /// The name used in error messages, such as "PostgreSQL 15".
    pub(crate) name: String,
    /// The server's own folder; removed with the supervisor.
    pub(crate) folder: PathBuf,
    pub(crate) command: Vec<String>,
    pub(crate) env: Vec<(&'static str, String)>,
}

/// A supervised server. Dropping it kills the server and waits until its folder is gone.
pub(crate) struct Supervisor {
    name: String,
    folder: PathBuf,
    /// `None` for a shared server, which a test may use but not stop.
    shell: Option<Shell>,
    pid: u32,
}

struct Shell {
    process: Child,
    commands: ChildStdin,
    answers: BufReader<ChildStdout>,
}

impl Supervisor {
    /// Starts the supervising shell. Call `start` to launch the server.
    pub(crate) fn new(spec: ServerSpec) -> Result<Supervisor> {
        let mut process = Command::new("sh")
            .args(["-c", SCRIPT, "supervise"])
            .arg(&spec.folder)
            .args(&spec.command)
            .envs(spec.env.iter().map(|(k, v)| (k, v)))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null()) // an inherited stderr would keep its reader waiting until cleanup ends
            .process_group(0) // Ctrl-C must not kill the shell, which still has to clean up
            .spawn()
            .context("cannot start sh")?;

        let commands = process.stdin.take().expect("stdin is piped");
        let answers = BufReader::new(process.stdout.take().expect("stdout is piped"));
        let shell = Some(Shell { process, commands, answers });
        Ok(Supervisor { name: spec.name, folder: spec.folder, shell, pid: 0 })
    }

    /// Refers to a shared server. Dropping the result leaves the server running.
    pub(crate) fn attach(address: &Address) -> Supervisor {
        Supervisor { name: "a shared server".into(), folder: address.folder.clone(), shell: None, pid: address.pid }
    }

    /// Describes the running server for [`Supervisor::attach`].
    pub(crate) fn address(&self, ports: &[u16]) -> Address {
        Address { folder: self.folder.clone(), pid: self.pid, ports: ports.to_vec() }
    }

    /// Creates a folder and a supervisor for a command, in whose words `{folder}` stands for that folder.
    #[cfg(feature = "brokers")]
    pub(crate) fn in_folder(name: &str, command: &[&str], env: Vec<(&'static str, String)>) -> Result<Supervisor> {
        let folder = super::cache::server_folder()?;
        let command = command.iter().map(|word| word.replace("{folder}", &folder.to_string_lossy())).collect();
        Supervisor::new(ServerSpec { name: name.into(), folder, command, env })
    }

    /// Starts the server and waits until it listens on the port.
    #[cfg(feature = "brokers")]
    pub(crate) fn start_on(&mut self, port: u16) -> Result<()> {
        self.start(|| listens(port))
    }

    /// Starts the server and waits until `ready` returns true.
    ///
    /// # Errors
    /// Fails if the server exits or times out. The error includes the end of its log.
    pub(crate) fn start(&mut self, ready: impl Fn() -> bool) -> Result<()> {
        self.pid = self.request("start")?.try_into().context("the supervisor returned an invalid pid")?;

        let deadline = Instant::now() + STARTUP_TIMEOUT;
        loop {
            if ready() {
                return Ok(());
            }

            let running = self.running();
            if !running || Instant::now() > deadline {
                let what = if running { "timed out during startup" } else { "exited during startup" };
                bail!("{} {what}; its log ends with:\n{}", self.name, self.log_tail());
            }
            crate::blocking_poll_pause();
        }
    }

    /// Signals the server and waits for it to exit. Returns the shell's exit status (128 + signal if the signal killed
    /// it).
    pub(crate) fn end(&mut self, signal: &str) -> Result<i64> {
        self.request(&format!("end {signal}"))
    }

    /// Sends SIGKILL to the server and its children.
    pub(crate) fn kill(&mut self) -> Result<()> {
        self.request("kill").map(|_| ())
    }

    /// Waits for the shell to remove the server's directory and exit.
    ///
    /// # Errors
    /// Fails if the directory still exists.
    pub(crate) fn finish(mut self) -> Result<()> {
        self.close();
        ensure!(!self.folder.exists(), "{} left {} behind", self.name, self.folder.display());
        Ok(())
    }

    pub(crate) fn pid(&self) -> u32 {
        self.pid
    }

    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    /// Whether the server is running. A zombie process counts as stopped.
    pub(crate) fn running(&self) -> bool {
        crate::is_running(self.pid)
    }

    /// The last lines of the server's log.
    pub(crate) fn log_tail(&self) -> String {
        let log = std::fs::read(self.folder.join("log")).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }

    fn request(&mut self, verb: &str) -> Result<i64> {
        let gone = || format!("the supervisor of {} has exited", self.name);
        let shell = self.shell.as_mut().context("a test cannot control a shared server; hint: start its own")?;
        writeln!(shell.commands, "{verb}").with_context(gone)?;

        let mut answer = String::new();
        shell.answers.read_line(&mut answer)?;
        answer.trim().parse().with_context(gone)
    }

    fn close(&mut self) {
        let Some(Shell { mut process, commands, .. }) = self.shell.take() else { return };
        drop(commands);
        // Ignore errors: if the shell was killed, there is no cleanup to wait for.
        let _ = process.wait();
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        self.close();
    }
}

/// Whether a server accepts connections on this port of 127.0.0.1.
#[cfg(feature = "brokers")]
pub(crate) fn listens(port: u16) -> bool {
    std::net::TcpStream::connect(("127.0.0.1", port)).is_ok()
}
