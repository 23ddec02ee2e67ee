//! Details of the relay loop that the simulator does not check, such as shutdown and its result. Runs in paused time.

use postbox_engine::{
    Claim, ClaimLimit, Claimed, Counters, Event, EventParts, Limits, Message, Relay, RelayOptions, Retry, Route, Rule,
    SendError, SendErrorKind, Settlement, Sink, Source, SourceError, SourceErrorKind, Stopped, Throttle, Verdict,
};
use std::collections::VecDeque;
use std::future::pending;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

const HOUR: Duration = Duration::from_secs(3600);

/// A source that does as it is told and remembers what it was told.
#[derive(Default)]
struct Told {
    acquires: Mutex<VecDeque<SourceError>>,
    /// When the lease was taken, and for how long: an hour, if nothing else is said.
    acquired: Mutex<Vec<Instant>>,
    lease: Option<Duration>,
    /// What renewals fail with, before they succeed.
    renews: Mutex<VecDeque<SourceErrorKind>>,
    /// Another relay has the lease.
    taken: bool,
    events: Mutex<Vec<Claimed>>,
    settled: Mutex<Vec<Settlement>>,
    /// What each settle said of the time of sending.
    sent: Mutex<Vec<Instant>>,
    releases: Mutex<u32>,
    /// What people were told that keeps the relay from sending.
    troubles: Mutex<Vec<Option<String>>>,
    /// If set, each claim takes this long and returns one event.
    claim_time: Option<Duration>,
    /// From the first settle on it answers nothing any more.
    silent: bool,
    /// The first settle cannot be written.
    full: Mutex<bool>,
    /// If set, a renewal holds this lock for an hour, and a settle needs it.
    writing: Option<tokio::sync::Mutex<()>>,
}

impl Told {
    fn with(keys: &[&str]) -> Told {
        let event = |(ticket, key): (u64, &&str)| {
            let parts = EventParts { aggregate_type: "k", aggregate_id: key, headers: "{}", ..Default::default() };
            Claimed {
                ticket,
                event: Event::new(&parts),
                attempts: 0,
                failing: Duration::ZERO,
                crashes: 0,
                letter: None,
                replay: false,
                delayed: false,
            }
        };
        Told { events: Mutex::new((0..).zip(keys).map(event).collect()), ..Told::default() }
    }
    fn verdicts(&self) -> Vec<(u64, Verdict)> {
        let mut verdicts: Vec<_> = self.settled.lock().unwrap().iter().map(|s| (s.ticket, s.verdict.clone())).collect();
        verdicts.sort_by_key(|v| v.0);
        verdicts
    }
    fn releases(&self) -> u32 {
        *self.releases.lock().unwrap()
    }
}

impl Source for Told {
    async fn acquire(&self) -> Result<Duration, SourceError> {
        if self.taken {
            pending::<()>().await;
        }
        if let Some(error) = self.acquires.lock().unwrap().pop_front() {
            return Err(error);
        }
        self.acquired.lock().unwrap().push(Instant::now());
        Ok(self.lease.unwrap_or(HOUR))
    }
    async fn renew(&self) -> Result<Duration, SourceError> {
        if let Some(writing) = &self.writing {
            let _writing = writing.lock().await;
            sleep(HOUR).await;
        }
        let fails = self.renews.lock().unwrap().pop_front();
        fails.map_or(Ok(self.lease.unwrap_or(HOUR)), |kind| Err(SourceError::new(kind, "not renewed")))
    }
    async fn claim(&self, _: ClaimLimit) -> Result<Claim, SourceError> {
        if let Some(time) = self.claim_time {
            sleep(time).await;
        }
        let events = {
            let mut events = self.events.lock().unwrap();
            let count = if self.claim_time.is_some() { events.len().min(1) } else { events.len() };
            Vec::from_iter(events.drain(..count))
        };
        if events.is_empty() {
            pending::<()>().await;
        }
        Ok(Claim { events })
    }
    async fn settle(&self, settlements: &[Settlement], sent: Instant) -> Result<(), SourceError> {
        self.sent.lock().unwrap().push(sent);
        if let Some(writing) = &self.writing {
            drop(writing.lock().await);
        }
        if self.silent {
            pending::<()>().await;
        }
        if std::mem::take(&mut *self.full.lock().unwrap()) {
            return Err(SourceError::new(SourceErrorKind::Unavailable, "the disk is full"));
        }
        sleep(Duration::from_millis(5)).await;
        self.settled.lock().unwrap().extend_from_slice(settlements);
        Ok(())
    }
    fn trouble(&self, what: Option<&str>) {
        self.troubles.lock().unwrap().push(what.map(str::to_owned));
    }
    async fn release(&self) -> Result<(), SourceError> {
        *self.releases.lock().unwrap() += 1;
        if self.silent {
            pending::<()>().await;
        }
        Ok(())
    }
}

