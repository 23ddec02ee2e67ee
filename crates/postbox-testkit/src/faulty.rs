//! Fault injection: wrappers around a source or a sink, for failures that a real server cannot produce on demand.
//!
//! A test queues [`Fault`]s with `script`. Each call consumes the next fault, or passes through if none is queued.
//!
//! The relay reads events from a source, and sends them to a sink. On the source, it acquires, renews and releases a lease
//! (a time-limited lock), claims (reads) events, and settles them (records their outcomes).

use postbox_engine::{
    Claim, ClaimLimit, Limits, Message, SendError, SendErrorKind, Settlement, Sink, Source, SourceError,
    SourceErrorKind,
};
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The fault to inject into one call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Passes the call through. Use this to aim a fault at a later call.
    Pass,
    /// Returns `Unavailable` without running the call.
    Refuse,
    /// Runs the call, then simulates a lost response: `Unavailable` from a source, `Unknown` from a sink.
    DoThenFail,
    /// Blocks until `unblock`, then runs the call.
    Hold,
    /// Runs the call, then withholds its result until `unblock`.
    DoThenHold,
    /// Runs the call after this delay.
    Slow(Duration),
}

/// The calls of a [`Source`] that can fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    Acquire,
    Renew,
    Claim,
    Settle,
    Release,
}

/// How a call failed because of a [`Fault`].
#[derive(Clone, Copy)]
enum Injected {
    Refused,
    ResponseLost,
}

impl Injected {
    fn message(self) -> String {
        let what = match self {
            Injected::Refused => "the call did not run",
            Injected::ResponseLost => "the call ran, but its response was lost",
        };
        format!("injected fault: {what}")
    }
}

/// A FIFO queue of pending faults for each kind of call.
struct Script<T> {
    faults: Mutex<Vec<(T, VecDeque<Fault>)>>,
    /// How often `unblock` was called.
    unblock: watch::Sender<u64>,
    /// How many calls are being held.
    held: watch::Sender<usize>,
}

impl<T: PartialEq> Script<T> {
    fn new() -> Script<T> {
        Script { faults: Mutex::default(), unblock: watch::Sender::new(0), held: watch::Sender::new(0) }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<(T, VecDeque<Fault>)>> {
        self.faults.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(&self, call: T, faults: &[Fault]) {
        let mut script = self.lock();
        match script.iter_mut().find(|(c, _)| *c == call) {
            Some((_, queue)) => queue.extend(faults),
            None => script.push((call, faults.iter().copied().collect())),
        }
    }

    fn next(&self, call: &T) -> Fault {
        let next = self.lock().iter_mut().find(|(c, _)| c == call).and_then(|(_, queue)| queue.pop_front());
        next.unwrap_or(Fault::Pass)
    }

    /// Runs `work` under the next fault queued for `call`.
    async fn run<F: Future>(&self, call: T, work: impl FnOnce() -> F) -> Result<F::Output, Injected> {
        match self.next(&call) {
            Fault::Pass => Ok(work().await),
            Fault::Refuse => Err(Injected::Refused),
            Fault::DoThenFail => {
                work().await;
                Err(Injected::ResponseLost)
            }
            Fault::Hold => {
                self.hold().await;
                Ok(work().await)
            }
            Fault::DoThenHold => {
                let result = work().await;
                self.hold().await;
                Ok(result)
            }
            Fault::Slow(pause) => {
                tokio::time::sleep(pause).await;
                Ok(work().await)
            }
        }
    }

    fn left(&self) -> usize {
        self.lock().iter().map(|(_, queue)| queue.len()).sum()
    }

    async fn hold(&self) {
        struct Held<'a>(&'a watch::Sender<usize>);

        impl Drop for Held<'_> {
            fn drop(&mut self) {
                self.0.send_modify(|n| *n -= 1);
            }
        }

        // Subscribe before counting the call, because a test may call `unblock` as soon as `until_held` returns.
        let mut unblock = self.unblock.subscribe();
        self.held.send_modify(|n| *n += 1);
        let _counted = Held(&self.held); // decrements the count even if the held call is dropped
        unblock.changed().await.expect("the script outlives its calls");
    }

