//! What a running relay knows of itself and of its streams, for `/metrics`, `/readyz`, the log and the live line. It looks
//! at the counters each second and asks the database now and then; who wants to know more often gets the same answer.
//! Each database has a watch of its own, so that one that is silent keeps no other waiting.

mod dead;
mod heartbeat;
mod judge;
mod reason;

pub(crate) use reason::Reason;

use crate::config::Database;
use crate::http;
use crate::service::Service;
use heartbeat::Beat;
use judge::{Facts, History, Trouble};
use postbox_engine::{Closed, Snapshot, StreamCounters};
use postbox_sources::admin::{Admin, Finding, StreamStatus};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// How often the counters are looked at.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How often the database is asked: an idle relay makes few statements.
const ASK_EVERY: Duration = Duration::from_secs(10);
/// Not before then: a relay sees best by its first connections, when no other of ours is open, that a pooler lends them to
/// several. It ends then, and nothing of ours is set in the pool's sessions.
const ASK_FROM: Duration = Duration::from_secs(2);
/// Where many events are held an answer takes long. So it is asked for less often, and costs a hundredth of a core at most..
const ASK_COST: u32 = 100;
/// .. but often enough for trouble to be seen within a minute.
const ASK_EVERY_MAX: Duration = Duration::from_secs(20);
/// A database that takes longer for an answer is out.
const ANSWER_MAX: Duration = Duration::from_secs(10);

/// A stream that this relay works for.
pub(crate) struct Served {
    pub(crate) stream: Arc<str>,
    pub(crate) sink: &'static str,
    pub(crate) counters: Arc<StreamCounters>,
    /// Of each shard, and of the stream itself.
    histories: Mutex<BTreeMap<Option<i16>, History>>,
    pub(crate) beat: Mutex<Beat>,
    /// Where people are told of dead events.
    chat: Option<crate::config::Secret>,
}

/// One database and the streams that read it; see the module.
pub(crate) struct Monitor {
    /// The database's name, if it has one.
    pub(crate) source: Option<String>,
    /// None where events are made up in memory.
    admin: Option<Arc<dyn Admin>>,
    pub(crate) served: Vec<Served>,
    pub(crate) retention: Duration,
    /// How often a heartbeat is written.
    beats: Option<Duration>,
    seen: Mutex<Seen>,
}

/// What was seen last.
#[derive(Clone, Debug, Default)]
pub(crate) struct Seen {
    /// Each shard of each stream, as the database told it last.
    pub(crate) streams: Vec<StreamStatus>,
    /// When it did, or when it was asked first; never where events are made up in memory.
    pub(crate) answered: Option<Instant>,
    /// What keeps events of our streams from flowing.
    pub(crate) reasons: Vec<Reason>,
    answers: u64,
    unanswered: bool,
    /// What must be mended in the database, as `postbox check` finds it.
    finding: Option<Finding>,
}

impl Monitor {
    /// One for each database of the configuration.
    pub(crate) fn all(service: &Service, counters: &[(Arc<str>, Arc<StreamCounters>)]) -> Arc<[Monitor]> {
        service.settings.databases().into_iter().map(|database| Monitor::new(service, database, counters)).collect()
    }

    fn new(service: &Service, database: Database<'_>, all: &[(Arc<str>, Arc<StreamCounters>)]) -> Monitor {
        let ours = all.iter().filter(|(stream, _)| database.stream(stream).is_some());
        let served = ours.map(|(stream, counters)| Served {
            stream: stream.clone(),
            sink: service.settings.stream[&**stream].sink.name(),
            counters: counters.clone(),
            histories: Mutex::default(),
            beat: Mutex::default(),
            chat: service.settings.stream[&**stream].dead_webhook.clone(),
        });
        let admin = service.admin(database).ok();
        let answered = admin.as_ref().map(|_| Instant::now());
        Monitor {
            source: database.name.map(str::to_owned),
            admin,
            served: served.collect(),
            retention: database.section.retention,
            beats: service.settings.heartbeat.every,
            seen: Mutex::new(Seen { answered, ..Seen::default() }),
        }
    }

    /// What the database told last of a stream, all its shards together, unless it is silent now.
    pub(crate) fn told(&self, stream: &str) -> Option<StreamStatus> {
        let seen = self.lock();
        let shards = seen.streams.iter().filter(|status| status.stream == stream && !seen.unanswered);
        shards.cloned().reduce(StreamStatus::and)
    }