/// A sink that answers by a script: for each send in turn, after how long and what; never, when the script is over.
struct Script {
    answers: Mutex<VecDeque<(Duration, Result<(), SendErrorKind>)>>,
    /// When each send began, and with how many messages.
    sends: Mutex<Vec<(Instant, usize)>>,
    sent: Notify,
    prepared: AtomicUsize,
    limits: Limits,
    /// What failures ask for.
    retry_after: Option<Duration>,
}

impl Script {
    fn new(answers: &[(u64, Result<(), SendErrorKind>)], batch_max: usize) -> Script {
        Script {
            answers: Mutex::new(answers.iter().map(|&(ms, result)| (Duration::from_millis(ms), result)).collect()),
            sends: Mutex::default(),
            sent: Notify::new(),
            prepared: AtomicUsize::new(0),
            limits: Limits { batch_max, bytes_max: usize::MAX, in_flight_max: 4, keeps_key_order: true },
            retry_after: None,
        }
    }
    fn sends(&self) -> usize {
        self.sends.lock().unwrap().len()
    }
    async fn wait_for(&self, sends: usize) {
        let reached = async {
            loop {
                let sent = self.sent.notified();
                if self.sends() >= sends {
                    return;
                }
                sent.await;
            }
        };
        timeout(HOUR, reached).await.expect("the relay sends");
    }
}

impl Sink for Script {
    fn limits(&self) -> Limits {
        self.limits
    }
    fn prepare(&self) {
        self.prepared.fetch_add(1, SeqCst);
    }
    async fn send(&self, batch: &[Message]) -> Vec<Result<(), SendError>> {
        self.sends.lock().unwrap().push((Instant::now(), batch.len()));
        self.sent.notify_waiters();
        let answer = self.answers.lock().unwrap().pop_front();
        let Some((after, result)) = answer else { return pending().await };
        sleep(after).await;
        let failed = |kind| SendError { retry_after: self.retry_after, ..SendError::new(kind, "as the script says") };
        batch.iter().map(|_| result.map_err(failed)).collect()
    }
    async fn check(&self) -> Result<(), SendError> {
        Ok(())
    }
}

struct Running {
    source: Arc<Told>,
    sink: Arc<Script>,
    counters: Arc<Counters>,
    stop: oneshot::Sender<()>,
    relay: JoinHandle<Result<Stopped, SourceError>>,
}

impl Running {
    fn start(source: Told, sink: Script) -> Running {
        Running::with(source, sink, false)
    }
    fn with(source: Told, sink: Script, halts: bool) -> Running {
        Running::throttled(source, sink, halts, Throttle::default())
    }
    fn throttled(source: Told, sink: Script, halts: bool, throttle: Throttle) -> Running {
        let (source, sink) = (Arc::new(source), Arc::new(sink));
        let rule = Rule { topic: "t".into(), ..Rule::default() };
        let options = RelayOptions {
            drain_timeout: Duration::from_secs(10),
            send_timeout: Duration::from_secs(30),
            retry: Retry { failing_max: Some(HOUR / 4), ..Retry::default() },
            halts,
            ..RelayOptions::default()
        };
        let relay =
            Relay::new(source.clone(), sink.clone(), Route::new(vec![rule]).unwrap(), options).with_throttle(throttle);
        let (counters, (stop, stopped)) = (relay.counters(), oneshot::channel());
        let relay = tokio::spawn(relay.run(async move {
            if stopped.await.is_err() {
                pending::<()>().await;
            }
        }));
        Running { source, sink, counters, stop, relay }
    }

