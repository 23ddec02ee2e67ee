//! The effects: events of several keys in one transaction while all goes well, each alone when one of them fails.

use crate::group::{Next, Shared};
use crate::session::Session;
use crate::trouble::{Overtaken, Trouble};
use crate::{Consumer, Delivery, Error, Gap, Handler, Tx, dead};
use futures_util::FutureExt;
use postbox::{EventId, InOrder};
use sqlx::PgPool;
use std::collections::{HashSet, VecDeque};
use std::hash::{BuildHasher, Hasher, RandomState};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

pub(crate) struct Worker<H> {
    pub(crate) consumer: Consumer,
    pub(crate) pool: PgPool,
    pub(crate) handler: H,
    pub(crate) shared: Arc<Shared>,
}

/// A worker's session, as long as nothing goes wrong with it.
type Held = Option<Session>;

/// The longest pause of an event between two tries.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// While the database is out.
const OUTAGE_PAUSE: Duration = Duration::from_secs(2);
/// A transaction of several events that takes longer has fewer the next time.
const LONG: Duration = Duration::from_millis(300);
/// A worker whose batch met others takes single events for so long: a hundred times what the batch may have waited.
const SINGLY: Duration = Duration::from_secs(10);
/// For another transaction, which tells whether it is.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// So often an event may lose its session while the database is there.
const LOST_MAX: u32 = 3;
/// Between looks for an event that another one waits for.
const GAP_PAUSE: Duration = Duration::from_millis(500);
/// What an effect has beyond its time-out, in which the server ends it.
pub(crate) const TIMEOUT_MARGIN: Duration = Duration::from_secs(5);
/// Conflicts in a row before they count as a failure.
const CONFLICTS_MAX: u32 = 20;

/// It waits for those before it.
#[derive(Debug, thiserror::Error)]
#[error("event {0} came before another of its aggregate")]
pub(crate) struct Early(EventId);

/// What a transaction did, once it has committed.
#[derive(Default)]
pub(crate) struct Did {
    pub(crate) applied: u64,
    duplicates: u64,
}

/// Uniform in zero to this: "full jitter".
fn jitter(ceiling: Duration) -> Duration {
    let random = RandomState::new().build_hasher().finish() >> 11;
    ceiling.mul_f64(random as f64 / (1u64 << 53) as f64)
}

/// What becomes of an event that failed.
enum Fate {
    /// It is tried again, not before this.
    Waits(Instant),
    /// It is written down, and the next one may go on.
    Dead,
    /// The database is out.
    Out,
}

/// After other errors a new session may do better: it has no statements of old tables. The old one, dropped, rolls back at once.
fn leaves_sound(error: &Error) -> bool {
    met_others(error) || error.is::<Early>()
}

fn met_others(error: &Error) -> bool {
    matches!(Trouble::of(error), Trouble::Conflict | Trouble::Locked)
}

/// What a handler said when it panicked.
pub(crate) fn said(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied().or_else(|| panic.downcast_ref::<String>().map(|text| &**text));
    format!("the handler panicked: {}", text.unwrap_or("without a word"))
}

fn add(count: &AtomicU64, more: u64) {
    count.fetch_add(more, Relaxed);
}

impl<H: Handler> Worker<H> {
    pub(crate) async fn run(&self) {
        // Slow effects each have their own transaction, and leave work to other workers; quick ones share one.
        let (mut held, mut most, mut singly_until) = (None, 1, Instant::now());
        while let Some(events) = self.next(most).await {
            let begun = Instant::now();
            let all: Vec<&Delivery> = events.iter().collect();
            match self.insist(&mut held, &all).await {
                Ok(()) => self.shared.all_done(&events),
                Err(error) => {
                    if events.len() > 1 && met_others(&error) {
                        tracing::info!(%error, "a batch shares rows with other transactions: single events for a while");
                        singly_until = Instant::now() + SINGLY;
                    }
                    self.take_apart(&mut held, events, error).await;
                }
            }
            most = if begun < singly_until {
                1
            } else if begun.elapsed() < LONG {
                (most * 2).min(self.consumer.batch_max)
            } else {
                most.div_ceil(2)
            };
        }
        if let Some(session) = held {
            session.close().await;
        }
    }

