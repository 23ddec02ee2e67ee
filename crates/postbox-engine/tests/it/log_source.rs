//! Guarantees of `LogSource` under a slow or failing log: it never overstates the remaining lease time and never
//! forgets a query for held events. Runs in paused time.
//!
//! A `Log` is the database's side of the outbox. *Held* events, such as retries, have rows of their own, with the id (event
//! id, replay number). `renew` returns the lease's duration and the number of the newest admin operation. After three
//! crashes, a source *isolates* each event: it stores it as the suspect, and sends it alone. The suspect (0, 0) stands for no
//! event.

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
const HOUR: Duration = Duration::from_secs(3_600);
const LIMIT: ClaimLimit = ClaimLimit { events_max: 10, bytes_max: 1 << 20 };

/// A log that takes three seconds to acquire or renew its lease, and has one held event that is due.
#[derive(Default)]
struct SlowLog {
    held_queries: AtomicU32,
    /// Loading the held rows takes one second plus this time.
    extra_load_time: Duration,
    lease_history: Mutex<Vec<&'static str>>,
}

impl Log for SlowLog {
    type Mark = ();

    async fn acquire(&self) -> Result<Result<Duration, Duration>, SourceError> {
        let (ttl, _) = self.renew().await?;
        self.lease_history.lock().unwrap().push("taken");
        Ok(Ok(ttl))
    }

    async fn renew(&self) -> Result<(Duration, i64), SourceError> {
        sleep(3 * SECOND).await;
        Ok((30 * SECOND, 0))
    }

    async fn release(&self) -> Result<(), SourceError> {
        self.lease_history.lock().unwrap().push("given back");
        Ok(())
    }

    async fn load(&self, _: &[HeldId]) -> Result<Loaded, SourceError> {
        sleep(SECOND + self.extra_load_time).await;
        Ok(Loaded { keys: Vec::new(), next_due: Some(Duration::ZERO), acts: 0 })
    }

    async fn read(&self, _: ClaimLimit) -> Result<LogPage<()>, SourceError> {
        pending().await
    }