    /// Stops it; how it ended, and how long that took.
    async fn stop(self) -> (Arc<Told>, Result<Stopped, SourceError>, Duration) {
        let began = Instant::now();
        self.stop.send(()).expect("the relay runs");
        let ended = timeout(HOUR, self.relay).await.expect("the relay ends").expect("it does not panic");
        (self.source, ended, began.elapsed())
    }
}

const OK: Result<(), SendErrorKind> = Ok(());

#[tokio::test(start_paused = true)]
async fn a_stop_finishes_what_is_in_flight_and_gives_back_the_rest() {
    // Two of the three are in flight; the lane of the third is not started, since a batch holds one.
    let mut sink = Script::new(&[(2_000, OK), (3_000, OK)], 1);
    sink.limits.in_flight_max = 2;
    let relay = Running::start(Told::with(&["a", "b", "c"]), sink);
    relay.sink.wait_for(2).await;
    let sink = relay.sink.clone();
    let (source, ended, took) = relay.stop().await;
    assert_eq!(ended.unwrap(), Stopped::Clean);
    assert_eq!(sink.sends(), 2, "nothing is sent after the stop");
    assert_eq!(source.verdicts(), [(0, Verdict::Published), (1, Verdict::Published), (2, Verdict::Release)]);
    assert_eq!(source.releases(), 1);
    assert!(took >= Duration::from_secs(3) && took < Duration::from_secs(4), "{took:?}");
}

/// The milliseconds from the first send, and the size, of each batch. Eight events arrive 10 ms apart.
async fn batches_of_a_trickle(sink: Script) -> Vec<(u128, usize)> {
    let source =
        Told { claim_time: Some(Duration::from_millis(10)), ..Told::with(&["a", "b", "c", "d", "e", "f", "g", "h"]) };
    let relay = Running::start(source, sink);
    sleep(Duration::from_secs(1)).await;
    let sends = relay.sink.sends.lock().unwrap();
    sends.iter().map(|(at, size)| ((*at - sends[0].0).as_millis(), *size)).collect()
}

#[tokio::test(start_paused = true)]
async fn batches_grow_with_the_time_that_the_sink_needs() {
    assert_eq!(
        batches_of_a_trickle(Script::new(&[(5, OK); 8], 100)).await,
        [0, 10, 20, 30, 40, 50, 60, 70].map(|at| (at, 1))
    );
    assert_eq!(batches_of_a_trickle(Script::new(&[(44, OK); 8], 100)).await, [(0, 1), (44, 4), (88, 3)]);
}

#[tokio::test(start_paused = true)]
async fn a_stuck_send_holds_up_other_keys_only_briefly() {
    assert_eq!(batches_of_a_trickle(Script::new(&[], 100)).await, [(0, 1), (100, 7)]);
}

#[tokio::test(start_paused = true)]
async fn no_event_waits_for_a_sink_that_works_in_parallel_or_behind_a_full_batch() {
    let mut parallel = Script::new(&[], 100);
    parallel.limits.keeps_key_order = false;
    assert_eq!(batches_of_a_trickle(parallel).await, [(0, 1), (10, 1), (20, 1), (30, 1)]);
    assert_eq!(batches_of_a_trickle(Script::new(&[], 3)).await, [(0, 1), (20, 2), (30, 1), (40, 1)]);
}

/// However much is in hand, and however slow the destination is.
#[tokio::test(start_paused = true)]
async fn a_dead_event_ends_a_relay_that_halts() {
    let mut sink = Script::new(&[(1_000, Err(SendErrorKind::Rejected)), (2_000, OK), (1, OK), (1, OK)], 1);
    sink.limits.in_flight_max = 2;
    let relay = Running::with(Told::with(&["a", "b", "c", "d"]), sink, true);
    assert_eq!(timeout(HOUR, relay.relay).await.unwrap().unwrap().unwrap(), Stopped::Clean);
    assert_eq!((relay.sink.sends(), relay.source.releases()), (2, 1), "what was in flight has ended");
    let verdicts = relay.source.verdicts();
    let dead = matches!(verdicts[0], (0, Verdict::Dead { .. }));
    assert!(
        dead && verdicts[1..] == [1, 2, 3].map(|n| (n, if n == 1 { Verdict::Published } else { Verdict::Release })),
        "{verdicts:?}"
    );
}

