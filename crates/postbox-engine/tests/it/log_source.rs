//! Guarantees of `LogSource` under a slow or failing log: it never overstates the remaining lease time and never
//! forgets a query for held events. Runs in paused time.

use postbox_engine::internal::with_write_pause;
use postbox_engine::{
    Changes, ClaimLimit, Claimed, Crashes, DeadPolicy, Event, EventParts, Hands, HeldEvent, HeldId, HeldPage,
    HeldQuery, HeldState, Loaded, Log, LogPage, LogSource, Settlement, Source, SourceError, Verdict,
};
use std::future::pending;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
const LIMIT: ClaimLimit = ClaimLimit { events_max: 10, bytes_max: 1 << 20 };

/// A log that takes three seconds for each word about its lease, and has one held event that is due.
#[derive(Default)]
struct Slow {
    asked: AtomicU32,
    /// How much longer than a second it takes to read the held rows.
    loads: Duration,
    /// What became of its lease.
    lease: Mutex<Vec<&'static str>>,
}

impl Log for Slow {
    type Mark = ();

    async fn acquire(&self) -> Result<Result<Duration, Duration>, SourceError> {
        let (ttl, _) = self.renew().await?;
        self.lease.lock().unwrap().push("taken");
        Ok(Ok(ttl))
    }
    async fn renew(&self) -> Result<(Duration, i64), SourceError> {
        sleep(3 * SECOND).await;
        Ok((30 * SECOND, 0))
    }
    async fn release(&self) -> Result<(), SourceError> {
        self.lease.lock().unwrap().push("given back");
        Ok(())
    }
    async fn load(&self, _: &[HeldId]) -> Result<Loaded, SourceError> {
        sleep(SECOND + self.loads).await;
        Ok(Loaded { keys: Vec::new(), next_due: Some(Duration::ZERO), acts: 0 })
    }
    async fn read(&self, _: ClaimLimit) -> Result<LogPage<()>, SourceError> {
        pending().await
    }
    /// Answers the third time it is asked: first it takes too long, then it fails.
    async fn held(&self, _: &HeldQuery) -> Result<HeldPage, SourceError> {
        match self.asked.fetch_add(1, Relaxed) {
            0 => pending().await,
            1 => Err(SourceError::lease_lost()),
            _ => {
                let event = Event::new(&EventParts { aggregate_type: "k", headers: "{}", ..Default::default() });
                let held = HeldEvent {
                    event,
                    attempts: 1,
                    failing: Duration::ZERO,
                    letter: None,
                    state: HeldState::Retry,
                    act: 0,
                };
                Ok(HeldPage { events: vec![held], next_due: None, due_until: 0 })
            }
        }
    }
    async fn record(&self, _: &Changes<()>) -> Result<(), SourceError> {
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn the_time_that_an_answer_took_is_no_part_of_the_lease() {
    let source = LogSource::new(Slow::default(), DeadPolicy::Skip);
    assert_eq!(source.acquire().await.unwrap(), 26 * SECOND, "the log's answer, and what it said of held events");
    assert_eq!(source.renew().await.unwrap(), 27 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn the_lease_is_kept_while_millions_of_held_rows_are_read() {
    let source = LogSource::new(Slow { loads: 300 * SECOND, ..Slow::default() }, DeadPolicy::Skip);
    assert!(source.acquire().await.unwrap() >= 15 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_comes_while_its_relay_stops_is_given_back() {
    let source = LogSource::new(Slow::default(), DeadPolicy::Skip);
    assert!(timeout(SECOND, source.acquire()).await.is_err(), "it is on its way");
    source.release().await.unwrap();
    assert_eq!(*source.log().lease.lock().unwrap(), ["taken", "given back"]);
}

#[tokio::test(start_paused = true)]
async fn held_events_are_asked_for_again_when_a_claim_was_dropped_or_had_an_error() {
    let source = LogSource::new(Slow::default(), DeadPolicy::Skip);
    source.acquire().await.unwrap();
    assert!(timeout(SECOND, source.claim(LIMIT)).await.is_err(), "no answer");
    timeout(SECOND, source.claim(LIMIT)).await.expect("it asks again").unwrap_err();
    let claim = timeout(SECOND, source.claim(LIMIT)).await.expect("and again").unwrap();
    assert_eq!((claim.events.len(), claim.events[0].attempts), (1, 1));
}

/// A log with held events to send again without end, and one new event.
#[derive(Default)]
struct Flood {
    held: AtomicU32,
    read: AtomicU32,
}

fn event(id: u32, replay: i64) -> Event {
    let id = id.into();
    Event::new(&EventParts { id, aggregate_type: "k", headers: "{}", replay, ..Default::default() })
}

impl Log for Flood {
    type Mark = ();

    async fn acquire(&self) -> Result<Result<Duration, Duration>, SourceError> {
        Ok(Ok(SECOND))
    }
    async fn renew(&self) -> Result<(Duration, i64), SourceError> {
        Ok((SECOND, 0))
    }
    async fn release(&self) -> Result<(), SourceError> {
        Ok(())
    }
    async fn load(&self, _: &[HeldId]) -> Result<Loaded, SourceError> {
        Ok(Loaded { next_due: Some(Duration::ZERO), ..Loaded::default() })
    }
    async fn read(&self, _: ClaimLimit) -> Result<LogPage<()>, SourceError> {
        sleep(SECOND / 1_000).await;
        match self.read.fetch_add(1, Relaxed) {
            0 => Ok(LogPage { events: vec![event(0, 0)], delays: Vec::new(), mark: () }),
            _ => pending().await,
        }
    }
    async fn held(&self, _: &HeldQuery) -> Result<HeldPage, SourceError> {
        let event = event(self.held.fetch_add(1, Relaxed), 1);
        let events = vec![HeldEvent {
            event,
            attempts: 0,
            failing: Duration::ZERO,
            letter: None,
            state: HeldState::Replay,
            act: 1,
        }];
        Ok(HeldPage { events, next_due: Some(Duration::ZERO), due_until: 0 })
    }
    async fn record(&self, _: &Changes<()>) -> Result<(), SourceError> {
        sleep(SECOND / 1_000).await;
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn new_events_have_their_turn_however_many_are_sent_again() {
    let source = LogSource::new(Flood::default(), DeadPolicy::Skip);
    source.acquire().await.unwrap();
    let (mut replays, mut claimed) = (Vec::new(), source.claim(LIMIT).await.unwrap().events);
    for _ in 0..6 {
        replays.extend(claimed.iter().map(|claimed| claimed.replay));
        let published = |claimed: &Claimed| Settlement { ticket: claimed.ticket, verdict: Verdict::Published };
        let published: Vec<_> = claimed.iter().map(published).collect();
        // As a relay does whose hand is full.
        let (settled, next) = tokio::join!(source.settle(&published, Instant::now()), source.claim(LIMIT));
        settled.unwrap();
        claimed = next.unwrap().events;
    }
    assert_eq!(replays.iter().filter(|replay| !**replay).count(), 1, "{replays:?}");
}

/// A log with an event after each `gap`. It remembers the number of events in each write.
struct Trickle {
    began: Instant,
    gap: Duration,
    read: AtomicU32,
    writes: Mutex<Vec<u32>>,
    /// How often it still answers that another relay has the lease.
    refusals: AtomicU32,
}

impl Log for Trickle {
    type Mark = ();

    async fn acquire(&self) -> Result<Result<Duration, Duration>, SourceError> {
        Ok(if self.refusals.fetch_sub(1, Relaxed) > 0 { Err(HOUR) } else { Ok(HOUR) })
    }
    async fn renew(&self) -> Result<(Duration, i64), SourceError> {
        Ok((HOUR, 0))
    }
    async fn release(&self) -> Result<(), SourceError> {
        Ok(())
    }
    async fn load(&self, _: &[HeldId]) -> Result<Loaded, SourceError> {
        Ok(Loaded::default())
    }
    async fn read(&self, _: ClaimLimit) -> Result<LogPage<()>, SourceError> {
        tokio::time::sleep_until(self.began + self.gap * self.read.load(Relaxed)).await;
        Ok(LogPage { events: vec![event(self.read.fetch_add(1, Relaxed), 0)], delays: Vec::new(), mark: () })
    }
    async fn held(&self, _: &HeldQuery) -> Result<HeldPage, SourceError> {
        pending().await
    }
    async fn record(&self, changes: &Changes<()>) -> Result<(), SourceError> {
        sleep(Duration::from_millis(6)).await; // further events arrive meanwhile
        self.writes.lock().unwrap().push(changes.events);
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn a_trickle_is_recorded_once_per_pause_or_per_hundred_events() {
    for (gap_ms, writes_max, largest_max) in [(500, 1_000, 1), (50, 240, 6), (5, 55, 53), (1, 45, 107)] {
        let log = Trickle {
            gap: Duration::from_millis(gap_ms),
            began: Instant::now(),
            read: AtomicU32::new(0),
            writes: Mutex::default(),
            refusals: AtomicU32::new(0),
        };
        let source = Arc::new(with_write_pause(LogSource::new(log, DeadPolicy::Skip), SECOND / 4));
        source.acquire().await.unwrap();

        let mut settles = tokio::task::JoinSet::new();
        for _ in 0..1_000 {
            let ticket = source.claim(LIMIT).await.unwrap().events[0].ticket;
            let source = source.clone();
            settles.spawn(async move {
                sleep(Duration::from_millis(3)).await; // the broker's response
                source.settle(&[Settlement { ticket, verdict: Verdict::Published }], Instant::now()).await.unwrap();
            });
        }
        settles.join_all().await;

        let writes = source.log().writes.lock().unwrap();
        assert_eq!(writes.iter().sum::<u32>(), 1_000);
        assert!(gap_ms < 50 || writes[..30] == [1; 30], "the first events are recorded at once: {writes:?}");
        assert!(
            writes.len() <= writes_max && writes.iter().all(|events| *events <= largest_max),
            "{gap_ms} ms: {writes:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_standby_asks_four_times_a_second() {
    let began = Instant::now();
    let log = Trickle {
        gap: SECOND,
        began,
        read: AtomicU32::new(0),
        writes: Mutex::default(),
        refusals: AtomicU32::new(240),
    };

    LogSource::new(log, DeadPolicy::Skip).acquire().await.unwrap();
    assert_eq!(began.elapsed().as_secs(), 60);
}

/// A log with an event for now and one for in an hour; its clock began with it.
struct Later {
    began: Instant,
    read: AtomicU32,
    /// The second event has its row.
    holds: AtomicBool,
}

const HOUR: Duration = Duration::from_secs(3_600);

impl Later {
    fn source() -> LogSource<Later> {
        let log = Later { began: Instant::now(), read: AtomicU32::new(0), holds: AtomicBool::new(false) };
        LogSource::new(log, DeadPolicy::Skip)
    }
}

impl Log for Later {
    type Mark = ();

    async fn acquire(&self) -> Result<Result<Duration, Duration>, SourceError> {
        Ok(Ok(SECOND))
    }
    async fn renew(&self) -> Result<(Duration, i64), SourceError> {
        Ok((SECOND, 0))
    }
    async fn release(&self) -> Result<(), SourceError> {
        Ok(())
    }
    async fn load(&self, _: &[HeldId]) -> Result<Loaded, SourceError> {
        Ok(Loaded::default())
    }
    async fn read(&self, _: ClaimLimit) -> Result<LogPage<()>, SourceError> {
        match self.read.fetch_add(1, Relaxed) {
            0 => Ok(LogPage {
                events: vec![event(0, 0), event(1, 0)],
                delays: vec![(1, HOUR.as_micros() as i64)],
                mark: (),
            }),
            _ => pending().await,
        }
    }
    async fn held(&self, _: &HeldQuery) -> Result<HeldPage, SourceError> {
        let (age, holds) = (self.began.elapsed(), self.holds.load(Relaxed));
        let (failing, state) = (Duration::ZERO, HeldState::Delayed);
        let row = HeldEvent { event: event(1, 0), attempts: 0, failing, letter: None, state, act: 0 };
        let events = if holds && age >= HOUR { vec![row] } else { Vec::new() };
        let next_due = (holds && age < HOUR).then(|| HOUR - age);
        Ok(HeldPage { events, next_due, due_until: age.as_micros() as i64 })
    }
    async fn record(&self, changes: &Changes<()>) -> Result<(), SourceError> {
        self.holds.fetch_or(!changes.held.is_empty(), Relaxed);
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn a_delayed_event_waits_for_no_other_of_its_page() {
    let (began, source) = (Instant::now(), Later::source());
    source.acquire().await.unwrap();
    assert_eq!(source.claim(LIMIT).await.unwrap().events[0].event.id(), 0); // and its receiver is slow
    let late = source.claim(LIMIT).await.unwrap().events;
    assert!(late.len() == 1 && late[0].event.id() == 1 && late[0].delayed);
    assert!(began.elapsed() >= HOUR && began.elapsed() < HOUR + SECOND, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_delayed_event_comes_at_its_time_however_long_its_page_was_in_hand() {
    let source = Later::source();
    source.acquire().await.unwrap();
    let first = source.claim(LIMIT).await.unwrap().events;
    assert_eq!((first.len(), first[0].event.id()), (1, 0));
    sleep(2 * HOUR).await; // the destination is out
    let published = Settlement { ticket: first[0].ticket, verdict: Verdict::Published };
    source.settle(&[published], Instant::now()).await.unwrap();
    let late = timeout(SECOND, source.claim(LIMIT)).await.expect("it is due").unwrap().events;
    assert_eq!((late.len(), late[0].event.id()), (1, 1));
}

/// A log with an event in each page, whose relays may have ended in silence.
#[derive(Default)]
struct Fallen {
    relays: u32,
    read: AtomicU32,
    suspect: Mutex<Option<HeldId>>,
}

impl Log for Fallen {
    type Mark = ();

    async fn acquire(&self) -> Result<Result<Duration, Duration>, SourceError> {
        Ok(Ok(HOUR))
    }
    fn crashes(&self) -> Crashes {
        Crashes { relays: self.relays, ..Crashes::default() }
    }
    async fn suspect(&self, event: Option<HeldId>) -> Result<(), SourceError> {
        *self.suspect.lock().unwrap() = event;
        Ok(())
    }
    async fn renew(&self) -> Result<(Duration, i64), SourceError> {
        Ok((HOUR, 0))
    }
    async fn release(&self) -> Result<(), SourceError> {
        Ok(())
    }
    async fn load(&self, _: &[HeldId]) -> Result<Loaded, SourceError> {
        Ok(Loaded::default())
    }
    async fn read(&self, _: ClaimLimit) -> Result<LogPage<()>, SourceError> {
        let id = 1 + self.read.fetch_add(1, Relaxed);
        let event = EventParts { id: id.into(), aggregate_id: &id.to_string(), headers: "{}", ..Default::default() };
        Ok(LogPage { events: vec![Event::new(&event)], delays: Vec::new(), mark: () })
    }
    async fn held(&self, _: &HeldQuery) -> Result<HeldPage, SourceError> {
        Ok(HeldPage::default())
    }
    async fn record(&self, _: &Changes<()>) -> Result<(), SourceError> {
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_whose_destination_is_out_holds_up_no_other_after_crashes() {
    let hands = Arc::<Hands>::default();
    let source = |relays| {
        let log = Fallen { relays, ..Fallen::default() };
        LogSource::new(log, DeadPolicy::Skip).beside(hands.clone())
    };
    let (fallen, other) = (source(3), source(0));
    fallen.acquire().await.unwrap();
    other.acquire().await.unwrap();
    let alone = fallen.claim(LIMIT).await.unwrap().events;
    assert_eq!((alone.len(), *fallen.log().suspect.lock().unwrap()), (1, Some((1, 0))));
    assert!(timeout(HOUR, other.claim(LIMIT)).await.is_err(), "it may end all of them");
    fallen.trouble(Some("no answer"));
    let failed = Verdict::Retry { after: HOUR, attempts: 0, error: "no answer".into() };
    fallen.settle(&[Settlement { ticket: alone[0].ticket, verdict: failed }], Instant::now()).await.unwrap();
    assert_eq!(fallen.claim(LIMIT).await.unwrap().events.len(), 1);
    assert_eq!(*fallen.log().suspect.lock().unwrap(), Some((0, 0)), "what ends the relay now is no event's fault");
    assert_eq!(timeout(SECOND, other.claim(LIMIT)).await.expect("nobody is alone").unwrap().events.len(), 1);
}

/// Claims one event a second, and publishes it unless it is the one to keep. Returns the second in which the crash history
/// was cleared, if it was within ten minutes.
async fn trickle(kept_until: u32) -> Option<u32> {
    let log = Fallen { relays: 1, suspect: Mutex::new(Some((0, 0))), ..Fallen::default() };
    let source = LogSource::new(log, DeadPolicy::Skip);
    source.acquire().await.unwrap();
    let publish = async |ticket| {
        source.settle(&[Settlement { ticket, verdict: Verdict::Published }], Instant::now()).await.unwrap();
    };
    let kept = source.claim(LIMIT).await.unwrap().events[0].ticket;
    // One event is always in flight, so the source is never idle.
    let mut previous = source.claim(LIMIT).await.unwrap().events[0].ticket;
    for second in 1..600 {
        sleep(SECOND).await;
        if second == kept_until {
            publish(kept).await;
        }
        let next = source.claim(LIMIT).await.unwrap().events[0].ticket;
        publish(std::mem::replace(&mut previous, next)).await;
        if source.log().suspect.lock().unwrap().is_none() {
            return Some(second);
        }
    }
    None
}

#[tokio::test(start_paused = true)]
async fn a_crash_expires_on_a_stream_with_few_events() {
    assert_eq!(trickle(1).await, Some(91));
}

#[tokio::test(start_paused = true)]
async fn a_crash_does_not_expire_before_its_events_are_delivered() {
    assert_eq!((trickle(300).await, trickle(u32::MAX).await), (Some(300), None));
}