    pub(crate) fn seen(&self) -> Seen {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, Seen> {
        locked(&self.seen)
    }

    /// Looks and asks until the future is dropped.
    pub(crate) async fn run(&self) {
        let asking = async {
            if let Some(admin) = self.admin.as_deref() {
                self.ask(admin).await;
            }
        };
        let beating = async {
            if let (Some(every), Some(admin)) = (self.beats, self.admin.as_deref()) {
                heartbeat::beat(self, every, admin).await;
            }
        };
        let telling = async {
            if let Some(admin) = self.admin.as_deref() {
                Box::pin(dead::tell(self, admin)).await; // large, and for few
            }
        };
        tokio::join!(self.look(), asking, beating, telling);
    }

    async fn look(&self) {
        loop {
            let before = self.seen();
            let reasons: Vec<Reason> = self.served.iter().filter_map(|served| served.judge(&before)).collect();
            tell(&before.reasons, &reasons);
            self.lock().reasons = reasons;
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    async fn ask(&self, admin: &dyn Admin) {
        tokio::time::sleep(ASK_FROM).await;
        let mut told = false;
        loop {
            let asked = Instant::now();
            let answer = tokio::time::timeout(ANSWER_MAX, admin.poll_status()).await;
            let took = asked.elapsed();
            {
                let mut seen = self.lock();
                let answer = answer.map_err(|_| format!("no answer within {ANSWER_MAX:?}"));
                match answer.and_then(|answer| answer.map_err(|error| error.to_string())) {
                    Ok(streams) => {
                        (seen.streams, seen.answered, seen.unanswered) = (streams, Some(Instant::now()), false);
                        seen.answers += 1;
                        told = false;
                    }
                    Err(error) => {
                        seen.unanswered = true;
                        // Where nothing flows either, that is told, and why.
                        if !told && self.served.iter().any(|served| served.counters.snapshot().leading) {
                            tracing::warn!(%error, "the relay works, but the database cannot be asked how its streams are: metrics of its tables stand still");
                            told = true;
                        }
                    }
                }
            }
            if self.lock().answers == 1 {
                self.served.iter().for_each(|served| served.explain_waiting(self.told(&served.stream)));
            }
            let troubled = self.lock().reasons.iter().any(Reason::is_the_databases);
            self.lock().finding = match troubled {
                true => tokio::time::timeout(2 * ANSWER_MAX, admin.blocking_problem()).await.ok().flatten(),
                false => None,
            };
            tokio::time::sleep((took * ASK_COST).clamp(ASK_EVERY, ASK_EVERY_MAX)).await;
        }
    }
}

/// Looks after the streams, and tells who asks over HTTP, until the future is dropped.
pub(crate) async fn keep(monitors: Arc<[Monitor]>, listener: Option<TcpListener>) {
    let mut looking = JoinSet::new();
    for n in 0..monitors.len() {
        let monitors = monitors.clone();
        looking.spawn(async move { monitors[n].run().await });
    }
    if let Some(listener) = listener {
        http::serve(listener, monitors).await;
    }
    looking.join_all().await;
}

impl Served {
    /// A relay that does nothing says whom it waits for.
    fn explain_waiting(&self, status: Option<StreamStatus>) {
        let now = self.counters.snapshot();
        if now.leading || now.last_error.is_some() {
            return; // an error was logged already
        }
        if let Some(owner) = status.and_then(|status| status.owner) {
            tracing::info!(stream = %self.stream, %owner, "standing by: another relay holds the lease");
        }
    }

    /// Why not all of its events flow that should: the trouble that explains the others.
    fn judge(&self, seen: &Seen) -> Option<Reason> {
        let told: Vec<&StreamStatus> = seen.streams.iter().filter(|status| *status.stream == *self.stream).collect();
        let mut shards: BTreeMap<Option<i16>, Option<Snapshot>> = told.iter().map(|s| (Some(s.shard), None)).collect();
        let ours = self.counters.shards().into_iter().map(|(shard, own)| (Some(shard as i16), Some(own.snapshot())));
        shards.extend(ours);
        shards.insert(None, Some(self.counters.membership()));
        // Events are the shards' matter: of the stream itself only whether anybody works for it.
        let owner = told.iter().find_map(|status| status.owner.clone());
        let stream = StreamStatus { owner, ..StreamStatus::default() };
        let arrived = self.counters.snapshot().arrived;
        let mut histories = locked(&self.histories);
        let mut troubles = Vec::new();
        for (shard, counters) in &shards {
            let status = match shard {
                Some(shard) => told.iter().find(|status| status.shard == *shard).copied(),
                None => told.first().map(|_| &stream),
            };
            let facts = Facts {
                counters: counters.as_ref(),
                status: status.filter(|_| !seen.unanswered),
                answer: seen.answers,
                unanswered: seen.unanswered && shard.is_none(), // a shard that moved away waits for nobody
                barred: shard.is_none() && self.counters.refused(),
                arrived,
            };
            let trouble = histories.entry(*shard).or_default().judge(Instant::now(), facts);
            troubles.extend(trouble.map(|trouble| (trouble, *shard)));
        }
        if self.counters.closed() == Some(Closed::Halted) {
            troubles.push((Trouble::Halted, None));
        }
        // Where an older event waits, too, it is in a queue, whose length has an alarm of its own.
        let oldest = told.iter().filter_map(|status| status.oldest_pending).max();
        let queue = oldest.map(|age| age + seen.answered.map_or(Duration::ZERO, |at| at.elapsed()));
        if locked(&self.beat).is_late_in(queue.unwrap_or_default()) {
            troubles.push((Trouble::Late, None));
        }
        let gravest = troubles.iter().map(|(trouble, _)| *trouble).min()?;
        let concerned = || troubles.iter().filter(|(trouble, _)| *trouble == gravest).map(|(_, shard)| *shard);
        let error = concerned().find_map(|shard| shards[&shard].as_ref()?.last_error.as_deref());
        Some(Reason::new(&self.stream, concerned().flatten().collect(), gravest, error, seen.finding.as_ref()))
    }
}

pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Who reads the log alone learns of it too, once.
fn tell(before: &[Reason], now: &[Reason]) {
    let news = |of: &[Reason], reason: &&Reason| reason.is_trouble() && !of.iter().any(|old| old.is_same(reason));
    for reason in now.iter().filter(|reason| news(before, reason)) {
        let Reason { stream, what, mend, .. } = reason;
        tracing::warn!(%stream, reason = reason.reason, %what, %mend, "not ready: {}", reason.means);
    }
    for reason in before.iter().filter(|reason| news(now, reason)) {
        tracing::info!(stream = %reason.stream, reason = reason.reason, "this is over");
    }
}