    /// Events to work on; `None`: the end. Who works is not to be woken: another one is, who could help.
    async fn next(&self, most: usize) -> Option<Vec<Delivery>> {
        loop {
            let mut woken = std::pin::pin!(self.shared.work.notified());
            woken.as_mut().enable(); // what comes after the look below is not missed
            match self.shared.next(most) {
                Next::Work(events) => return Some(events),
                Next::Stop => return None,
                Next::Wait(None) => woken.await,
                Next::Wait(Some(until)) => {
                    let _ = tokio::time::timeout_at(until.into(), woken).await;
                }
            }
        }
    }

    /// Events that failed in one transaction, key by key.
    async fn take_apart(&self, held: &mut Held, events: Vec<Delivery>, error: Error) {
        let alone = events.len() == 1; // then it is looked at below
        let mut out = !alone && self.is_out(&error).await;
        if out {
            self.outage(&error);
        } else if !alone {
            tracing::debug!(%error, events = events.len(), "together they failed: each is tried alone");
        }
        let (mut known, mut events) = (Some(error).filter(|_| alone), events.into_iter().peekable());
        while let Some(first) = events.next() {
            let (key, mut run) = (first.key, VecDeque::from([first]));
            run.extend(std::iter::from_fn(|| events.next_if(|event| event.key == key)));
            out |= self.one_by_one(held, run, known.take(), out).await;
        }
    }

    /// The events of one key, each in a transaction of its own, until one fails. `known`: what the first one met. `out`: nothing is tried.
    /// True: the database is out.
    async fn one_by_one(
        &self,
        held: &mut Held,
        mut run: VecDeque<Delivery>,
        mut known: Option<Error>,
        out: bool,
    ) -> bool {
        let (key, mut until, mut is_out) = (run[0].key, None, out);
        while !is_out && let Some(event) = run.front_mut() {
            let tried = match known.take() {
                Some(error) => Err(error),
                None => self.insist(held, &[event]).await,
            };
            if let Err(error) = tried {
                match self.failed(event, error).await {
                    Fate::Dead => {}
                    Fate::Waits(at) => {
                        until = Some(at);
                        break;
                    }
                    Fate::Out => {
                        is_out = true;
                        break;
                    }
                }
            }
            let event = run.pop_front().expect("it was looked at");
            self.shared.done(&event);
        }
        let is_early = run.front().is_some_and(|event| event.early);
        self.shared.give_back(key, run.into(), until, is_early);
        is_out
    }

    async fn failed(&self, event: &mut Delivery, error: Error) -> Fate {
        let trouble = Trouble::of(&error);
        if self.is_out(&error).await {
            self.outage(&error);
            return Fate::Out;
        }
        if trouble == Trouble::Outage && event.lost < LOST_MAX {
            event.lost += 1; // it may have been a short one
            return Fate::Waits(Instant::now() + jitter(OUTAGE_PAUSE));
        }
        // Where memory is full of such, the event that they wait for could never be read.
        if error.is::<Early>() && !self.shared.is_stuck() {
            if !std::mem::replace(&mut event.early, true) {
                let (aggregate_type, aggregate_id, seq) =
                    (&event.aggregate_type, &event.aggregate_id, event.aggregate_seq);
                tracing::warn!(event_id = %event.id, aggregate_type, aggregate_id, seq, "it waits for those before it, however long");
            }
            return Fate::Waits(Instant::now() + GAP_PAUSE);
        }
        event.attempts += 1;
        add(&self.consumer.counts.retries, 1);
        if trouble != Trouble::Rejected && event.attempts < self.consumer.attempts_max {
            tracing::warn!(event_id = %event.id, attempts = event.attempts, %error, "to be tried again");
            let ceiling = self.consumer.pause.saturating_mul(1 << (event.attempts - 1).min(20));
            return Fate::Waits(Instant::now() + jitter(ceiling.min(PAUSE_MAX)));
        }
        if let Err(error) = dead::bury(self, event, &error).await {
            if Trouble::of(&error) == Trouble::Outage {
                self.outage(&error);
                return Fate::Out;
            }
            tracing::warn!(event_id = %event.id, %error, "a dead event could not be written down");
            return Fate::Waits(Instant::now() + PAUSE_MAX);
        }
        add(&self.consumer.counts.dead, 1);
        tracing::warn!(event_id = %event.id, attempts = event.attempts, %error, "an event is dead");
        Fate::Dead
    }

