//! The task that serves one tenant. At each interval it visits the tenant: it probes for events with a read-only query,
//! runs the streams for a turn if there is work or retention is due, and updates the status that monitoring shows.
//!
//! The relays divide the tenants: an `Own` tenant is assigned to this relay, and a `Foreign` one to another. A probe finds
//! `has_work` if an event could be sent now, `needs_relay` if that stream also has no relay, and `is_served` if a relay holds
//! the lease of some stream. Its result `is_assumed` if the query took too long.
//!
//! The third assignment, `Open`, leaves a tenant to whichever relay finds its events first. Maintenance is a turn for
//! retention. A turn `has_started` once its streams hold their leases, and `has_result` once a send has had an outcome.

use super::Context;
use super::board::{Activity, Entry};
use super::declarations;
use super::expiry;
use super::policy::{Plan, Progress, SLICE};
use super::relays::Assignment;
use super::server::{Server, within_timeout};
use super::turn::{Outcome, Turn};
use crate::config::{Settings, TenantSettings};
use crate::failure::with_causes;
use crate::streams;
use postbox_engine::internal::TurnOptions;
use postbox_engine::{SourceError, Stopped};
use postbox_sources::internal::tenants::{Probe, Probed};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{SemaphorePermit, watch};
use tokio::time::{Instant, sleep, sleep_until};

/// Another relay's tenant is still probed once in this many intervals, in case that relay leaves its events waiting.
const FOREIGN_INTERVALS: u32 = 8;

/// A failing tenant is probed at most this many intervals apart.
const FAILING_INTERVALS_MAX: u32 = 4;

/// How often the status of a tenant is read while it has work, and while it only has events that are not due or dead.
const BUSY_STATUS_INTERVAL: Duration = Duration::from_secs(10);
const IDLE_STATUS_INTERVAL: Duration = Duration::from_secs(60);

/// The longest time between two rounds of a tenant's retention.
const MAINTENANCE_INTERVAL_MAX: Duration = Duration::from_secs(3600);

/// Longer than any query that precedes a stream's first event.
const PROGRESS_TIMEOUT_MAX: Duration = Duration::from_secs(1800);

/// How long a turn waits for a lease, beyond the time that a crashed relay's lease can last.
const STANDBY_MARGIN: Duration = Duration::from_secs(5);

const SLOW_PROBE: &str = "the query for new events is too slow for a probe, so the tenant takes turns without one; \
                          hint: look for locks, and run `postbox check --tenant NAME`, which names a missing index";

pub(super) struct Visitor {
    context: Arc<Context>,
    server: Arc<Server>,
    tenant: Arc<TenantSettings>,
    entry: Arc<Entry>,
    /// Closes when the tenant is removed or the relay stops.
    stopped: watch::Receiver<()>,
    /// Built at the first visit.
    probe: Option<Probe>,

    maintenance_at: Instant,
    status_at: Instant,
    /// Consecutive visits that ended in an error.
    failures: u32,
    /// Why the last turn failed. A probe that succeeds does not disprove it.
    turn_error: Option<String>,
    /// How long a turn may take to start, and then to get its first result. It begins at one time slice (`SLICE`), and
    /// doubles with each turn that finds work but has no result, so that a slow tenant eventually gets enough time.
    progress_timeout: Duration,
    /// A turn has waited in vain for the lease that another relay still holds.
    has_stood_by: bool,
    /// The previous probe found no work.
    was_idle: bool,
    /// How the last turn ended.
    outcome: Stopped,
}

impl Visitor {
    pub(super) fn new(
        context: Arc<Context>,
        server: Arc<Server>,
        tenant: Arc<TenantSettings>,
        entry: Arc<Entry>,
        stopped: watch::Receiver<()>,
    ) -> Visitor {
        Visitor {
            context,
            server,
            tenant,
            entry,
            stopped,
            probe: None,
            maintenance_at: Instant::now(),
            status_at: Instant::now(),
            failures: 0,
            turn_error: None,
            progress_timeout: SLICE,
            has_stood_by: false,
            was_idle: false,
            outcome: Stopped::Clean,
        }
    }

    /// Runs until it is stopped. Returns how the turn ended that was running then, if any.
    pub(super) async fn run(self) -> Stopped {
        let server = self.server.clone();
        let tenant = self.tenant.clone();
        let context = self.context.clone();
        let entry = self.entry.clone();

        // Two jobs run regardless of turns: deleting expired inbox, request and queue rows, and renewing the declarations
        // of the configured consumers.
        let expire = unless_closed(self.stopped.clone(), expiry::run(&context, &server, &tenant.settings, &entry));
        let declare = declarations::run(&server, &tenant.settings, self.stopped.clone());

        let (stopped, ..) = tokio::join!(Box::pin(self.visit_until_stopped()), Box::pin(declare), Box::pin(expire));
        stopped
    }

