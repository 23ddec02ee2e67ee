//! Memory use and duplicates stay bounded while writers continue and the sink is slow or unavailable.
//! Runs in paused time and asserts counts.
//!
//! The *cursor* is the relay's saved position in the log (the outbox). A failed event would be *held* in a row of its own.
//! `tenures` counts how often the relay acquired its lease.

use postbox_engine::{
    Changes, ClaimLimit, Counters, DeadPolicy, Event, EventParts, HeldId, HeldPage, HeldQuery, Limits, Loaded, Log,
    LogPage, LogSource, Message, Relay, RelayOptions, Route, Rule, SendError, SendErrorKind, Sink, SourceError,
    Stopped, repeated_max,
};
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

const OUTAGE: Duration = Duration::from_secs(30 * 60);
/// Events that the writers commit per second.
const RATE: u64 = 100;
const PAGE: u64 = 100;
const BATCH: usize = 100;
/// How long the broker normally takes for a batch.
const ROUND_TRIP: Duration = Duration::from_millis(10);
const IN_FLIGHT: usize = 4;
const EVENTS_MAX: usize = 1_000;
const LEASE: Duration = Duration::from_secs(10);

/// A log that grows with time, whatever the relay does.
struct GrowingLog {
    began: Instant,
    /// Events per second.
    rate: u64,
    keys: u64,
    read: AtomicU64,
    /// The persisted cursor, as the number of events that it has passed.
    passed: AtomicU64,
    held: AtomicU64,
}

impl GrowingLog {
    /// The writers stop at `OUTAGE`, so that there is a fixed backlog to drain.
    fn written(&self) -> u64 {
        let millis = u64::try_from(self.began.elapsed().as_millis()).unwrap();
        (millis * self.rate / 1_000).min(self.rate * OUTAGE.as_secs())
    }

    fn event(&self, n: u64) -> Event {
        let id = i64::try_from(n).unwrap() + 1;
        let key = (n % self.keys).to_string();
        Event::new(&EventParts { id, aggregate_type: "k", aggregate_id: &key, headers: "{}", ..Default::default() })
    }
}

impl Log for GrowingLog {
    type Mark = u64;

    async fn acquire(&self) -> Result<Result<Duration, Duration>, SourceError> {
        Ok(Ok(LEASE))
    }

    async fn renew(&self) -> Result<(Duration, i64), SourceError> {
        // 0 is the number of the newest admin operation: there is none.
        Ok((LEASE, 0))
    }

    async fn release(&self) -> Result<(), SourceError> {
        Ok(())
    }

    async fn load(&self, _: &[HeldId]) -> Result<Loaded, SourceError> {
        Ok(Loaded::default())
    }

    async fn read(&self, _: ClaimLimit) -> Result<LogPage<u64>, SourceError> {
        let from = self.read.load(Relaxed);
        while self.written() <= from {
            if self.began.elapsed() > OUTAGE {
                pending::<()>().await;
            }
            sleep(Duration::from_millis(50)).await;
        }

        let mark = self.written().min(from + PAGE);
        self.read.store(mark, Relaxed);
        Ok(LogPage { events: (from..mark).map(|n| self.event(n)).collect(), delays: Vec::new(), mark })
    }

    async fn held(&self, _: &HeldQuery) -> Result<HeldPage, SourceError> {
        Ok(HeldPage::default())
    }

    async fn record(&self, changes: &Changes<u64>) -> Result<(), SourceError> {
        sleep(Duration::from_millis(1)).await;
        self.held.fetch_add(changes.held.len() as u64, Relaxed);
        self.passed.fetch_max(changes.mark.unwrap_or_default(), Relaxed);
        Ok(())
    }
}

/// A sink with one injected fault.
struct Broker {
    began: Instant,
    fault: Fault,
    sends: AtomicU64,
}

enum Fault {
    /// The broker is unavailable from one second after its start until `OUTAGE`.
    Outage,
    FirstSendSlow(Duration),
    AllSendsSlow(Duration),
    /// A send is slow if one of its event ids is a multiple of this number. Only slow sends are counted.
    SomeSendsSlow(u64, Duration),
}