/// Also of what was to go with it.
#[tokio::test(start_paused = true)]
async fn behind_a_dead_event_nothing_is_sent_by_a_relay_that_halts() {
    let source = Told::with(&["a", "b", "c", "d"]);
    let broken =
        EventParts { aggregate_type: "k", aggregate_id: "b", unreadable: Some("broken"), ..Default::default() };
    source.events.lock().unwrap()[1].event = Event::new(&broken);
    let relay = Running::with(source, Script::new(&[(1, OK), (1, OK)], 10), true);
    assert_eq!(timeout(HOUR, relay.relay).await.unwrap().unwrap().unwrap(), Stopped::Clean);
    let sends: Vec<usize> = relay.sink.sends.lock().unwrap().iter().map(|(_, events)| *events).collect();
    assert_eq!(sends, [1], "what stood before it");
    let verdicts = relay.source.verdicts();
    assert!(matches!(verdicts[1], (1, Verdict::Dead { .. })), "{verdicts:?}");
    let others = [verdicts[0].clone(), verdicts[2].clone(), verdicts[3].clone()];
    assert_eq!(others, [(0, Verdict::Published), (2, Verdict::Release), (3, Verdict::Release)]);
}

/// The same source goes on when it can write again: a new one would send the same events at once.
#[tokio::test(start_paused = true)]
async fn a_dead_event_that_cannot_be_recorded_ends_no_relay() {
    let source = Told { full: Mutex::new(true), ..Told::with(&["a"]) };
    let relay = Running::with(source, Script::new(&[(1, Err(SendErrorKind::Rejected))], 1), true);
    sleep(HOUR / 60).await; // virtual: the schedule
    assert_eq!(relay.source.acquired.lock().unwrap().len(), 2);
    let (_, ended, _) = relay.stop().await;
    assert_eq!(ended.unwrap(), Stopped::Clean);
}

