//! The simulated `Log` and its database connection. Calls have latency, can fail before or after they take effect, and
//! can arrive late. As with a real server, a request in transit takes effect even if its caller crashes or times out.
//!
//! The `Log` is the relay's interface to the outbox of one *shard*, a subset of the aggregates. The *epoch* is the fencing
//! token of the shard's lease. `chance` and `roll` take a probability in thousandths, and `roll` never hits once the faults
//! have stopped.

use crate::plan::{between, chance};
use crate::process::{CrashPoint, Process};
use crate::world::{Grant, Mark, Shard, Shared, World};
use postbox_engine::{
    Changes, ClaimLimit, Crashes, HeldId, HeldPage, HeldQuery, Loaded, Log, LogPage, SourceError, SourceErrorKind,
};
use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// The caller's timeout for a call that does not fail. It exceeds the latency of a slow call.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// The response to a failed call takes longer than any caller waits.
const LOST_RESPONSE_DELAY: Duration = Duration::from_secs(30);

/// A connection to the simulated database.
pub(crate) struct Connection {
    pub(crate) shared: Arc<Shared>,
    pub(crate) process: Arc<Process>,
    /// When the previous call takes effect. Calls on one connection execute in order.
    busy_until: Mutex<Instant>,
}

/// The log of one shard.
pub(crate) struct SimLog {
    pub(crate) connection: Connection,
    shard: Shard,
    /// The epoch of the last lease that this log acquired, until it is released. It lets the log acquire its own unexpired
    /// lease again, and keeps it from releasing a later lease that another log of the same process has acquired.
    own_epoch: Mutex<Option<u64>>,
    /// The read position.
    position: Mutex<Mark>,
    crashes: Mutex<Crashes>,
    /// Whether the sink is unavailable. The next renewal persists this flag.
    is_sink_down: AtomicBool,
}

/// The latencies and fault drawn for one call.
struct CallFaults {
    request_delay: Duration,
    response_delay: Duration,
    /// Whether the request reaches the database.
    arrives: bool,
    /// How long the caller waits for a response.
    response_timeout: Duration,
}

impl Connection {
    pub(crate) fn new(shared: Arc<Shared>, process: Arc<Process>) -> Connection {
        Connection { shared, process, busy_until: Mutex::new(Instant::now()) }
    }

    /// Reports each delay to `expect_late_call`, so that the run can wait for all delayed calls before its final stop.
    fn draw_faults(world: &mut World) -> CallFaults {
        let ms = Duration::from_millis;
        let faults = world.plan.faults;
        let down = world.database_is_down();
        let failed = world.roll(faults.database) || down;
        let slow = world.roll(faults.database_slow);

        let rng = &mut world.rng;
        let request_delay = ms(if slow { between(rng, 20, 1_500) } else { rng.below(4) });
        let response_delay = ms(rng.below(3));
        if !failed {
            world.expect_late_call(request_delay);
            return CallFaults { request_delay, response_delay, arrives: true, response_timeout: RESPONSE_TIMEOUT };
        }

        let arrives = !down && chance(rng, 600);
        // Either the response is lost, or the request runs after the caller's timeout, possibly under another lease
        // owner.
        let late = chance(rng, 400);
        let response_timeout = if late { between(rng, 50, 3_000) } else { rng.below(5) };
        let overrun = if chance(rng, 600) { rng.below(60) } else { rng.below(9_000) };
        let request_delay = if late { ms(response_timeout + overrun) } else { request_delay };
        let response_timeout = ms(response_timeout);

        world.expect_late_call(request_delay.max(response_timeout));
        CallFaults { request_delay, response_delay: LOST_RESPONSE_DELAY, arrives, response_timeout }
    }

    /// Runs `effect` as one atomic statement, subject to injected faults.
    pub(crate) async fn call<R: Send + 'static>(
        &self,
        effect: impl FnOnce(&mut World) -> Result<R, SourceError> + Send + 'static,
    ) -> Result<R, SourceError> {
        self.process.wait_until_running().await;

        let crash_point = self.process.count_call(self.shared.world().fault_phase);
        let faults = Self::draw_faults(&mut self.shared.world());
        if crash_point == CrashPoint::Before {
            self.process.die();
            pending::<()>().await;
        }

        let effect_at = {
            let mut busy_until = self.busy_until.lock().unwrap_or_else(PoisonError::into_inner);
            *busy_until = (Instant::now() + faults.request_delay).max(*busy_until + Duration::from_millis(1));
            *busy_until
        };
        let (sender, response) = oneshot::channel();
        let shared = self.shared.clone();
        // The effect has a task of its own, so that it still happens if the caller is dropped.
        tokio::spawn(async move {
            sleep_until(effect_at).await;
            if faults.arrives {
                let result = effect(&mut shared.world());
                shared.progress.notify_waiters();
                let _ = sender.send(result);
            }
        });

        let response = async {
            let result = response.await.ok()?;
            sleep(faults.response_delay).await;
            Some(result)
        };
        let result = timeout(faults.response_timeout, response).await;

        if crash_point == CrashPoint::After {
            self.process.die();
        }
        self.process.wait_until_running().await;
        if let Ok(Some(result)) = result {
            return result;
        }

        // Reconnect. Requests still in transit on the old connection may execute after those on the new one.
        *self.busy_until.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
        Err(SourceError::new(SourceErrorKind::Unavailable, "the connection to the simulated database is lost"))
    }
}