    async fn until_held(&self, calls: usize) {
        self.held.subscribe().wait_for(|n| *n >= calls).await.expect("the script owns the sender");
    }
}

/// Wraps a source and injects scripted faults into its calls.
pub struct FaultySource<S> {
    inner: S,
    script: Script<Call>,
}

impl<S> FaultySource<S> {
    pub fn new(inner: S) -> FaultySource<S> {
        FaultySource { inner, script: Script::new() }
    }

    pub fn inner(&self) -> &S {
        &self.inner
    }

    /// Appends `faults` to the queue for this kind of call.
    pub fn script(&self, call: Call, faults: &[Fault]) {
        self.script.add(call, faults);
    }

    /// Returns the number of faults not yet consumed.
    pub fn left(&self) -> usize {
        self.script.left()
    }

    /// Unblocks all calls that are currently held.
    pub fn unblock(&self) {
        self.script.unblock.send_modify(|n| *n += 1);
    }

    /// Waits until at least `calls` calls are held.
    pub async fn until_held(&self, calls: usize) {
        self.script.until_held(calls).await;
    }
}

fn source_error(injected: Injected) -> SourceError {
    SourceError::new(SourceErrorKind::Unavailable, injected.message())
}

impl<S: Source> Source for FaultySource<S> {
    async fn acquire(&self) -> Result<Duration, SourceError> {
        self.script.run(Call::Acquire, || self.inner.acquire()).await.map_err(source_error)?
    }

    async fn renew(&self) -> Result<Duration, SourceError> {
        self.script.run(Call::Renew, || self.inner.renew()).await.map_err(source_error)?
    }

    async fn claim(&self, limit: ClaimLimit) -> Result<Claim, SourceError> {
        self.script.run(Call::Claim, || self.inner.claim(limit)).await.map_err(source_error)?
    }

    async fn settle(&self, settlements: &[Settlement], sent: Instant) -> Result<(), SourceError> {
        self.script.run(Call::Settle, || self.inner.settle(settlements, sent)).await.map_err(source_error)?
    }

    async fn release(&self) -> Result<(), SourceError> {
        self.script.run(Call::Release, || self.inner.release()).await.map_err(source_error)?
    }
}

/// Wraps a sink and injects scripted faults into `send`.
pub struct FaultySink<K> {
    inner: K,
    sends: Script<()>,
}

impl<K> FaultySink<K> {
    pub fn new(inner: K) -> FaultySink<K> {
        FaultySink { inner, sends: Script::new() }
    }

    pub fn inner(&self) -> &K {
        &self.inner
    }

    /// Appends `faults` to the queue. Each send consumes one.
    pub fn script(&self, faults: &[Fault]) {
        self.sends.add((), faults);
    }

    /// Returns the number of faults not yet consumed.
    pub fn left(&self) -> usize {
        self.sends.left()
    }

    /// Unblocks all sends that are currently held.
    pub fn unblock(&self) {
        self.sends.unblock.send_modify(|n| *n += 1);
    }

    /// Waits until at least `calls` sends are held.
    pub async fn until_held(&self, calls: usize) {
        self.sends.until_held(calls).await;
    }
}

impl<K: Sink> Sink for FaultySink<K> {
    fn limits(&self) -> Limits {
        self.inner.limits()
    }

    fn prepare(&self) {
        self.inner.prepare();
    }

    async fn send(&self, batch: &[Message]) -> Vec<Result<(), SendError>> {
        let failed = |injected: Injected| {
            let kind = match injected {
                Injected::Refused => SendErrorKind::Unavailable,
                Injected::ResponseLost => SendErrorKind::Unknown,
            };
            batch.iter().map(|_| Err(SendError::new(kind, injected.message()))).collect()
        };
        self.sends.run((), || self.inner.send(batch)).await.unwrap_or_else(failed)
    }

    async fn check(&self) -> Result<(), SendError> {
        self.inner.check().await
    }
}