/// At each moment of it, also while the verdict is on its way.
#[tokio::test(start_paused = true)]
async fn a_stop_wins_over_a_halt() {
    for wait in 0..12 {
        let answers = [(2, Err(SendErrorKind::Rejected)), (4, OK)];
        let relay = Running::with(Told::with(&["a", "b"]), Script::new(&answers, 1), true);
        sleep(Duration::from_millis(wait)).await; // virtual: the schedule
        let _ = relay.stop.send(()); // it may have ended
        assert_eq!(timeout(HOUR, relay.relay).await.unwrap().unwrap().unwrap(), Stopped::Clean, "after {wait} ms");
        assert_eq!(relay.source.releases(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn the_time_of_an_outage_kills_no_event_that_had_failed_before_it() {
    let source = Told::with(&["a"]);
    (source.events.lock().unwrap()[0].attempts, source.events.lock().unwrap()[0].failing) = (1, HOUR / 6);
    let mut answers = vec![(20_000, Err(SendErrorKind::Unavailable)); 60];
    answers.push((0, Err(SendErrorKind::Failed)));
    let (began, relay) = (Instant::now(), Running::start(source, Script::new(&answers, 1)));
    relay.sink.wait_for(61).await;
    assert!(began.elapsed() > HOUR / 4, "the outage alone was longer than it may fail");
    let (source, ..) = relay.stop().await;
    let verdicts = source.verdicts();
    assert!(matches!(verdicts[..], [(0, Verdict::Retry { attempts: 2, .. })]), "{verdicts:?}");
}

#[tokio::test(start_paused = true)]
async fn a_settle_says_by_when_its_events_were_handed_over() {
    let mut sink = Script::new(&[(2_000, OK), (3_000, OK), (1_000, OK)], 1);
    sink.limits.in_flight_max = 2; // the third goes when the first is back, and is back with the second
    let relay = Running::start(Told::with(&["a", "b", "c"]), sink);
    relay.sink.wait_for(3).await;
    let sink = relay.sink.clone();
    let (source, ended, _) = relay.stop().await;
    assert_eq!(ended.unwrap(), Stopped::Clean);
    let sends: Vec<Instant> = sink.sends.lock().unwrap().iter().map(|(at, _)| *at).collect();
    let said = source.sent.lock().unwrap().clone();
    assert_eq!((said.first(), said.last()), (Some(&sends[0]), Some(&sends[2])));
    assert!(sends[2] >= sends[0] + Duration::from_secs(2) && said.is_sorted(), "{said:?}");
}

#[tokio::test(start_paused = true)]
async fn at_the_drain_deadline_what_is_in_flight_is_abandoned_and_the_rest_is_settled() {
    let relay = Running::start(Told::with(&["a", "b"]), Script::new(&[(9_000, OK)], 1));
    relay.sink.wait_for(2).await;
    let (source, ended, took) = relay.stop().await;
    assert_eq!(ended.unwrap(), Stopped::Abandoned { in_flight: 1 });
    assert_eq!(source.verdicts(), [(0, Verdict::Published)], "no verdict on what has no outcome");
    assert_eq!(source.releases(), 1);
    assert!(took >= Duration::from_secs(10) && took < Duration::from_secs(11), "{took:?}");
}

/// It ends within seconds of its deadline, and claims neither what was not recorded nor a lease that was not taken back.
#[tokio::test(start_paused = true)]
async fn a_source_that_is_silent_keeps_no_relay_from_ending() {
    let source = Told { silent: true, ..Told::with(&["a", "b", "c"]) };
    let relay = Running::start(source, Script::new(&[(1_000, OK), (1_000, OK)], 1));
    relay.sink.wait_for(3).await;
    sleep(Duration::from_secs(2)).await;
    let (source, ended, took) = relay.stop().await;
    assert_eq!(ended.unwrap(), Stopped::Abandoned { in_flight: 3 }, "two are not recorded, one has no answer");
    assert_eq!((source.verdicts(), source.releases()), (vec![], 1));
    assert!(took >= Duration::from_secs(10) && took < Duration::from_secs(17), "{took:?}");

    let idle = Running::start(Told { silent: true, ..Told::with(&[]) }, Script::new(&[], 1));
    sleep(Duration::from_secs(2)).await;
    let (_, ended, took) = idle.stop().await;
    assert_eq!(ended.unwrap(), Stopped::LeaseKept);
    assert!(took < Duration::from_secs(4), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_relay_that_stands_by_has_its_sink_prepared_and_stops_at_once() {
    let relay = Running::start(Told { taken: true, ..Told::default() }, Script::new(&[], 1));
    sleep(Duration::from_secs(60)).await;
    assert_eq!(relay.sink.prepared.load(SeqCst), 1);
    let (source, ended, took) = relay.stop().await;
    assert_eq!((ended.unwrap(), source.releases(), took), (Stopped::Clean, 1, Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn a_relay_that_waits_out_an_outage_of_the_source_stops_at_once_and_hands_over() {
    let out = || SourceError::new(SourceErrorKind::Unavailable, "out");
    let source = Told { acquires: Mutex::new((0..1_000).map(|_| out()).collect()), ..Told::default() };
    let relay = Running::start(source, Script::new(&[], 1));
    sleep(Duration::from_secs(60)).await;
    let tries = 1_000 - relay.source.acquires.lock().unwrap().len();
    assert!((12..200).contains(&tries), "{tries} tries in a minute: pauses grow to five seconds");
    let (source, ended, took) = relay.stop().await;
    assert_eq!((ended.unwrap(), source.releases(), took), (Stopped::Clean, 1, Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn a_refusal_by_the_source_ends_the_relay_with_its_error() {
    let refused = SourceError::new(SourceErrorKind::Refused, "schema missing: run `postbox migrate`");
    let source = Told { acquires: Mutex::new([refused].into()), ..Told::default() };
    let relay = Running::start(source, Script::new(&[], 1));
    let ended = timeout(HOUR, relay.relay).await.expect("it ends by itself").unwrap();
    assert_eq!(ended.unwrap_err().to_string(), "schema missing: run `postbox migrate`");
}

#[tokio::test(start_paused = true)]
async fn a_send_without_an_outcome_is_sent_again_and_costs_no_attempt() {
    // The first answer comes after the send timeout of 30 s.
    let relay = Running::start(Told::with(&["a"]), Script::new(&[(40_000, OK), (1, OK)], 1));
    relay.sink.wait_for(2).await;
    let began: Vec<_> = relay.sink.sends.lock().unwrap().iter().map(|s| s.0).collect();
    assert!(began[1] - began[0] >= Duration::from_secs(30));
    let (source, ended, _) = relay.stop().await;
    assert_eq!(ended.unwrap(), Stopped::Clean);
    assert_eq!(source.verdicts(), [(0, Verdict::Published)]);
}

#[tokio::test(start_paused = true)]
async fn during_an_outage_one_batch_probes_and_no_attempt_is_spent() {
    let out = (1, Err(SendErrorKind::Unavailable));
    let script: Vec<_> = std::iter::repeat_n(out, 40).chain(std::iter::repeat_n((1, OK), 4)).collect();
    let relay = Running::start(Told::with(&["a", "b", "c", "d"]), Script::new(&script, 1));
    relay.sink.wait_for(44).await;
    let sends = relay.sink.sends.lock().unwrap().clone();
    let (first, probes) = sends.split_at(4);
    assert!(first.iter().all(|s| s.0 == first[0].0), "four in flight before the outage is known");
    // Then one at a time: no two probes begin together.
    assert!(probes[..36].windows(2).all(|w| w[1].0 > w[0].0), "{probes:?}");
    let (source, _, _) = relay.stop().await;
    let published = |ticket| (ticket, Verdict::Published);
    assert_eq!(source.verdicts(), [published(0), published(1), published(2), published(3)]);
    let troubles = source.troubles.lock().unwrap();
    let over = troubles.iter().filter(|trouble| trouble.is_none()).count();
    assert_eq!((over, troubles.first(), troubles.last()), (2, Some(&None), Some(&None)), "it is told when it is over");
}

/// As a topic does to all of a batch whose right was revoked.
#[tokio::test(start_paused = true)]
async fn of_a_batch_that_may_be_refused_for_the_destinations_sake_one_event_is_held() {
    let script = [(1, Err(SendErrorKind::Doubtful)), (1, OK)];
    let relay = Running::start(Told::with(&["a", "b", "c", "d"]), Script::new(&script, 4));
    relay.sink.wait_for(2).await;
    sleep(Duration::from_secs(1)).await;
    let (source, _, _) = relay.stop().await;
    let verdicts = source.verdicts();
    assert!(matches!(verdicts[0], (0, Verdict::Retry { attempts: 0, .. })), "{verdicts:?}");
    assert_eq!(verdicts[1..], [1, 2, 3].map(|ticket| (ticket, Verdict::Published)));
}

#[tokio::test(start_paused = true)]
async fn a_receiver_that_asks_for_a_pause_gets_it() {
    const ASKED: Duration = Duration::from_secs(120);
    let out = [(1, Err(SendErrorKind::Unavailable)), (1, OK)];
    let relay = Running::start(Told::with(&["a"]), Script { retry_after: Some(ASKED), ..Script::new(&out, 1) });
    relay.sink.wait_for(2).await;
    let sends = relay.sink.sends.lock().unwrap().clone();
    let pause = sends[1].0 - sends[0].0;
    assert!(pause >= ASKED && pause < ASKED + Duration::from_secs(1), "no pause of our own is as long: {pause:?}");
    relay.stop().await.1.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_event_without_a_route_is_dead_with_the_reason_and_the_others_flow() {
    let source = Told::with(&["a", "b"]);
    let bad = EventParts { aggregate_type: "k", aggregate_id: "x", headers: "[]", ..Default::default() };
    source.events.lock().unwrap().insert(
        1,
        Claimed {
            ticket: 9,
            event: Event::new(&bad),
            attempts: 0,
            failing: Duration::ZERO,
            crashes: 0,
            letter: None,
            replay: false,
            delayed: false,
        },
    );
    let relay = Running::start(source, Script::new(&[(1, OK)], 10));
    relay.sink.wait_for(1).await;
    let (source, ended, _) = relay.stop().await;
    assert_eq!(ended.unwrap(), Stopped::Clean);
    let verdicts = source.verdicts();
    assert_eq!(verdicts[..2], [(0, Verdict::Published), (1, Verdict::Published)]);
    assert!(
        matches!(&verdicts[2], (9, Verdict::Dead { attempts: 0, error }) if error.contains("headers")),
        "{verdicts:?}"
    );
}

const LEASE: Duration = Duration::from_secs(10);

/// A source with a lease of ten seconds, whose renewals fail so often.
fn failing(times: usize, kind: SourceErrorKind) -> Told {
    Told { lease: Some(LEASE), renews: Mutex::new(vec![kind; times].into()), ..Told::with(&["a"]) }
}

#[tokio::test(start_paused = true)]
async fn a_renewal_that_fails_is_tried_again_and_the_tenure_goes_on() {
    let relay = Running::start(failing(10, SourceErrorKind::Unavailable), Script::new(&[(25_000, OK)], 1));
    relay.sink.wait_for(1).await;
    sleep(Duration::from_secs(30)).await;
    assert_eq!(relay.source.renews.lock().unwrap().len(), 0);
    let (source, ended, _) = relay.stop().await;
    assert_eq!(ended.unwrap(), Stopped::Clean);
    assert_eq!(source.acquired.lock().unwrap().len(), 1, "a send longer than the lease keeps its tenure");
    assert_eq!(source.verdicts(), [(0, Verdict::Published)]);
}

#[tokio::test(start_paused = true)]
async fn when_no_renewal_succeeds_the_tenure_ends_before_its_lease() {
    let relay = Running::start(failing(1_000, SourceErrorKind::Unavailable), Script::new(&[(9_500, OK)], 1));
    relay.sink.wait_for(1).await;
    sleep(Duration::from_millis(8_900)).await;
    let tries = 1_000 - relay.source.renews.lock().unwrap().len();
    assert!((10..40).contains(&tries), "{tries} tries");
    sleep(Duration::from_secs(6)).await;
    let acquired = relay.source.acquired.lock().unwrap().clone();
    assert!(acquired[1] - acquired[0] >= LEASE * 9 / 10, "{acquired:?}");
    assert_eq!(relay.source.verdicts(), [], "what came back after the tenure's end is not settled");
    assert_eq!(relay.counters.snapshot().losses, 1);
}

#[tokio::test(start_paused = true)]
async fn a_renewal_that_hangs_does_not_block_the_last_settle_of_its_term() {
    let source = Told { lease: Some(LEASE), writing: Some(tokio::sync::Mutex::default()), ..Told::with(&["a"]) };
    let relay = Running::start(source, Script::new(&[(5_000, OK)], 1));
    sleep(2 * LEASE).await;
    assert_eq!(relay.source.verdicts(), [(0, Verdict::Published)]);
    assert!(relay.source.acquired.lock().unwrap().len() > 1, "the next term has not begun");
}

#[tokio::test(start_paused = true)]
async fn a_tenure_that_no_renewal_can_help_ends_at_once() {
    for kind in [SourceErrorKind::LeaseLost, SourceErrorKind::Disconnected] {
        let relay = Running::start(failing(1, kind), Script::new(&[], 1));
        sleep(LEASE).await;
        let acquired = relay.source.acquired.lock().unwrap().clone();
        assert!(acquired.len() == 2 && acquired[1] - acquired[0] < LEASE / 2, "{acquired:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_rate_limit_spreads_events_evenly() {
    for (rate, batch_max, events) in [(0.5, 100, 10), (10.0, 100, 50), (1_000.0, 100, 3_000), (2_500.0, 1, 5_000)] {
        let mut throttle = Throttle::default();
        throttle.rate_max = Some(rate);
        let (source, sink) = (Told::with(&vec!["a"; events]), Script::new(&vec![(0, Ok(())); events], batch_max));
        let (running, began) = (Running::throttled(source, sink, false, throttle), Instant::now());
        sleep(Duration::from_secs(30)).await;
        let mut sent = 0;
        for (at, count) in running.sink.sends.lock().unwrap().iter() {
            let lateness = (*at - began).as_secs_f64() - sent as f64 / rate;
            assert!((-1e-6..0.02).contains(&lateness), "rate {rate}: event {sent} is {lateness} s late");
            assert!(*count as f64 <= (rate / 50.0).max(1.0));
            sent += count;
        }
        assert_eq!(sent, events);
    }
}