    async fn visit_until_stopped(mut self) -> Stopped {
        let interval = self.context.section.probe_interval;
        // The name spreads the probes over the interval.
        let offset = postbox_engine::key_of("probe", &self.entry.name) as f64 / u64::MAX as f64;
        let mut tick = Instant::now() + interval.mul_f64(offset);
        // Starting at the largest threshold makes the first tick visit the tenant, even a foreign one.
        let mut skipped = FOREIGN_INTERVALS;

        while self.unless_stopped(sleep_until(tick)).await.is_some() {
            // An earlier turn has ended by itself, so its outcome says nothing about the shutdown.
            self.outcome = Stopped::Clean;
            let is_foreign = self.assignment() == Assignment::Foreign;
            self.entry.health().activity = if is_foreign { Activity::Elsewhere } else { Activity::Idle };

            skipped += 1;
            let ticks = if is_foreign { FOREIGN_INTERVALS } else { self.failures.min(FAILING_INTERVALS_MAX) };
            if skipped >= ticks {
                skipped = 0;
                let mut is_repeat = false;
                while self.visit(is_repeat).await {
                    is_repeat = true;
                }
            }

            while tick <= Instant::now() {
                tick += interval;
            }
        }
        self.outcome
    }

    /// Probes the tenant, and does what it needs. Returns true after a turn that may have left events behind. The
    /// next visit then follows at once, with `is_repeat`.
    async fn visit(&mut self, is_repeat: bool) -> bool {
        let stopped = self.stopped.clone();
        let probed = match unless_closed(stopped, self.probe()).await {
            None => return false,
            Some(Ok(probed)) => probed,
            Some(Err(error)) => {
                self.report(Some(with_causes(&error)));
                return false;
            }
        };

        // A tenant's first event does not wait for the status query.
        if is_repeat {
            self.update_status(probed).await;
        }

        let assignment = self.assignment();
        // Waiting for another relay's lease takes connections. So only the assigned relay does it, and only once.
        self.has_stood_by &= probed.is_served;
        let stands_by = assignment == Assignment::Own && !self.has_stood_by;
        let has_work = if stands_by { probed.has_work } else { probed.needs_relay };
        if assignment == Assignment::Foreign {
            // The assigned relay reports these errors now. This one may never run the turn that would clear them.
            self.turn_error = None;
            self.entry.set_retention_error(None);
        }

        // One tenant per server has the maintenance permit. The others stay due, and try again at their next visit.
        let server = self.server.clone();
        let is_due = assignment != Assignment::Foreign && self.maintenance_at <= Instant::now() && !probed.is_served;
        let maintenance = if is_due { server.maintenance.try_acquire().ok() } else { None };

        if !has_work && !is_due {
            self.progress_timeout = SLICE;
        }

        let plan = Plan {
            has_work,
            was_idle: self.was_idle,
            is_maintenance: maintenance.is_some(),
            progress_timeout: self.progress_timeout,
            idle_after: self.context.section.probe_interval,
            standby_max: self.tenant.settings.relay.lease + STANDBY_MARGIN,
        };
        self.was_idle = !has_work;

        let mut progress = Progress::default();
        if has_work || plan.is_maintenance {
            progress = self.take_turn(plan, maintenance).await;
        }
        let probe_error = probed.is_assumed.then(|| SLOW_PROBE.into());
        self.report(self.turn_error.clone().or(probe_error));

        // After a turn with results, `probed` is outdated. The next visit updates the status from a new probe.
        if !progress.has_result {
            self.update_status(probed).await;
        }
        plan.expects_more(progress) && self.turn_error.is_none()
    }

    async fn probe(&mut self) -> Result<Probed, SourceError> {
        let probe = match &mut self.probe {
            Some(probe) => probe,
            none => none.insert(streams::probe(&self.tenant.settings)?),
        };

        let server = &self.server;
        // A failing tenant may hang again. The extra permit keeps such tenants from using up the probes' connections.
        let _failing = if self.failures > 0 { server.failing.acquire().await.ok() } else { None };
        let _connection = server.probes.take(1).await;
        within_timeout(Box::pin(server.probe(probe))).await
    }

