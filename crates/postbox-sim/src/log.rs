//! The simulated `Log` and its database connection. Calls have latency, can fail before or after they take effect, and
//! can arrive late. As with a real server, a request in transit takes effect even if its caller crashes or times out.

use crate::plan::{between, chance};
use crate::process::{Death, Process};
use crate::world::{Mark, Shard, Shared, World};
use postbox_engine::{
    Changes, ClaimLimit, Crashes, HeldId, HeldPage, HeldQuery, Loaded, Log, LogPage, SourceError, SourceErrorKind,
};
use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout};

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
    /// The epoch of the last lease acquired, until it is released.
    taken: Mutex<Option<u64>>,
    /// The read position.
    at: Mutex<Mark>,
    crashes: Mutex<Crashes>,
    /// Whether the sink is unavailable. The next renewal persists this flag.
    out: AtomicBool,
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

    fn fate(world: &mut World) -> CallFaults {
        let ms = Duration::from_millis;
        let faults = world.plan.faults;
        let down = world.database_is_down();
        let failed = world.roll(faults.database) || down;
        let slow = world.roll(faults.database_slow);
        let rng = &mut world.rng;
        let request_delay = ms(if slow { between(rng, 20, 1_500) } else { rng.below(4) });
        let response_delay = ms(rng.below(3));
        if !failed {
            world.late(request_delay);
            return CallFaults { request_delay, response_delay, arrives: true, response_timeout: ms(20_000) };
        }
        let arrives = !down && chance(rng, 600);
        // Either the response is lost, or the request runs after the caller's timeout, possibly under another lease
        // owner.
        let late = chance(rng, 400);
        let response_timeout = if late { between(rng, 50, 3_000) } else { rng.below(5) };
        let behind = if chance(rng, 600) { rng.below(60) } else { rng.below(9_000) };
        let request_delay = if late { ms(response_timeout + behind) } else { request_delay };
        let response_timeout = ms(response_timeout);
        world.late(request_delay.max(response_timeout));
        CallFaults { request_delay, response_delay: ms(30_000), arrives, response_timeout }
    }

    /// Runs `effect` as one atomic statement, subject to injected faults.
    pub(crate) async fn call<R: Send + 'static>(
        &self,
        effect: impl FnOnce(&mut World) -> Result<R, SourceError> + Send + 'static,
    ) -> Result<R, SourceError> {
        self.process.gate().await;
        let (fate, death) = {
            let mut world = self.shared.world();
            let death = self.process.call(world.fault_phase);
            (Self::fate(&mut world), death)
        };
        if death == Death::Before {
            self.process.die();
            pending::<()>().await;
        }
        let effect_at = {
            let mut busy_until = self.busy_until.lock().unwrap_or_else(PoisonError::into_inner);
            *busy_until = (Instant::now() + fate.request_delay).max(*busy_until + Duration::from_millis(1));
            *busy_until
        };
        let (answer, answered) = oneshot::channel();
        let shared = self.shared.clone();
        tokio::spawn(async move {
            sleep_until(effect_at).await;
            if fate.arrives {
                let result = effect(&mut shared.world());
                shared.progress.notify_waiters();
                let _ = answer.send(result);
            }
        });
        let answered = async {
            let result = answered.await.ok()?;
            sleep(fate.response_delay).await;
            Some(result)
        };
        let result = timeout(fate.response_timeout, answered).await;
        if death == Death::After {
            self.process.die();
        }
        self.process.gate().await;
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
            taken: Mutex::default(),
            at: Mutex::default(),
            crashes: Mutex::default(),
            out: AtomicBool::new(false),
        }
    }
    fn process(&self) -> &Process {
        &self.connection.process
    }
    pub(crate) fn epoch(&self) -> u64 {
        self.process().epoch(self.shard.number)
    }
    fn took(&self, epoch: Option<u64>) -> Option<u64> {
        std::mem::replace(&mut self.taken.lock().unwrap_or_else(PoisonError::into_inner), epoch)
    }
    pub(crate) fn at(&self) -> std::sync::MutexGuard<'_, Mark> {
        self.at.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) async fn renew_lease(&self, window: Option<Duration>) -> Result<(Duration, i64), SourceError> {
        let (instance, shard, epoch, out) = (self.process().instance, self.shard, self.epoch(), self.out.load(Relaxed));
        let renew = move |world: &mut World| {
            let renewed = world.renew(instance, shard, epoch, out)?;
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

    async fn acquire(&self) -> Result<Result<Duration, Duration>, SourceError> {
        let (instance, shard) = (self.process().instance, self.shard);
        let mine = *self.taken.lock().unwrap_or_else(PoisonError::into_inner);
        match self.connection.call(move |world| Ok(world.acquire(instance, shard, mine))).await? {
            Ok((ttl, epoch, cursor, crashes)) => {
                self.took(Some(epoch));
                *self.crashes.lock().unwrap_or_else(PoisonError::into_inner) = crashes;
                self.process().leads(shard.number, epoch);
                *self.at() = cursor;
                Ok(Ok(ttl))
            }
            Err(remaining) => {
                self.took(None);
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

    fn trouble(&self, what: Option<&str>) {
        self.out.store(what.is_some(), Relaxed);
    }

    /// Reports crashes only in runs with crash-inducing events, so that poison isolation does not affect other traces.
    fn crashes(&self) -> Crashes {
        let killers = self.connection.shared.world().plan.killers > 0;
        if killers { *self.crashes.lock().unwrap_or_else(PoisonError::into_inner) } else { Crashes::default() }
    }

    async fn suspect(&self, event: Option<HeldId>) -> Result<(), SourceError> {
        let (shard, epoch, out) = (self.shard, self.epoch(), self.out.load(Relaxed));
        self.connection.call(move |world| world.suspect(shard, epoch, event, out)).await
    }

    async fn release(&self) -> Result<(), SourceError> {
        let (instance, shard, Some(epoch)) = (self.process().instance, self.shard, self.took(None)) else {
            return Ok(());
        };
        self.connection
            .call(move |world| {
                world.release(instance, shard, epoch);
                Ok(())
            })
            .await
    }

    async fn load(&self, known: &[HeldId]) -> Result<Loaded, SourceError> {
        let (shard, known) = (self.shard, known.to_vec());
        self.connection.call(move |world| Ok(world.load(shard, &known))).await
    }

    async fn read(&self, limit: ClaimLimit) -> Result<LogPage<Mark>, SourceError> {
        loop {
            let committed = self.connection.shared.committed.notified();
            let (at, shard) = (*self.at(), self.shard);
            if let Some(page) = self.connection.call(move |world| Ok(world.read(at, shard, limit.events_max))).await? {
                *self.at() = page.mark;
                return Ok(page);
            }
            committed.await;
            self.process().gate().await;
        }
    }

    async fn held(&self, query: &HeldQuery) -> Result<HeldPage, SourceError> {
        let (shard, query) = (self.shard, query.clone());
        self.connection.call(move |world| Ok(world.held(shard, &query))).await
    }

    async fn record(&self, changes: &Changes<Mark>) -> Result<(), SourceError> {
        let (instance, shard, epoch, changes) = (self.process().instance, self.shard, self.epoch(), changes.clone());
        self.connection.call(move |world| world.record(instance, shard, epoch, &changes)).await
    }
}