    /// The first query hangs, the second fails, and later ones succeed.
    async fn held(&self, _: &HeldQuery) -> Result<HeldPage, SourceError> {
        match self.held_queries.fetch_add(1, Relaxed) {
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
async fn request_time_is_subtracted_from_the_lease() {
    let source = LogSource::new(SlowLog::default(), DeadPolicy::Skip);

    assert_eq!(source.acquire().await.unwrap(), 26 * SECOND, "acquiring takes 3 s, and loading 1 s");
    assert_eq!(source.renew().await.unwrap(), 27 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn the_lease_is_renewed_during_a_long_load() {
    let source = LogSource::new(SlowLog { extra_load_time: 300 * SECOND, ..SlowLog::default() }, DeadPolicy::Skip);
    // The load outlasts the lease of 30 s. A renewal begins after each third of it, so more than half is always left.
    assert!(source.acquire().await.unwrap() >= 15 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn a_lease_acquired_during_a_stop_is_released() {
    let source = LogSource::new(SlowLog::default(), DeadPolicy::Skip);
    assert!(timeout(SECOND, source.acquire()).await.is_err(), "the request is still running");

    source.release().await.unwrap();

    assert_eq!(*source.log().lease_history.lock().unwrap(), ["taken", "given back"]);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_or_failed_held_query_is_repeated() {
    let source = LogSource::new(SlowLog::default(), DeadPolicy::Skip);
    source.acquire().await.unwrap();

    assert!(timeout(SECOND, source.claim(LIMIT)).await.is_err(), "the first query hangs");
    timeout(SECOND, source.claim(LIMIT)).await.expect("a second query runs").unwrap_err();

    let claim = timeout(SECOND, source.claim(LIMIT)).await.expect("a third query runs").unwrap();
    assert_eq!((claim.events.len(), claim.events[0].attempts), (1, 1));
}

/// A log with an endless supply of replays, and one new event.
#[derive(Default)]
struct ReplayFloodLog {
    held: AtomicU32,
    read: AtomicU32,
}

fn event(id: u32, replay: i64) -> Event {
    let id = id.into();
    Event::new(&EventParts { id, aggregate_type: "k", headers: "{}", replay, ..Default::default() })
}

impl Log for ReplayFloodLog {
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
async fn replays_do_not_starve_new_events() {
    let source = LogSource::new(ReplayFloodLog::default(), DeadPolicy::Skip);
    source.acquire().await.unwrap();

    let mut replays = Vec::new();
    let mut claimed = source.claim(LIMIT).await.unwrap().events;
    for _ in 0..6 {
        replays.extend(claimed.iter().map(|claimed| claimed.replay));
        let published = |claimed: &Claimed| Settlement { ticket: claimed.ticket, verdict: Verdict::Published };
        let published: Vec<_> = claimed.iter().map(published).collect();

        // A relay at its in-flight limit also claims as soon as it starts to settle.
        let (settled, next) = tokio::join!(source.settle(&published, Instant::now()), source.claim(LIMIT));
        settled.unwrap();
        claimed = next.unwrap().events;
    }

    // The one new event is among the six claims, although a replay was ready for each of them.
    assert_eq!(replays.iter().filter(|replay| !**replay).count(), 1, "{replays:?}");
}

/// A log with an event after each `gap`. It remembers the number of events in each write.
struct TrickleLog {
    began: Instant,
    gap: Duration,
    read: AtomicU32,
    writes: Mutex<Vec<u32>>,
    /// How often it still answers that another relay has the lease.
    refusals: AtomicU32,
}

impl Log for TrickleLog {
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
        let id = self.read.fetch_add(1, Relaxed);
        Ok(LogPage { events: vec![event(id, 0)], delays: Vec::new(), mark: () })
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
    // Each case has the gap between events, and limits for the number of writes and for the events in one. The first 30
    // writes are not deferred. After them, one comes every 250 ms or at 100 events: at a gap of 50 ms, about 200 writes
    // of 5 events. The limits leave room for events that arrive during a write.
    for (gap_ms, writes_max, largest_max) in [(500, 1_000, 1), (50, 240, 6), (5, 55, 53), (1, 45, 107)] {
        let log = TrickleLog {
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
    let log = TrickleLog {
        gap: SECOND,
        began,
        read: AtomicU32::new(0),
        writes: Mutex::default(),
        refusals: AtomicU32::new(240),
    };

    LogSource::new(log, DeadPolicy::Skip).acquire().await.unwrap();
    assert_eq!(began.elapsed().as_secs(), 60);
}

/// A log with one immediate event and one that is delayed by an hour. The database's clock starts at `began`.
struct DelayedLog {
    began: Instant,
    read: AtomicU32,
    /// The delayed event's held row has been written.
    has_held_row: AtomicBool,
}

impl DelayedLog {
    fn source() -> LogSource<DelayedLog> {
        let log = DelayedLog { began: Instant::now(), read: AtomicU32::new(0), has_held_row: AtomicBool::new(false) };
        LogSource::new(log, DeadPolicy::Skip)
    }
}

impl Log for DelayedLog {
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
        let age = self.began.elapsed();
        let has_held_row = self.has_held_row.load(Relaxed);

        let failing = Duration::ZERO;
        let state = HeldState::Delayed;
        let row = HeldEvent { event: event(1, 0), attempts: 0, failing, letter: None, state, act: 0 };
        let events = if has_held_row && age >= HOUR { vec![row] } else { Vec::new() };
        let next_due = (has_held_row && age < HOUR).then(|| HOUR - age);
        Ok(HeldPage { events, next_due, due_until: age.as_micros() as i64 })
    }

    async fn record(&self, changes: &Changes<()>) -> Result<(), SourceError> {
        self.has_held_row.fetch_or(!changes.held.is_empty(), Relaxed);
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn a_delayed_event_does_not_wait_for_its_page() {
    let began = Instant::now();
    let source = DelayedLog::source();
    source.acquire().await.unwrap();
    assert_eq!(source.claim(LIMIT).await.unwrap().events[0].event.id(), 0); // stays in flight

    let late = source.claim(LIMIT).await.unwrap().events;

    assert!(late.len() == 1 && late[0].event.id() == 1 && late[0].delayed);
    assert!(began.elapsed() >= HOUR && began.elapsed() < HOUR + SECOND, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn time_in_memory_counts_towards_a_delay() {
    let source = DelayedLog::source();
    source.acquire().await.unwrap();
    let first = source.claim(LIMIT).await.unwrap().events;
    assert_eq!((first.len(), first[0].event.id()), (1, 0));

    sleep(2 * HOUR).await; // the destination is unavailable
    let published = Settlement { ticket: first[0].ticket, verdict: Verdict::Published };
    source.settle(&[published], Instant::now()).await.unwrap();

    let late = timeout(SECOND, source.claim(LIMIT)).await.expect("it is due").unwrap().events;
    assert_eq!((late.len(), late[0].event.id()), (1, 1));
}

/// A log with one event per page, whose last `relays` lease holders crashed.
#[derive(Default)]
struct CrashedLog {
    relays: u32,
    read: AtomicU32,
    suspect: Mutex<Option<HeldId>>,
}

impl Log for CrashedLog {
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
async fn isolation_blocks_no_other_stream_during_an_outage() {
    // The sources of one process share `Hands`. A crash can be blamed on an event only if no source has another in flight.
    let permits = Arc::<Hands>::default();
    let source = |relays| {
        let log = CrashedLog { relays, ..CrashedLog::default() };
        LogSource::new(log, DeadPolicy::Skip).beside(permits.clone())
    };
    let crashed = source(3);
    let other = source(0);
    crashed.acquire().await.unwrap();
    other.acquire().await.unwrap();

    let isolated = crashed.claim(LIMIT).await.unwrap().events;
    assert_eq!((isolated.len(), *crashed.log().suspect.lock().unwrap()), (1, Some((1, 0))));
    assert!(timeout(HOUR, other.claim(LIMIT)).await.is_err(), "other sources wait while an event is isolated");

    // `trouble` tells the source that its sink is unavailable.
    crashed.trouble(Some("no answer"));
    let failed = Verdict::Retry { after: HOUR, attempts: 0, error: "no answer".into() };
    crashed.settle(&[Settlement { ticket: isolated[0].ticket, verdict: failed }], Instant::now()).await.unwrap();

    assert_eq!(crashed.claim(LIMIT).await.unwrap().events.len(), 1);
    assert_eq!(*crashed.log().suspect.lock().unwrap(), Some((0, 0)), "no event is blamed for a crash now");
    assert_eq!(timeout(SECOND, other.claim(LIMIT)).await.expect("no event is isolated").unwrap().events.len(), 1);
}

/// Claims and publishes one event per second, but keeps the first in flight until second `kept_until`. Returns the second
/// in which the crash history was cleared, if that happened within ten minutes.
async fn seconds_until_crash_expires(kept_until: u32) -> Option<u32> {
    // The source clears the crash history by storing `None` as the suspect, so the log must start with another value.
    let log = CrashedLog { relays: 1, suspect: Mutex::new(Some((0, 0))), ..CrashedLog::default() };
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
        publish(previous).await;
        previous = next;

        if source.log().suspect.lock().unwrap().is_none() {
            return Some(second);
        }
    }
    None
}

#[tokio::test(start_paused = true)]
async fn a_crash_expires_on_a_stream_with_few_events() {
    // The crash history expires after 90 seconds of work.
    assert_eq!(seconds_until_crash_expires(1).await, Some(91));
}

#[tokio::test(start_paused = true)]
async fn a_crash_does_not_expire_before_its_events_are_delivered() {
    assert_eq!(seconds_until_crash_expires(300).await, Some(300));
    assert_eq!(seconds_until_crash_expires(u32::MAX).await, None);
}