    /// Waits for connections, and runs the streams. Returns the turn's progress at its end.
    async fn take_turn(&mut self, plan: Plan, maintenance: Option<SemaphorePermit<'_>>) -> Progress {
        let settings = &self.tenant.settings;

        let keep_status = async {
            loop {
                sleep(BUSY_STATUS_INTERVAL).await;
                self.read_status().await;
            }
        };
        let ended = tokio::select! {
            biased; // the turn first, because the status never ends
            ended = Box::pin(self.run_turn(plan, maintenance)) => ended,
            () = keep_status => None,
        };
        self.entry.health().activity = Activity::Idle;

        let Some(Outcome { stopped, progress, has_failed_events, error }) = ended else { return Progress::default() };
        let now = Instant::now();
        if error.is_some() {
            self.maintenance_at = now; // only another turn can show that the error is gone
        } else if progress.has_started && progress.is_retention_done {
            self.maintenance_at = now + maintenance_interval(settings);
        } else if plan.is_maintenance {
            // A busy tenant's next visit follows at once. Every other tenant gets a chance at the permit first.
            self.maintenance_at = now + 2 * self.context.section.probe_interval;
        }
        if has_failed_events {
            // The failures have changed the status, so the next update must read it.
            self.status_at = now;
        }

        let expected_progress = plan.has_work || !progress.has_started;
        let is_slow = expected_progress && !progress.has_result && error.is_none();
        self.progress_timeout = if is_slow { PROGRESS_TIMEOUT_MAX.min(2 * self.progress_timeout) } else { SLICE };
        self.has_stood_by = !progress.has_started;
        self.outcome = stopped;
        self.turn_error = error;
        progress
    }

    /// `None` if the visitor was stopped before the turn began.
    async fn run_turn(&self, plan: Plan, maintenance: Option<SemaphorePermit<'_>>) -> Option<Outcome> {
        let connections = self.context.connections;
        self.entry.health().activity = Activity::Waiting;
        // The `starting` connections are extra ones, which close once the streams have started.
        let grant = self.unless_stopped(self.server.turns.take(connections.running + connections.starting)).await?;
        self.entry.health().activity = Activity::Running;

        // Retention reports a folder that is still missing.
        if let Some(folder) = &self.tenant.settings.source.archive {
            let _ = std::fs::create_dir(folder);
        }

        // A turn without retention would erase retention's error from the lease.
        let is_retention_healthy = self.entry.health().retention_error.is_none();
        let defers_retention = is_retention_healthy && Instant::now() < self.maintenance_at;
        let options = TurnOptions { shutdown: self.stopped.clone(), defers_retention };

        Some(match Turn::start(&self.context, &self.entry, &self.tenant.settings, &options) {
            Ok(turn) => turn.run(plan, grant, maintenance, self.stopped.clone()).await,
            Err(failure) => Outcome::refused(failure),
        })
    }

    /// Reads the status only if it `is_worth_reporting`: a stream is paused, or has an event that is neither published nor
    /// discarded. That saves the query for most tenants. An assumed probe proves nothing, so the last status stays.
    async fn update_status(&mut self, probed: Probed) {
        let now = Instant::now();

        if probed.is_assumed {
            return;
        }
        if !probed.is_worth_reporting {
            let mut health = self.entry.health();
            health.streams.clear();
            health.paused.clear();
            self.status_at = now;
        } else if self.status_at <= now {
            self.status_at = now + if probed.has_work { BUSY_STATUS_INTERVAL } else { IDLE_STATUS_INTERVAL };
            self.unless_stopped(self.read_status()).await;
        }
    }

    /// Keeps the last status if the query fails. A probe reports a database that is unavailable.
    async fn read_status(&self) {
        let settings = &self.tenant.settings;
        let _connection = self.server.reserve_connection().await;

        let read = async {
            let admin = settings.source_database().open_admin()?;
            Ok((admin.pauses().await?, admin.poll_status().await?))
        };
        let Ok((pauses, mut streams)) = within_timeout(read).await else { return };

        streams.retain(|status| settings.stream.contains_key(&status.stream));
        let mut health = self.entry.health();
        health.streams = streams;
        health.paused = pauses.into_iter().map(|pause| pause.stream).collect();
    }

    fn report(&mut self, error: Option<String>) {
        self.failures = if error.is_some() { self.failures.saturating_add(1) } else { 0 };
        self.entry.set_error(error);
    }

    fn assignment(&self) -> Assignment {
        self.context.relays.assignment(&self.entry.name)
    }

    async fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        unless_closed(self.stopped.clone(), work).await
    }
}

async fn unless_closed<T>(mut stopped: watch::Receiver<()>, work: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased; // a stop signal takes priority
        _ = stopped.changed() => None,
        result = work => Some(result),
    }
}

/// An eighth of the shortest retention, so that no event stays much longer than it would with a connected relay.
fn maintenance_interval(settings: &Settings) -> Duration {
    let source = &settings.source;
    let delete_after = source.table.as_ref().and_then(|table| table.options().delete_after);

    let periods = [Some(source.retention), source.dead_retention, delete_after];
    periods.into_iter().flatten().fold(MAINTENANCE_INTERVAL_MAX, |least, period| least.min(period / 8))
}