impl SimLog {
    pub(crate) fn new(connection: Connection, shard: Shard) -> SimLog {
        SimLog {
            connection,
            shard,
            own_epoch: Mutex::default(),
            position: Mutex::default(),
            crashes: Mutex::default(),
            is_sink_down: AtomicBool::new(false),
        }
    }

    fn process(&self) -> &Process {
        &self.connection.process
    }

    /// The epoch of the last lease that any log of this process has acquired on the shard. It remains after a release.
    pub(crate) fn epoch(&self) -> u64 {
        self.process().epoch(self.shard.number)
    }

    fn replace_own_epoch(&self, epoch: Option<u64>) -> Option<u64> {
        std::mem::replace(&mut self.own_epoch.lock().unwrap_or_else(PoisonError::into_inner), epoch)
    }

    pub(crate) fn position(&self) -> std::sync::MutexGuard<'_, Mark> {
        self.position.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Also stores the send window, if one is given. Returns the lease's duration and the newest admin operation's number.
    pub(crate) async fn renew_lease(&self, window: Option<Duration>) -> Result<(Duration, i64), SourceError> {
        let instance = self.process().instance;
        let shard = self.shard;
        let epoch = self.epoch();
        let is_sink_down = self.is_sink_down.load(Relaxed);

        let renew = move |world: &mut World| {
            let renewed = world.renew(instance, shard, epoch, is_sink_down)?;
            if let Some(window) = window {
                world.store_window(shard, window);
            }
            Ok(renewed)
        };
        self.connection.call(renew).await
    }
}

impl Log for SimLog {
    type Mark = Mark;

    /// The inner result is the duration of the acquired lease, or else the time to wait for it.
    async fn acquire(&self) -> Result<Result<Duration, Duration>, SourceError> {
        let instance = self.process().instance;
        let shard = self.shard;
        let own_epoch = *self.own_epoch.lock().unwrap_or_else(PoisonError::into_inner);

        match self.connection.call(move |world| Ok(world.acquire(instance, shard, own_epoch))).await? {
            Ok(Grant { ttl, epoch, cursor, crashes }) => {
                self.replace_own_epoch(Some(epoch));
                *self.crashes.lock().unwrap_or_else(PoisonError::into_inner) = crashes;
                self.process().set_epoch(shard.number, epoch);
                *self.position() = cursor;
                Ok(Ok(ttl))
            }
            Err(remaining) => {
                self.replace_own_epoch(None);
                Ok(Err(remaining))
            }
        }
    }

    async fn renew(&self) -> Result<(Duration, i64), SourceError> {
        self.renew_lease(None).await
    }

    fn allows_early_takeover(&self) -> bool {
        self.connection.shared.world().stores_windows(self.process().instance)
    }

    async fn renew_with_window(&self, window: Duration) -> Result<(Duration, i64), SourceError> {
        self.renew_lease(Some(window)).await
    }

    fn trouble(&self, error: Option<&str>) {
        self.is_sink_down.store(error.is_some(), Relaxed);
    }

    /// Reports crashes only in runs with crash-inducing events, so that poison isolation does not affect other traces.
    fn crashes(&self) -> Crashes {
        let killers = self.connection.shared.world().plan.killers > 0;
        if killers { *self.crashes.lock().unwrap_or_else(PoisonError::into_inner) } else { Crashes::default() }
    }

    /// Stores that this event is about to be the only one in flight, so that a crash can be blamed on it.
    async fn suspect(&self, event: Option<HeldId>) -> Result<(), SourceError> {
        let shard = self.shard;
        let epoch = self.epoch();
        let is_sink_down = self.is_sink_down.load(Relaxed);
        self.connection.call(move |world| world.suspect(shard, epoch, event, is_sink_down)).await
    }

    async fn release(&self) -> Result<(), SourceError> {
        let Some(epoch) = self.replace_own_epoch(None) else { return Ok(()) };
        let instance = self.process().instance;
        let shard = self.shard;

        self.connection
            .call(move |world| {
                world.release(instance, shard, epoch);
                Ok(())
            })
            .await
    }

    async fn load(&self, known: &[HeldId]) -> Result<Loaded, SourceError> {
        let shard = self.shard;
        let known = known.to_vec();
        self.connection.call(move |world| Ok(world.load(shard, &known))).await
    }

    async fn read(&self, limit: ClaimLimit) -> Result<LogPage<Mark>, SourceError> {
        loop {
            // Subscribing before the read ensures that a commit during the read is not missed.
            let committed = self.connection.shared.committed.notified();
            let position = *self.position();
            let shard = self.shard;

            let page = self.connection.call(move |world| Ok(world.read(position, shard, limit.events_max))).await?;
            if let Some(page) = page {
                *self.position() = page.mark;
                return Ok(page);
            }

            committed.await;
            self.process().wait_until_running().await;
        }
    }

    async fn held(&self, query: &HeldQuery) -> Result<HeldPage, SourceError> {
        let shard = self.shard;
        let query = query.clone();
        self.connection.call(move |world| Ok(world.held(shard, &query))).await
    }

    async fn record(&self, changes: &Changes<Mark>) -> Result<(), SourceError> {
        let instance = self.process().instance;
        let shard = self.shard;
        let epoch = self.epoch();
        let changes = changes.clone();
        self.connection.call(move |world| world.record(instance, shard, epoch, &changes)).await
    }
}