impl Sink for Broker {
    fn limits(&self) -> Limits {
        Limits { batch_max: BATCH, bytes_max: usize::MAX, in_flight_max: IN_FLIGHT, keeps_key_order: true }
    }

    async fn send(&self, batch: &[Message]) -> Vec<Result<(), SendError>> {
        let is_unavailable = match self.fault {
            Fault::FirstSendSlow(time) if self.sends.fetch_add(1, Relaxed) == 0 => {
                sleep(time).await;
                false
            }
            Fault::FirstSendSlow(_) => false,
            Fault::AllSendsSlow(time) => {
                self.sends.fetch_add(1, Relaxed);
                sleep(time).await;
                false
            }
            Fault::SomeSendsSlow(each, time) => {
                let id = |message: &Message| u64::try_from(message.event.id()).unwrap();
                if batch.iter().any(|message| id(message).is_multiple_of(each)) {
                    self.sends.fetch_add(1, Relaxed);
                    sleep(time).await;
                }
                false
            }
            Fault::Outage => {
                self.sends.fetch_add(1, Relaxed);
                (Duration::from_secs(1)..OUTAGE).contains(&self.began.elapsed())
            }
        };

        sleep(ROUND_TRIP).await;
        let answer = || if is_unavailable { Err(SendError::new(SendErrorKind::Unavailable, "away")) } else { Ok(()) };
        batch.iter().map(|_| answer()).collect()
    }

    async fn check(&self) -> Result<(), SendError> {
        Ok(())
    }
}

struct Running {
    source: Arc<LogSource<GrowingLog>>,
    sink: Arc<Broker>,
    counters: Arc<Counters>,
    stop: oneshot::Sender<()>,
    relay: JoinHandle<Result<Stopped, SourceError>>,
}

impl Running {
    /// The writers commit `rate` events per second to `keys` aggregates in turn. With `u64::MAX`, each event has its own.
    fn start(rate: u64, keys: u64, fault: Fault) -> Running {
        let began = Instant::now();
        let log = GrowingLog { began, rate, keys, read: 0.into(), passed: 0.into(), held: 0.into() };
        let options = RelayOptions { events_max: EVENTS_MAX, ..RelayOptions::default() };
        let source = Arc::new(LogSource::new(log, DeadPolicy::Skip).for_hand(options.hand()));
        let sink = Arc::new(Broker { began, fault, sends: 0.into() });

        let rule = Rule { topic: "t".into(), ..Rule::default() };
        let relay = Relay::new(source.clone(), sink.clone(), Route::new(vec![rule]).unwrap(), options);
        let counters = relay.counters();

        let (stop, stopped) = oneshot::channel::<()>();
        let relay = tokio::spawn(relay.run(async { stopped.await.unwrap() }));
        Running { source, sink, counters, stop, relay }
    }

    fn read(&self) -> u64 {
        self.source.log().read.load(Relaxed)
    }

    fn passed(&self) -> u64 {
        self.source.log().passed.load(Relaxed)
    }

