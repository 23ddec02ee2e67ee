//! Runs one cell of the crash matrix: one failpoint, source and sink. Processes first abort at the failpoint. Where
//! applicable, one relay then hangs there and another gets an error there. Finally the deliveries are audited.
//!
//! A failpoint is a named point in postbox's code at which a test can make the process abort, hang or fail. Three are in
//! admin commands: `Acting` in the retry of dead (permanently failed) events, `Resharding` in a change of the number of
//! shards, and `Rebasing` in `postbox rebase`, which resumes an outbox after a restore. `Leaving` is reached on shutdown,
//! before the relay releases its lease: the time-limited lock that lets it deliver.

use super::Servers;
use super::destination::{Destination, LateRoute};
use super::outbox::Outbox;
use crate::audit::Mismatch;
use crate::crash::relays::owns;
use crate::relay::Relay;
use crate::world::postbox;
use anyhow::{Context, Result, bail, ensure};
use postbox_engine::failpoint::Failpoint;
use postbox_engine::repeated_max;
use serde_json::Value;
use std::collections::BTreeSet;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// The timeout for each wait, long enough for a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
/// How long a relay may take to reach retention beside the writer.
const CATCH_UP: Duration = Duration::from_secs(20);
/// The interval between status checks, each of which starts a process.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The relay's `events_max`. Small, so that the bound on duplicates is well below the number of events written.
const EVENTS_MAX: usize = 20;
/// How long a relay hangs: longer than its lease.
const HANG: Duration = Duration::from_millis(1_500);
/// The signal that `process::abort` raises.
const SIGABRT: i32 = 6;
/// The exit code of `postbox events retry` when no event matches.
const EXIT_NO_MATCH: i32 = 3;

pub(super) struct Cell {
    pub(super) point: Failpoint,
    pub(super) source: &'static str,
    pub(super) sink: &'static str,
}

#[derive(Default)]
pub(super) struct Outcome {
    pub(super) crashes: u64,
    pub(super) written: u64,
    pub(super) lost: u64,
    pub(super) reordered: u64,
    pub(super) duplicated: u64,
}

impl Outcome {
    pub(super) fn add(&mut self, other: &Outcome) {
        self.crashes += other.crashes;
        self.written += other.written;
        self.lost += other.lost;
        self.reordered += other.reordered;
        self.duplicated += other.duplicated;
    }
}

impl Cell {
    pub(super) fn name(&self) -> String {
        format!("{}/{}/{}", self.point.name(), self.source, self.sink)
    }

    pub(super) fn run(&self, servers: &Servers) -> Result<Outcome> {
        let folder = tempfile::tempdir()?;
        let log = folder.path().join("relay.log");
        let outbox = Outbox::new(self.source, &servers.postgres, folder.path());
        let topic = self.name().replace('/', "-");
        let destination = Destination::new(self.sink, &servers.kafka, &servers.runtime, &topic, &log)?;
        let run = CellRun { cell: self, binary: servers.binary.clone(), folder, log, outbox, destination };

        // Some of the writer's events fail until `recover` fixes their route. Without a route they are dead at once, which
        // `events retry` needs. With a missing topic they would only be retried.
        run.configure(if self.point == Failpoint::Acting { LateRoute::Absent } else { LateRoute::Failing })?;
        run.run_postbox(&["migrate"])?;

        let stop = AtomicBool::new(false);
        let (recovered, expected) = std::thread::scope(|scope| {
            let writer = scope.spawn(|| run.outbox.write(&stop, &servers.runtime));
            let recovered = run.crash(&stop).and_then(|crashes| Ok((crashes, run.recover()?)));
            stop.store(true, Relaxed);
            (recovered, writer.join().expect("the writer panicked"))
        });
        let expected = expected.context("the writer failed")?;
        let (crashes, mut relay) = recovered?;

        run.wait_until(Some(&mut relay), "all events are published", || run.status(is_empty))?;
        relay.stop()?;

        let log = std::fs::read_to_string(&run.log)?;
        for action in ["hang", "error"] {
            ensure!(
                !run.is_survivable() || run.has_hit_failpoint(action)?,
                "no relay reached the failpoint with {action}"
            );
        }
        // `standstill` is the reason that a relay logs if events are pending but it does not claim them.
        ensure!(!log.contains("standstill"), "a working relay reported a stall:\n{log}");

        let written = expected.len() as u64;
        let audit = run.destination.audit()?;
        // `Archiving` lies between writing old events to the archive and removing them from the outbox.
        if self.point == Failpoint::Archiving {
            let kept = run.kept()?;
            let gone = expected.iter().filter(|event| !kept.contains(&(event.key, event.seq))).count();
            ensure!(gone == 0, "{gone} events are neither in the outbox nor in the archive");
        }

        // Lost and reordered events are returned as counts, for the caller to judge.
        let Mismatch { lost, phantom } = audit.against(expected.into_iter());
        ensure!(phantom == 0, "{phantom} events were delivered but never committed");
        let allowed = run.duplicates_max(crashes, written);
        ensure!(audit.duplicated <= allowed, "{} duplicates, and at most {allowed} are allowed", audit.duplicated);
        Ok(Outcome { crashes, written, lost, reordered: audit.reordered, duplicated: audit.duplicated })
    }
}