    /// Whether the database itself is out. What an effect did to its own session, or asked of another database, can look the same; then another
    /// transaction can write.
    pub(crate) async fn is_out(&self, error: &Error) -> bool {
        let writes = async {
            let mut session = self.connect().await?;
            session.accept(postbox::Event::new("probe", "", "probe").id()).await?;
            session.roll_back().await?;
            session.close().await;
            Ok::<_, Error>(())
        };
        Trouble::of(error) == Trouble::Outage
            && !tokio::time::timeout(PROBE_TIMEOUT, writes).await.is_ok_and(|written| written.is_ok())
    }

    fn outage(&self, error: &Error) {
        if self.shared.is_out(Instant::now() + OUTAGE_PAUSE / 2 + jitter(OUTAGE_PAUSE)) {
            tracing::warn!(%error, "the database is out: events wait for it");
        }
    }

    /// Has the effects of these events. One alone is tried again where others were in its way; a batch would meet them again.
    async fn insist(&self, held: &mut Held, events: &[&Delivery]) -> Result<(), Error> {
        let (mut conflicts, mut is_kept) = (0, held.is_some());
        loop {
            match self.attempt(held, events).await {
                Ok(did) => {
                    add(&self.consumer.counts.applied, did.applied);
                    add(&self.consumer.counts.duplicates, did.duplicates);
                    if self.shared.is_well() {
                        tracing::info!("the database is back");
                    }
                    return Ok(());
                }
                // The server may have ended the session long ago, when nobody asked it.
                Err(error) if Trouble::of(&error) == Trouble::Outage && is_kept => is_kept = false,
                Err(error)
                    if Trouble::of(&error) == Trouble::Conflict && events.len() == 1 && conflicts < CONFLICTS_MAX =>
                {
                    conflicts += 1;
                    tokio::time::sleep(jitter(Duration::from_millis(1 << conflicts.min(7)))).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Whatever a handler does, its worker goes on.
    async fn attempt(&self, held: &mut Held, events: &[&Delivery]) -> Result<Did, Error> {
        let mut session = match held.take() {
            Some(session) if session.is_fresh() => session,
            stale => {
                stale.map(|session| tokio::spawn(session.close()));
                self.connect().await?
            }
        };
        let timeout = self.consumer.effect_timeout;
        let attempt = AssertUnwindSafe(self.apply(&mut session, events)).catch_unwind();
        // The server gives a statement up first, and keeps no lock for nobody.
        let did = match tokio::time::timeout(timeout.saturating_add(TIMEOUT_MARGIN), attempt).await {
            Ok(Ok(did)) => did,
            Ok(Err(panic)) => Err(said(&*panic).into()),
            Err(_) => {
                drop(session);
                *held = Some(self.connect().await?); // where the database is out, that is what it was
                return Err(format!("given up after {timeout:?}, which is effect_timeout").into());
            }
        };
        if did.as_ref().err().is_none_or(leaves_sound) {
            *held = Some(session);
        }
        did
    }

    async fn connect(&self) -> Result<Session, Error> {
        Ok(Session::open(&self.pool, &self.consumer.inbox, self.consumer.effect_timeout).await?)
    }

    async fn apply(&self, session: &mut Session, events: &[&Delivery]) -> Result<Did, Error> {
        let did = self.transaction(session, events).await;
        if did.as_ref().is_err_and(leaves_sound) {
            session.roll_back().await?; // what failed must keep no lock while it waits for its next try
        }
        did
    }

    /// Inbox and effects.
    async fn transaction(&self, session: &mut Session, events: &[&Delivery]) -> Result<Did, Error> {
        let did = match (self.consumer.numbered, events) {
            (None, [event]) => {
                if !session.accept(event.id).await? {
                    return Ok(Did { applied: 0, duplicates: 1 });
                }
                self.handler.apply_all(session.tx(), events).await?;
                Did { applied: 1, duplicates: 0 }
            }
            _ => {
                match events {
                    [_] => session.begin().await?,
                    _ => session.begin_batch().await?,
                }
                self.apply_in(session.tx(), events).await?
            }
        };
        session.commit().await?;
        Ok(did)
    }

    pub(crate) async fn apply_in(&self, tx: &mut Tx<'_>, events: &[&Delivery]) -> Result<Did, Error> {
        let (inbox, mut did) = (&self.consumer.inbox, Did::default());
        let fresh: Vec<&Delivery> = match self.consumer.numbered {
            Some(gap) => self.in_order(tx, gap, events, &mut did).await?,
            None => {
                let ids: Vec<EventId> = events.iter().map(|event| event.id).collect();
                let mut fresh: HashSet<EventId> = inbox.accept_all(&mut *tx, &ids).await?.into_iter().collect();
                events.iter().copied().filter(|event| fresh.remove(&event.id)).collect()
            }
        };
        if !fresh.is_empty() {
            self.handler.apply_all(tx, &fresh).await?;
            did.applied += fresh.len() as u64;
        }
        did.duplicates = events.len() as u64 - did.applied;
        Ok(did)
    }

    /// Those that are the next ones of their aggregate.
    async fn in_order<'e>(
        &self,
        tx: &mut Tx<'_>,
        gap: Gap,
        events: &[&'e Delivery],
        did: &mut Did,
    ) -> Result<Vec<&'e Delivery>, Error> {
        let (inbox, mut fresh) = (&self.consumer.inbox, Vec::new());
        for event in events {
            let aggregate = (&*event.aggregate_type, &*event.aggregate_id);
            let accept = async |tx: &mut Tx<'_>| match event.aggregate_seq {
                Some(seq) => inbox.accept_in_order(tx, aggregate, seq, event.id).await,
                None => {
                    inbox.accept(tx, event.id).await.map(|new| if new { InOrder::Apply } else { InOrder::Duplicate })
                }
            };
            let mut told = accept(tx).await?;
            if told == InOrder::Gap {
                add(&self.consumer.counts.gaps, 1);
                match gap {
                    Gap::Wait => return Err(Early(event.id).into()),
                    Gap::Refuse => return Err(format!("event {} came without those before it", event.id).into()),
                    Gap::Fetch => {
                        // What was accepted before it comes first.
                        let before = std::mem::take(&mut fresh);
                        if !before.is_empty() {
                            self.handler.apply_all(tx, &before).await?;
                            did.applied += before.len() as u64;
                        }
                        let seq = self.handler.fetch(tx, event).await?;
                        let is_newer = inbox.accept_newer(&mut *tx, aggregate, seq).await?;
                        told = accept(tx).await?;
                        if !is_newer && told != InOrder::Gap {
                            return Err(Overtaken.into());
                        }
                    }
                }
            }
            match told {
                InOrder::Apply => fresh.push(*event),
                InOrder::Duplicate => {}
                InOrder::Gap => return Err(format!("event {} is behind what was fetched, too", event.id).into()),
            }
        }
        Ok(fresh)
    }

    /// Applies dead letters that somebody wants applied, until it is dropped.
    pub(crate) async fn again(&self) {
        let mut looks = 0;
        loop {
            if let Err(error) = dead::again(self).await {
                tracing::debug!(%error, "dead letters were not looked at");
            }
            if looks % dead::TIDY_AT == 0 {
                dead::tidy(self).await;
            }
            looks += 1;
            tokio::time::sleep(dead::LOOK_EVERY).await;
        }
    }
}
