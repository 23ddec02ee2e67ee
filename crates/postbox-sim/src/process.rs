//! A simulated operating-system process, which can crash or be paused without warning. Its futures make no progress
//! while it is dead or paused.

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
    pub(crate) instance: u64,
    /// The epochs of its leases by shard, as the process knows them.
    epochs: Mutex<BTreeMap<usize, u64>>,
    /// Shards for which the process has called `acquire` and not yet `release`.
    asked: Mutex<BTreeSet<usize>>,
    dead: AtomicBool,
    paused: AtomicBool,
    pauses: AtomicU64,
    calls: AtomicU64,
    /// The database call at which the process crashes, and whether it crashes after the call takes effect.
    dies_at: Option<(u64, bool)>,
    changed: Notify,
    pub(crate) died: Notify,
    frozen: Mutex<Vec<Waker>>,
}

/// Where in a call the process dies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Death {
    None,
    Before,
    After,
}

impl Process {
    pub(crate) fn new(instance: u64, dies_at: Option<(u64, bool)>) -> Process {
        Process {
            instance,
            epochs: Mutex::default(),
            asked: Mutex::default(),
            dead: AtomicBool::new(false),
            paused: AtomicBool::new(false),
            pauses: AtomicU64::new(0),
            calls: AtomicU64::new(0),
            dies_at,
            changed: Notify::new(),
            died: Notify::new(),
            frozen: Mutex::default(),
        }
    }

    /// The epoch of the last lease acquired on this shard, or zero.
    pub(crate) fn epoch(&self, shard: usize) -> u64 {
        self.epochs.lock().unwrap_or_else(PoisonError::into_inner).get(&shard).copied().unwrap_or_default()
    }
    pub(crate) fn leads(&self, shard: usize, epoch: u64) {
        self.epochs.lock().unwrap_or_else(PoisonError::into_inner).insert(shard, epoch);
    }
    pub(crate) fn asks(&self, shard: usize) {
        self.asked.lock().unwrap_or_else(PoisonError::into_inner).insert(shard);
    }
    pub(crate) fn gives_back(&self, shard: usize) {
        self.asked.lock().unwrap_or_else(PoisonError::into_inner).remove(&shard);
    }
    /// Whether the process has tried to release every lease that it might hold.
    pub(crate) fn has_handed_over(&self) -> bool {
        self.asked.lock().unwrap_or_else(PoisonError::into_inner).is_empty()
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

    /// How often the process has been paused.
    pub(crate) fn pauses(&self) -> u64 {
        self.pauses.load(Relaxed)
    }

    pub(crate) fn resume(&self) {
        self.paused.store(false, Relaxed);
        self.changed.notify_waiters();
        let frozen = std::mem::take(&mut *self.frozen.lock().unwrap_or_else(PoisonError::into_inner));
        frozen.into_iter().for_each(Waker::wake);
    }

    /// Counts a database call and returns whether the process crashes during it.
    pub(crate) fn call(&self, fault_phase: bool) -> Death {
        let call = self.calls.fetch_add(1, Relaxed);
        match self.dies_at {
            Some((at, after)) if at == call && fault_phase => {
                if after {
                    Death::After
                } else {
                    Death::Before
                }
            }
            _ => Death::None,
        }
    }

    /// Waits while the process is paused. Never returns if the process is dead.
    pub(crate) async fn gate(&self) {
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
            self.process.frozen.lock().unwrap_or_else(PoisonError::into_inner).push(cx.waker().clone());
            return Poll::Pending;
        }
        self.future.as_mut().poll(cx)
    }
}
