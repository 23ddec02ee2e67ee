//! A simulated operating-system process, which can crash or be paused without warning. Its futures make no progress
//! while it is dead or paused.
//!
//! A *shard* is a subset of the aggregates. Its lease has an *epoch* (fencing token), which increases with each acquisition.

use std::collections::{BTreeMap, BTreeSet};
use std::future::{Future, pending};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll, Waker};
use tokio::sync::Notify;

/// One relay process, from its start to its exit.
#[derive(Debug)]
pub(crate) struct Process {
    /// Identifies the process. A restarted relay gets a new number.
    pub(crate) instance: u64,
    /// The epochs of its leases by shard, as the process knows them.
    epochs: Mutex<BTreeMap<usize, u64>>,
    /// Shards for which the process has called `acquire` and not yet `release`.
    requested_leases: Mutex<BTreeSet<usize>>,
    dead: AtomicBool,
    paused: AtomicBool,
    pauses: AtomicU64,
    calls: AtomicU64,
    planned_crash: Option<PlannedCrash>,
    /// Wakes the callers of `wait_until_running`.
    changed: Notify,
    /// Wakes the supervisor. `notify_one` keeps the notification if the supervisor is not waiting yet.
    pub(crate) died: Notify,
    /// The `Running` futures that were polled during a pause.
    paused_tasks: Mutex<Vec<Waker>>,
}

/// A crash during one of the process's database calls.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PlannedCrash {
    /// The number of calls that precede it.
    pub(crate) call: u64,
    pub(crate) point: CrashPoint,
}

/// Whether the process crashes before it sends a database call, or after it has waited for the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CrashPoint {
    None,
    Before,
    After,
}

impl Process {
    pub(crate) fn new(instance: u64, planned_crash: Option<PlannedCrash>) -> Process {
        Process {
            instance,
            epochs: Mutex::default(),
            requested_leases: Mutex::default(),
            dead: AtomicBool::new(false),
            paused: AtomicBool::new(false),
            pauses: AtomicU64::new(0),
            calls: AtomicU64::new(0),
            planned_crash,
            changed: Notify::new(),
            died: Notify::new(),
            paused_tasks: Mutex::default(),
        }
    }

    /// The epoch of the last lease acquired on this shard, or zero.
    pub(crate) fn epoch(&self, shard: usize) -> u64 {
        self.epochs.lock().unwrap_or_else(PoisonError::into_inner).get(&shard).copied().unwrap_or_default()
    }

    pub(crate) fn set_epoch(&self, shard: usize, epoch: u64) {
        self.epochs.lock().unwrap_or_else(PoisonError::into_inner).insert(shard, epoch);
    }

    pub(crate) fn mark_lease_requested(&self, shard: usize) {
        self.requested_leases.lock().unwrap_or_else(PoisonError::into_inner).insert(shard);
    }

    pub(crate) fn mark_lease_released(&self, shard: usize) {
        self.requested_leases.lock().unwrap_or_else(PoisonError::into_inner).remove(&shard);
    }

    /// Whether the process has tried to release every lease that it might hold.
    pub(crate) fn has_released_leases(&self) -> bool {
        self.requested_leases.lock().unwrap_or_else(PoisonError::into_inner).is_empty()
    }

    pub(crate) fn is_dead(&self) -> bool {
        self.dead.load(Relaxed)
    }

    pub(crate) fn die(&self) {
        self.dead.store(true, Relaxed);
        self.changed.notify_waiters();
        self.died.notify_one();
    }

    pub(crate) fn pause(&self) {
        self.paused.store(true, Relaxed);
        self.pauses.fetch_add(1, Relaxed);
    }

    /// How often the process has been paused. The sink excuses a late transmission if this count has changed during the
    /// send, because a paused process cannot cancel in time.
    pub(crate) fn pauses(&self) -> u64 {
        self.pauses.load(Relaxed)
    }

    pub(crate) fn resume(&self) {
        self.paused.store(false, Relaxed);
        self.changed.notify_waiters();

        let paused_tasks = std::mem::take(&mut *self.paused_tasks.lock().unwrap_or_else(PoisonError::into_inner));
        for waker in paused_tasks {
            waker.wake();
        }
    }

    /// Counts a database call and returns whether the process crashes during it. After the fault phase, the run must
    /// recover, so a planned crash no longer happens.
    pub(crate) fn count_call(&self, fault_phase: bool) -> CrashPoint {
        let call = self.calls.fetch_add(1, Relaxed);
        match self.planned_crash {
            Some(crash) if crash.call == call && fault_phase => crash.point,
            _ => CrashPoint::None,
        }
    }

    /// Waits while the process is paused. Never returns if the process is dead.
    pub(crate) async fn wait_until_running(&self) {
        loop {
            let changed = self.changed.notified();
            if self.is_dead() {
                pending::<()>().await;
            }
            if !self.paused.load(Relaxed) {
                return;
            }
            changed.await;
        }
    }
}

/// Wraps a future so that it is not polled while its process is paused or dead.
pub(crate) struct Running<F> {
    pub(crate) process: std::sync::Arc<Process>,
    pub(crate) future: Pin<Box<F>>,
}

impl<F: Future> Future for Running<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        if self.process.is_dead() {
            return Poll::Pending;
        }
        if self.process.paused.load(Relaxed) {
            self.process.paused_tasks.lock().unwrap_or_else(PoisonError::into_inner).push(cx.waker().clone());
            return Poll::Pending;
        }
        self.future.as_mut().poll(cx)
    }
}
