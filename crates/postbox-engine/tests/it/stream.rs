//! Shard assignment among several processes, and rebalancing when one joins or leaves. Runs in paused time.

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

/// What a database knows of one stream.
#[derive(Default)]
struct Table {
    /// Who has each shard, and until when.
    leases: Vec<Option<(usize, Instant)>>,
    relays: BTreeMap<usize, Instant>,
    /// Every taking of a lease: which process, which shard.
    taken: Vec<(usize, u16)>,
    refuses: bool,
    /// The shard whose last answers take long.
    slow: Option<u16>,
}

#[derive(Clone, Default)]
struct Shared(Arc<Mutex<Table>>);

impl Shared {
    fn divided(shards: usize) -> Shared {
        let shared = Shared::default();
        shared.table().leases = vec![None; shards];
        shared
    }
    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap()
    }
    /// The shards that each process has now.
    fn served(&self) -> BTreeMap<usize, BTreeSet<u16>> {
        let (table, mut served) = (self.table(), BTreeMap::<_, BTreeSet<u16>>::new());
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

struct Member(Shared, usize);

impl Group for Member {
    type Source = Shard;
    async fn look(&self) -> Result<View, SourceError> {
        let (mut table, now) = (self.0.table(), Instant::now());
        if table.refuses {
            return Err(SourceError::new(SourceErrorKind::Refused, "an operator must act"));
        }
        table.relays.insert(self.1, now + LEASE);
        table.relays.retain(|_, until| *until > now);
        let place = |process| table.relays.keys().position(|relay| *relay == process);
        let owner = |lease: &Option<(usize, Instant)>| lease.filter(|l| l.1 > now).and_then(|l| place(l.0));
        let owners = table.leases.iter().map(owner).collect();
        Ok(View { owners, relays: table.relays.len(), me: place(self.1).unwrap(), lives: LEASE, closed: None })
    }
    fn source(&self, shard: u16, _: u16, _: ClaimLimit) -> Shard {
        Shard { shared: self.0.clone(), process: self.1, shard, worked: AtomicBool::new(false) }
    }
    async fn leave(&self) {
        self.0.table().relays.remove(&self.1);
    }
}

/// A shard without any event.
struct Shard {
    shared: Shared,
    process: usize,
    shard: u16,
    /// From then on a refusal may pass by itself, as with every source.
    worked: AtomicBool,
}

impl Source for Shard {
    async fn acquire(&self) -> Result<Duration, SourceError> {
        loop {
            {
                let mut table = self.shared.table();
                if table.refuses {
                    let worked = self.worked.load(SeqCst);
                    let kind = if worked { SourceErrorKind::Unavailable } else { SourceErrorKind::Refused };
                    return Err(SourceError::new(kind, "an operator must act"));
                }
                let lease = &mut table.leases[usize::from(self.shard)];
                if lease.is_none_or(|(_, until)| until <= Instant::now()) {
                    *lease = Some((self.process, Instant::now() + LEASE));
                    table.taken.push((self.process, self.shard));
                    self.worked.store(true, SeqCst);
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

struct Nowhere;

impl Sink for Nowhere {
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
    let stream = Stream::new(Member(shared.clone(), process), Arc::new(Nowhere), route, RelayOptions::default());
    Process { stop, running: tokio::spawn(async move { stream.run(async { drop(stopped.await) }).await }) }
}

#[tokio::test(start_paused = true)]
async fn relays_share_the_shards_and_only_those_that_move_pause() {
    let shared = Shared::divided(5);
    let first = start(&shared, 0);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(shared.counts(), [5], "alone it serves all");
    let second = start(&shared, 1);
    sleep(LEASE).await;
    assert_eq!(shared.counts(), [3, 2]);
    assert_eq!(shared.table().taken.len(), 5 + 2, "three went on without a pause");

    let Process { stop, running } = first;
    drop(stop);
    assert_eq!(running.await.unwrap().unwrap(), Stopped::Clean);
    sleep(Duration::from_millis(600)).await;
    assert_eq!(shared.counts(), [5], "a clean stop hands over at once");
    assert_eq!(shared.table().taken.len(), 5 + 2 + 3);

    let third = start(&shared, 2);
    sleep(LEASE).await;
    second.running.abort(); // killed, as its relays are with it
    let killed = Instant::now();
    while shared.counts() != [5] {
        sleep(Duration::from_millis(50)).await;
    }
    assert!(killed.elapsed() <= LEASE + Duration::from_millis(500), "{:?}", killed.elapsed());
    drop(third.stop);
    third.running.await.unwrap().unwrap();
    assert_eq!(shared.served(), BTreeMap::new());
}

#[tokio::test(start_paused = true)]
async fn a_shard_is_taken_as_it_comes_free_and_not_when_the_slowest_does() {
    let shared = Shared::divided(4);
    let (first, second) = (start(&shared, 0), start(&shared, 1));
    sleep(LEASE).await;
    assert_eq!(shared.counts(), [2, 2]);
    let slow = shared.served()[&0].last().copied();
    shared.table().slow = slow;
    drop(first.stop);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(shared.counts(), [1, 3], "one is still being drained");
    assert_eq!(first.running.await.unwrap().unwrap(), Stopped::Clean);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(shared.counts(), [4]);
    second.running.abort();
}

#[tokio::test(start_paused = true)]
async fn a_stream_divided_anew_is_served_in_its_new_shards() {
    let shared = Shared::divided(1);
    let processes = [start(&shared, 0), start(&shared, 1)];
    sleep(LEASE).await;
    assert_eq!(shared.counts(), [1], "the other stands by");
    shared.table().leases.clear();
    sleep(LEASE).await;
    assert!(shared.served().is_empty(), "nobody may serve it now");
    shared.table().leases = vec![None; 4];
    sleep(LEASE).await;
    assert_eq!(shared.counts(), [2, 2]);
    for process in processes {
        drop(process.stop);
        process.running.await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn what_is_refused_at_the_start_ends_it_and_later_is_an_outage() {
    let shared = Shared::divided(2);
    shared.table().refuses = true;
    let error = start(&shared, 0).running.await.unwrap().unwrap_err();
    assert_eq!(error.kind, SourceErrorKind::Refused);
    shared.table().refuses = false;
    let process = start(&shared, 0);
    sleep(LEASE).await;
    {
        let mut table = shared.table();
        table.refuses = true;
        table.leases = vec![None, None];
    }
    sleep(LEASE * 6).await;
    assert!(!process.running.is_finished(), "a promotion looks like this");
    shared.table().refuses = false;
    sleep(LEASE).await;
    assert_eq!(shared.counts(), [2]);
    drop(process.stop);
    assert_eq!(process.running.await.unwrap().unwrap(), Stopped::Clean);
}
