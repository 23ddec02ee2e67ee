//! Shard assignment among several processes, and rebalancing when one joins or leaves. Runs in paused time.
//!
//! A *stream* delivers one outbox to one sink, and a *shard* is a subset of its aggregates. Its *lease* lets one process
//! serve it.

use postbox_engine::{
    Claim, ClaimLimit, Group, Limits, Message, RelayOptions, Route, Rule, SendError, Settlement, Sink, Source,
    SourceError, SourceErrorKind, Stopped, Stream, View,
};
use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

const LEASE: Duration = Duration::from_secs(10);

/// The fake database's rows for one stream.
#[derive(Default)]
struct Table {
    /// The process that holds each shard's lease, and when the lease expires.
    leases: Vec<Option<(usize, Instant)>>,
    /// When each process's heartbeat expires.
    relays: BTreeMap<usize, Instant>,
    /// The process and the shard of every lease acquisition.
    acquisitions: Vec<(usize, u16)>,
    /// Makes membership polls and lease acquisitions fail with an error that needs an operator.
    refuses: bool,
    /// The shard whose lease takes two seconds to release.
    slow: Option<u16>,
}

#[derive(Clone, Default)]
struct Shared(Arc<Mutex<Table>>);

impl Shared {
    fn with_shards(shards: usize) -> Shared {
        let shared = Shared::default();
        shared.table().leases = vec![None; shards];
        shared
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap()
    }

    /// The shards that each process has now.
    fn served(&self) -> BTreeMap<usize, BTreeSet<u16>> {
        let table = self.table();

        let mut served = BTreeMap::<_, BTreeSet<u16>>::new();
        for (shard, lease) in (0..).zip(&table.leases) {
            if let Some((process, _)) = lease.filter(|(_, until)| *until > Instant::now()) {
                served.entry(process).or_default().insert(shard);
            }
        }
        served
    }

    fn counts(&self) -> Vec<usize> {
        self.served().values().map(BTreeSet::len).collect()
    }
}

struct Member {
    shared: Shared,
    process: usize,
}

impl Group for Member {
    type Source = Shard;

    /// The membership poll. It renews this process's heartbeat, which stays valid for `lives`. The view identifies each
    /// process by its index among the live ones.
    async fn look(&self) -> Result<View, SourceError> {
        let mut table = self.shared.table();
        let now = Instant::now();
        if table.refuses {
            return Err(SourceError::new(SourceErrorKind::Refused, "an operator must act"));
        }

        table.relays.insert(self.process, now + LEASE);
        table.relays.retain(|_, until| *until > now);

        let index_of = |process| table.relays.keys().position(|relay| *relay == process);
        let owner = |lease: &Option<(usize, Instant)>| match *lease {
            Some((process, until)) if until > now => index_of(process),
            _ => None,
        };
        let owners = table.leases.iter().map(owner).collect();
        Ok(View { owners, relays: table.relays.len(), me: index_of(self.process).unwrap(), lives: LEASE, closed: None })
    }

    fn source(&self, shard: u16, _: u16, _: ClaimLimit) -> Shard {
        Shard { shared: self.shared.clone(), process: self.process, shard, has_worked: AtomicBool::new(false) }
    }

    async fn leave(&self) {
        self.shared.table().relays.remove(&self.process);
    }
}

/// A shard without any event.
struct Shard {
    shared: Shared,
    process: usize,
    shard: u16,
    /// Once the source has worked, it reports a refusal as an outage, as `LogSource` does.
    has_worked: AtomicBool,
}