    /// Stops the relay, and checks that no event failed and that it never lost the lease.
    async fn stop(self) {
        self.stop.send(()).unwrap();
        assert_eq!(self.relay.await.unwrap().unwrap(), Stopped::Clean);

        let snapshot = self.counters.snapshot();
        assert_eq!((snapshot.retried, snapshot.dead, snapshot.tenures), (0, 0, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_outage_uses_bounded_memory_and_drains_at_full_speed() {
    let relay = Running::start(RATE, 50, Fault::Outage);
    let began = relay.sink.began;

    sleep(Duration::from_secs(60)).await; // the relay notices the outage
    let read = relay.read();
    let passed = relay.passed();
    let sends = relay.sink.sends.load(Relaxed);
    // Beyond the events that the relay may claim, the source can have read one more page.
    assert!(passed > 0 && read - passed <= EVENTS_MAX as u64 + PAGE, "{read} events are read, {passed} passed");

    sleep(OUTAGE - began.elapsed() - Duration::from_millis(1)).await;
    assert_eq!((relay.read(), relay.passed()), (read, passed), "nothing is read that cannot be sent");
    // One batch at a time tests the broker, after a random backoff of up to 5 s. The range allows a mean of 0.5 to 6 s.
    let probes = relay.sink.sends.load(Relaxed) - sends;
    assert!((OUTAGE.as_secs() / 6..OUTAGE.as_secs() * 2).contains(&probes), "{probes} probes");

    // After its last backoff, which 6 s cover, the relay sends as fast as the broker accepts. The margin is a quarter.
    let all = RATE * OUTAGE.as_secs();
    let rounds = (all - passed).div_ceil((BATCH * IN_FLIGHT) as u64);
    let bound = Duration::from_secs(6) + ROUND_TRIP * u32::try_from(rounds).unwrap() * 5 / 4;
    sleep(bound).await;

    assert_eq!(relay.passed(), all, "not drained in {bound:?}");
    assert_eq!(relay.source.log().held.load(Relaxed), 0);
    relay.stop().await;
}

/// The default `send_timeout` is 30 s, and doubles up to 480 s. The cases need none, one, two and all four doublings, which
/// happen within the first 1,000 s.
#[tokio::test(start_paused = true)]
async fn the_send_timeout_grows_for_a_slow_destination() {
    for takes in [20, 31, 100, 479] {
        let relay = Running::start(RATE, 50, Fault::AllSendsSlow(Duration::from_secs(takes)));
        sleep(Duration::from_secs(1_000)).await;
        let passed_before = relay.passed();
        let sends_before = relay.sink.sends.load(Relaxed);

        sleep(Duration::from_secs(4_000)).await;
        let passed = relay.passed() - passed_before;
        let sends = relay.sink.sends.load(Relaxed) - sends_before;

        // Once the timeout has adapted, nothing is sent twice. The margin covers the batches that are still in flight.
        let sends_max = passed.div_ceil(BATCH as u64) + IN_FLIGHT as u64;
        assert!(passed > 1_000 && sends <= sends_max, "{passed} passed by {sends} sends that take {takes} s each");
        let snapshot = relay.counters.snapshot();
        assert_eq!((snapshot.retried, snapshot.dead, snapshot.tenures), (0, 0, 1));
        relay.relay.abort();
    }
}

/// The timeout grows to at most 16 times its setting, here 480 s, because a response may never come.
#[tokio::test(start_paused = true)]
async fn a_send_beyond_the_longest_timeout_is_an_outage() {
    let relay = Running::start(RATE, 50, Fault::AllSendsSlow(Duration::from_secs(481)));
    sleep(Duration::from_secs(5_000)).await;

    assert_eq!(relay.passed(), 0);
    // Each timeout counts as an outage, and takes at most 480 s of the 5,000.
    assert!(relay.counters.snapshot().outages >= 9);
    relay.relay.abort();
}

/// A slow batch every five minutes, among quick ones.
#[tokio::test(start_paused = true)]
async fn fast_sends_do_not_reset_the_timeout_full_tier() {
    let relay = Running::start(RATE, u64::MAX, Fault::SomeSendsSlow(30_000, Duration::from_secs(100)));
    sleep(OUTAGE).await;

    let passed = relay.passed();
    let slow = relay.sink.sends.load(Relaxed);
    // The cursor must have passed four slow batches.
    assert!(passed > 120_000, "{passed} passed");
    // The first slow batch times out after 30 s and after 60 s. From then on, each needs one send.
    assert_eq!(slow - passed / 30_000, 2, "{slow} slow sends");
    relay.stop().await;
}

/// Each event has a key of its own: nothing but the cursor waits for the slow batch.
#[tokio::test(start_paused = true)]
async fn a_slow_batch_bounds_the_unrecorded_events() {
    let relay = Running::start(20_000, u64::MAX, Fault::FirstSendSlow(Duration::from_secs(20)));

    sleep(Duration::from_secs(19)).await;
    let sent = relay.sink.sends.load(Relaxed) * BATCH as u64;
    // A crash would repeat everything sent beyond the cursor, so the relay must stop at the documented bound for duplicates.
    let may_repeat = repeated_max(EVENTS_MAX) as u64;
    assert_eq!(relay.passed(), 0, "the cursor waits for the slow batch");
    assert!((may_repeat / 2..=may_repeat).contains(&sent), "{sent} events were sent");

    sleep(Duration::from_secs(20)).await;
    assert!(relay.passed() > 20 * may_repeat, "the relay continues after the slow batch");
    relay.stop().await;
}