struct CellRun<'a> {
    cell: &'a Cell,
    binary: PathBuf,
    folder: TempDir,
    log: PathBuf,
    outbox: Outbox<'a>,
    destination: Destination<'a>,
}

impl CellRun<'_> {
    fn configure(&self, late: LateRoute) -> Result<()> {
        let archive = self.archive();
        let archived = match self.cell.point {
            Failpoint::Archiving => format!("archive = \"{}\"", archive.display()),
            _ => String::new(),
        };
        std::fs::create_dir_all(archive)?;

        let retention = if self.is_in_retention() { "1s" } else { "1d" };
        let config = format!(
            "[source]\nurl = \"{}\"\nretention = \"{retention}\"\n{archived}\n\
             [relay]\nlease = \"1s\"\nevents_max = {EVENTS_MAX}\n[http]\nlisten = \"off\"\n{}",
            self.outbox.url(),
            self.destination.config(late)
        );
        Ok(std::fs::write(self.folder.path().join("postbox.toml"), config)?)
    }

    /// Whether the failpoint is in retention. Such cells remove events after one second.
    fn is_in_retention(&self) -> bool {
        matches!(self.cell.point, Failpoint::Archiving | Failpoint::Emptying)
    }

    fn archive(&self) -> PathBuf {
        self.folder.path().join("archive")
    }

    /// The events in the archive and in the outbox, by key and sequence.
    fn kept(&self) -> Result<BTreeSet<(u64, u64)>> {
        let read = Command::new("sh").args(["-c", "zcat */*.jsonl.gz"]).current_dir(self.archive()).output()?;
        ensure!(read.status.success(), "cannot read the archive: {}", String::from_utf8_lossy(&read.stderr).trim());

        let mut payloads = self.outbox.payloads()?;
        for line in String::from_utf8(read.stdout)?.lines() {
            let event: Value = serde_json::from_str(line)?;
            payloads.push(event["payload"].as_str().context("an archived event has no payload")?.into());
        }

        let key_and_seq = |payload: &String| {
            let payload: Value = serde_json::from_str(payload)?;
            let number = |name: &str| payload[name].as_u64().with_context(|| format!("no {name} in {payload}"));
            Ok((number("key")?, number("seq")?))
        };
        payloads.iter().map(key_and_seq).collect()
    }

    /// Builds a `postbox` command. `failpoint` gives the hit number and action, such as `4=abort`.
    fn postbox(&self, args: &[&str], failpoint: Option<&str>) -> Command {
        let mut command = postbox(&self.binary, self.folder.path(), args);
        if let Some(what) = failpoint {
            command.env("FAILPOINT", format!("{}:{what}", self.cell.point.name()));
        }
        command
    }

    fn relay(&self, failpoint: Option<&str>) -> Result<Relay> {
        Relay::spawn(self.postbox(&["relay"], failpoint), self.log.clone())
    }

    /// Runs a command that must succeed.
    fn run_postbox(&self, args: &[&str]) -> Result<()> {
        let output = self.postbox(args, None).output()?;
        ensure!(output.status.success(), "postbox {args:?}: {}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(())
    }

    /// Polls until `condition` is true. Fails on timeout, or if `relay` exits first.
    fn wait_until(
        &self,
        mut relay: Option<&mut Relay>,
        what: &str,
        condition: impl Fn() -> Result<bool>,
    ) -> Result<()> {
        let begin = Instant::now();
        while !condition()? {
            relay.as_mut().map_or(Ok(()), |relay| relay.alive())?;
            if begin.elapsed() > WAIT_TIMEOUT {
                let status = self.postbox(&["status"], None).output()?.stdout;
                bail!("timed out after {WAIT_TIMEOUT:?} waiting until {what}\n{}", String::from_utf8_lossy(&status));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Whether `postbox status` lists at least one shard and every shard satisfies `holds`.
    fn status(&self, holds: impl Fn(&Value) -> bool) -> Result<bool> {
        let output = self.postbox(&["status", "--json"], None).output()?;
        let status: Vec<Value> = serde_json::from_slice(&output.stdout)
            .with_context(|| format!("postbox status: {}", String::from_utf8_lossy(&output.stderr)))?;
        Ok(!status.is_empty() && status.iter().all(holds))
    }

    /// Crashes processes at the failpoint and returns the number of crashes.
    fn crash(&self, stop_writer: &AtomicBool) -> Result<u64> {
        match self.cell.point {
            Failpoint::Acting => self.crash_command(&["events", "retry", "--yes"]),
            Failpoint::Resharding => self.crash_command(&["reshard", "main", "3"]),
            Failpoint::Rebasing => self.crash_command(&["rebase", "--yes"]),
            _ => self.crash_relays(stop_writer),
        }
    }

    /// Crashes two relays in turn, so that the second starts from the state that a crash leaves.
    fn crash_relays(&self, stop_writer: &AtomicBool) -> Result<u64> {
        let point = self.cell.point;
        // Retention needs events that are published and expired, so a relay without a failpoint runs first.
        if self.is_in_retention() {
            let mut before = self.relay(None)?;
            self.wait_until(Some(&mut before), "something is published", || self.status(has_settled))?;
            before.stop()?;
            std::thread::sleep(Duration::from_millis(1_200)); // wait out the retention period
        }

        // For frequently hit failpoints, abort on the fourth hit, when the relay is in the middle of its work.
        let trigger = match point {
            Failpoint::Leased | Failpoint::Leaving | Failpoint::Archiving | Failpoint::Emptying => "1=abort",
            _ => "4=abort",
        };
        for _ in 0..2 {
            let mut relay = self.relay(Some(trigger))?;
            if point == Failpoint::Leaving {
                self.wait_for_lease(&mut relay)?;
                relay.terminate()?;
            }

            // A partition expires only after the relay has passed all its events. On a machine where the writer is the
            // faster one, that never happens.
            if self.is_in_retention() && relay.ended(CATCH_UP).is_err() {
                eprintln!("{}: no partition expired in {CATCH_UP:?}, so this crash is without load", self.cell.name());
                stop_writer.store(true, Relaxed);
            }

            self.require_abort(relay.ended(WAIT_TIMEOUT).context("the failpoint was never reached")?)
                .with_context(|| relay.log_tail())?;
        }
        Ok(2)
    }

    fn require_abort(&self, status: ExitStatus) -> Result<()> {
        ensure!(status.signal() == Some(SIGABRT), "the failpoint was never reached: the process exited with {status}");
        Ok(())
    }

    /// Crashes an admin command and then repeats it. A relay runs meanwhile if the command allows that.
    fn crash_command(&self, args: &[&str]) -> Result<u64> {
        let mut relay = Some(self.relay(None)?);
        match self.cell.point {
            Failpoint::Acting => {
                self.wait_until(relay.as_mut(), "an event is dead", || self.status(|shard| shard["dead"] != 0))?;
            }
            _ => self.wait_until(relay.as_mut(), "something is published", || self.status(has_settled))?,
        }

        if self.cell.point == Failpoint::Rebasing {
            relay.take().map_or(Ok(()), Relay::stop)?;
            self.outbox.invalidate_cursor()?;
        }

        let output = self.postbox(args, Some("1=abort")).output()?;
        self.require_abort(output.status).with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())?;

        self.wait_until(relay.as_mut(), "the command works", || {
            Ok(self.postbox(args, None).output()?.status.success())
        })?;
        relay.map_or(Ok(()), Relay::stop)?;
        Ok(1)
    }

    /// Whether the failpoint is in the relay's loop, which must also survive a hang and an error there.
    fn is_survivable(&self) -> bool {
        !self.is_in_retention()
            && !matches!(self.cell.point, Failpoint::Acting | Failpoint::Resharding | Failpoint::Rebasing)
    }

    fn has_hit_failpoint(&self, action: &str) -> Result<bool> {
        Ok(std::fs::read_to_string(&self.log)?.contains(&format!("failpoint {}:1={action}", self.cell.point.name())))
    }

    /// The duplicate bound from docs/concepts/duplicates.md, applied once per crash, hang and error.
    fn duplicates_max(&self, crashes: u64, written: u64) -> u64 {
        if (self.cell.point, self.cell.source) == (Failpoint::Rebasing, "sqlite") {
            return written; // on SQLite, a rebase restarts the stream
        }

        let hangs_and_errors = if self.is_survivable() { 2 } else { 0 };
        (crashes + hangs_and_errors) * repeated_max(EVENTS_MAX) as u64
    }

    fn wait_for_lease(&self, relay: &mut Relay) -> Result<()> {
        let pid = relay.pid();
        let is_owned = |shard: &Value| shard["owner"].as_str().is_some_and(|owner| owns(owner, pid));
        self.wait_until(Some(relay), "the relay has the lease", || self.status(is_owned))
    }

    /// A relay hangs at the failpoint for longer than its lease, and then continues.
    fn hang(&self) -> Result<()> {
        let mut relay = self.relay(Some(&format!("1=hang {}", HANG.as_millis())))?;
        // A relay reaches `Leaving` only when it is stopped, so that hang happens during `stop` below.
        if self.cell.point != Failpoint::Leaving {
            self.wait_until(Some(&mut relay), "the relay hangs", || self.has_hit_failpoint("hang"))?;
            std::thread::sleep(HANG);
        }
        self.wait_for_lease(&mut relay)?;
        relay.stop()
    }

    /// Runs the hang step, fixes the route of the failing events, retries dead events and starts the final relay.
    fn recover(&self) -> Result<Relay> {
        if self.is_survivable() {
            self.hang()?;
        }

        self.configure(LateRoute::Working)?;
        let retried = self.postbox(&["events", "retry", "--yes"], None).output()?;
        let is_ok = retried.status.success() || retried.status.code() == Some(EXIT_NO_MATCH);
        ensure!(is_ok, "postbox events retry: {}", String::from_utf8_lossy(&retried.stderr).trim());

        // The final relay gets one error at the failpoint, and must still deliver everything.
        self.relay(self.is_survivable().then_some("1=error"))
    }
}

/// Whether a relay has recorded the outcome of a send.
fn has_settled(shard: &Value) -> bool {
    shard["last_settled_s"].is_number()
}

fn is_empty(shard: &Value) -> bool {
    shard["oldest_unpublished_s"].is_null()
        && ["retry", "waiting", "delayed", "dead", "replay"].iter().all(|n| shard[n] == 0)
}