impl Source for Shard {
    async fn acquire(&self) -> Result<Duration, SourceError> {
        loop {
            {
                let mut table = self.shared.table();
                if table.refuses {
                    let has_worked = self.has_worked.load(SeqCst);
                    let kind = if has_worked { SourceErrorKind::Unavailable } else { SourceErrorKind::Refused };
                    return Err(SourceError::new(kind, "an operator must act"));
                }

                let lease = &mut table.leases[usize::from(self.shard)];
                if lease.is_none_or(|(_, until)| until <= Instant::now()) {
                    *lease = Some((self.process, Instant::now() + LEASE));
                    table.acquisitions.push((self.process, self.shard));
                    self.has_worked.store(true, SeqCst);
                    return Ok(LEASE);
                }
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn renew(&self) -> Result<Duration, SourceError> {
        let mut table = self.shared.table();
        match table.leases.get_mut(usize::from(self.shard)) {
            Some(Some((process, until))) if *process == self.process => *until = Instant::now() + LEASE,
            _ => return Err(SourceError::lease_lost()),
        }
        Ok(LEASE)
    }

    async fn claim(&self, _: ClaimLimit) -> Result<Claim, SourceError> {
        pending().await
    }

    async fn settle(&self, _: &[Settlement], _: Instant) -> Result<(), SourceError> {
        Ok(())
    }

    async fn release(&self) -> Result<(), SourceError> {
        if self.shared.table().slow == Some(self.shard) {
            sleep(Duration::from_secs(2)).await;
        }

        let mut table = self.shared.table();
        if let Some(lease) = table.leases.get_mut(usize::from(self.shard)) {
            lease.take_if(|(process, _)| *process == self.process);
        }
        Ok(())
    }
}

struct NullSink;

impl Sink for NullSink {
    fn limits(&self) -> Limits {
        Limits { batch_max: 1, bytes_max: 1, in_flight_max: 1, keeps_key_order: true }
    }

    async fn send(&self, batch: &[Message]) -> Vec<Result<(), SendError>> {
        batch.iter().map(|_| Ok(())).collect()
    }

    async fn check(&self) -> Result<(), SendError> {
        Ok(())
    }
}

struct Process {
    stop: oneshot::Sender<()>,
    running: JoinHandle<Result<Stopped, SourceError>>,
}

fn start(shared: &Shared, process: usize) -> Process {
    let (stop, stopped) = oneshot::channel::<()>();
    let route = Route::new(vec![Rule { topic: "t".into(), ..Rule::default() }]).unwrap();
    let member = Member { shared: shared.clone(), process };
    let stream = Stream::new(member, Arc::new(NullSink), route, RelayOptions::default());

    let running = tokio::spawn(async move { stream.run(async { drop(stopped.await) }).await });
    Process { stop, running }
}

#[tokio::test(start_paused = true)]
async fn rebalancing_interrupts_only_the_shards_that_move() {
    let shared = Shared::with_shards(5);
    let first = start(&shared, 0);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(shared.counts(), [5], "a single process serves all shards");

    let second = start(&shared, 1);
    sleep(LEASE).await;
    assert_eq!(shared.counts(), [3, 2]);
    assert_eq!(shared.table().acquisitions.len(), 5 + 2, "three shards kept their leases");

    let Process { stop, running } = first;
    drop(stop);
    assert_eq!(running.await.unwrap().unwrap(), Stopped::Clean);
    // The other process polls every 250 ms. This allows for two polls, and is far too short for a lease to expire.
    sleep(Duration::from_millis(600)).await;
    assert_eq!(shared.counts(), [5], "a clean stop hands over at once");
    assert_eq!(shared.table().acquisitions.len(), 5 + 2 + 3);

    let third = start(&shared, 2);
    sleep(LEASE).await;
    second.running.abort(); // also kills the process's relays
    let killed = Instant::now();
    while shared.counts() != [5] {
        sleep(Duration::from_millis(50)).await;
    }
    // A killed process releases nothing, so the takeover may take a whole lease and two polls.
    assert!(killed.elapsed() <= LEASE + Duration::from_millis(500), "{:?}", killed.elapsed());

    drop(third.stop);
    third.running.await.unwrap().unwrap();
    assert_eq!(shared.served(), BTreeMap::new());
}

#[tokio::test(start_paused = true)]
async fn a_takeover_does_not_wait_for_the_slowest_shard() {
    let shared = Shared::with_shards(4);
    let first = start(&shared, 0);
    let second = start(&shared, 1);
    sleep(LEASE).await;
    assert_eq!(shared.counts(), [2, 2]);

    let slow = shared.served()[&0].last().copied();
    shared.table().slow = slow;
    drop(first.stop);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(shared.counts(), [1, 3], "the slow shard is still draining");

    assert_eq!(first.running.await.unwrap().unwrap(), Stopped::Clean);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(shared.counts(), [4]);
    second.running.abort();
}

#[tokio::test(start_paused = true)]
async fn a_resharded_stream_is_served_again() {
    let shared = Shared::with_shards(1);
    let processes = [start(&shared, 0), start(&shared, 1)];
    sleep(LEASE).await;
    assert_eq!(shared.counts(), [1], "the other stands by");

    // A view without any shard stands for a reshard in progress.
    shared.table().leases.clear();
    sleep(LEASE).await;
    assert!(shared.served().is_empty(), "the stream is closed during the reshard");

    shared.table().leases = vec![None; 4];
    sleep(LEASE).await;
    assert_eq!(shared.counts(), [2, 2]);

    for process in processes {
        drop(process.stop);
        process.running.await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_ends_the_stream_only_at_startup() {
    let shared = Shared::with_shards(2);
    shared.table().refuses = true;
    let error = start(&shared, 0).running.await.unwrap().unwrap_err();
    assert_eq!(error.kind, SourceErrorKind::Refused);

    shared.table().refuses = false;
    let process = start(&shared, 0);
    sleep(LEASE).await;
    {
        let mut table = shared.table();
        table.refuses = true;
        // Losing its leases makes the process acquire them again, so that the shards meet the refusal too.
        table.leases = vec![None, None];
    }
    sleep(LEASE * 6).await;
    assert!(!process.running.is_finished(), "a later refusal may be transient, as during a standby promotion");

    shared.table().refuses = false;
    sleep(LEASE).await;
    assert_eq!(shared.counts(), [2]);

    drop(process.stop);
    assert_eq!(process.running.await.unwrap().unwrap(), Stopped::Clean);
}
