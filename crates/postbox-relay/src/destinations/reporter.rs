//! Writes this relay's destination and lease terms into a stream's record, and logs a conflict that it finds there.
//!
//! The record is a document in the database that all relays of the stream share. A conflict means that they send to different
//! destinations, so that each event reaches only one. A lease term is one period in which this relay holds the lock that lets
//! it send. A scheduled relay runs with `--once`.

use super::admission::{self, Admission};
use super::description::{Description, storable};
use super::record::{Conflict, Record, Relay};
use super::selection::Selection;
use crate::config::Settings;
use crate::streams::NamedStream;
use crate::sync::locked;
use postbox_db::internal::admin::destinations::StoredDestinations;
use postbox_db::internal::refused;
use postbox_engine::internal::{LastTerm, last_terms};
use postbox_engine::{SourceError, SourceErrorKind, StreamCounters};
use postbox_sources::admin::Admin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// The limit for one comparison, which delays a status poll or a shutdown.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The backoff after a write has lost to a concurrent one.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// A running relay answers a new destination at its next status poll, which is usually within this time.
const ANSWER_TIME: Duration = Duration::from_secs(12);

/// How long a stream counts as contested after another destination's report, in microseconds. Longer than the interval
/// at which idle tenants are compared.
const CONTESTED_FOR: i64 = 600_000_000;

/// SQLite rounds the time of a publication to this many microseconds.
const CLOCK_STEP: i64 = 1_000;

pub(crate) struct Reporter {
    stream: String,
    tenant: Option<String>,
    relay: String,
    description: Description,
    selection: Option<Selection>,
    /// The relay of another service, if the last comparison has found that the stream belongs to that service.
    other_service: watch::Sender<Option<String>>,
    refusal_hint: String,
    /// Whether a tenant's stream is known to leave no subscriber out.
    serves_subscribers: AtomicBool,
    state: Mutex<State>,
}

#[derive(Clone)]
struct State {
    counters: Option<Arc<StreamCounters>>,
    is_scheduled: bool,
    /// The destination that this relay has reported, and since when it has had it.
    reported: Option<String>,
    started: Instant,
    /// The lease terms at the last attempt, and at the last one that succeeded.
    attempted: Vec<LastTerm>,
    recorded: Vec<LastTerm>,
    /// When this relay started after one with another destination, which may still be running.
    awaits_answer_since: Option<Instant>,
    is_contested: bool,
    conflict: Option<Conflict>,
}

impl Reporter {
    pub(crate) fn new(settings: &Settings, stream: &str) -> Reporter {
        let state = State {
            counters: None,
            is_scheduled: false,
            reported: None,
            started: Instant::now(),
            attempted: Vec::new(),
            recorded: Vec::new(),
            awaits_answer_since: None,
            is_contested: false,
            conflict: None,
        };

        Reporter {
            stream: stream.into(),
            tenant: settings.tenant.as_ref().map(|tenant| tenant.name.to_string()),
            relay: storable(&settings.relay_name()),
            description: Description::new(settings, stream),
            selection: Selection::of(&settings.stream[stream].routes),
            other_service: watch::Sender::new(None),
            refusal_hint: admission::hint(settings, stream),
            serves_subscribers: false.into(),
            state: Mutex::new(state),
        }
    }

    pub(crate) fn stream(&self) -> &str {
        &self.stream
    }

    /// Like [`Reporter::admit`], before a tenant's turn. Until its first success, it also runs the check of the subscribers.
    pub(crate) async fn admit_tenant(
        &self,
        settings: &Settings,
        check: impl Future<Output = Result<(), SourceError>>,
    ) -> Result<(), SourceError> {
        self.admit(settings).await?;

        if !self.serves_subscribers.load(Relaxed) {
            check.await?;
            self.serves_subscribers.store(true, Relaxed);
        }
        Ok(())
    }

    /// Fails if the stream belongs to another service. Call it before the stream runs. It opens a brief connection, unless
    /// the routes select all events.
    pub(crate) async fn admit(&self, settings: &Settings) -> Result<(), SourceError> {
        if self.selection.is_none() {
            return Ok(());
        }

        let admin = settings.database_of(&settings.stream[&self.stream]).open_admin()?;
        let record = match timeout(TIMEOUT, admin.destinations(&self.stream)).await {
            Ok(Ok(StoredDestinations::Found { text, .. })) => Record::parse(&text),
            Ok(Ok(StoredDestinations::Absent | StoredDestinations::OldSchema)) => Record::default(),
            // The stream explains a missing table or privilege better.
            Ok(Err(error)) if error.kind == SourceErrorKind::Refused => Record::default(),
            Ok(Err(error)) => return Err(error),
            Err(_) => {
                return Err(SourceError::new(SourceErrorKind::Unavailable, format!("no result within {TIMEOUT:?}")));
            }
        };

        self.note_other_service(&record);
        self.refusal().map_or(Ok(()), Err)
    }

    /// Returns whether the stream belongs to another service.
    fn note_other_service(&self, record: &Record) -> bool {
        let other = record.other_service(self.selection.as_ref());
        self.other_service.send_replace(other.map(String::from));
        other.is_some()
    }

    pub(super) async fn refused(&self) {
        // The sender lives as long as this call, so the wait cannot fail.
        let _ = self.other_service.subscribe().wait_for(Option::is_some).await;
    }

    pub(super) fn refusal(&self) -> Option<SourceError> {
        let other = self.other_service.borrow().clone()?;
        Some(refused(format!(
            "the routes of stream {stream} have no event in common with those of its relay {other}, so each relay would \
             skip the other's events; hint: {hint}",
            stream = self.stream,
            hint = self.refusal_hint,
        )))
    }

    /// Takes the lease terms from these counters from now on.
    pub(crate) fn watch(&self, counters: Arc<StreamCounters>) {
        locked(&self.state).counters = Some(counters);
    }

    /// How long the conflict had lasted at the last comparison.
    pub(crate) fn conflict_duration(&self) -> Option<Duration> {
        locked(&self.state).conflict.as_ref().map(|conflict| conflict.duration)
    }

    /// Whether a relay with another destination has been running recently.
    pub(crate) fn is_contested(&self) -> bool {
        locked(&self.state).is_contested
    }

    /// Whether the next comparison should not wait for its usual time.
    pub(crate) fn is_urgent(&self) -> bool {
        let state = locked(&self.state);
        let awaits_answer = state.awaits_answer_since.is_some_and(|since| since.elapsed() < ANSWER_TIME);

        // `attempted` also advances after a failure, so that an unavailable database does not make every comparison urgent.
        let has_new_terms = state.terms() != state.attempted;
        let may_find_conflict = awaits_answer && state.conflict.is_none();
        has_new_terms || may_find_conflict
    }

    /// Records what is left to record after the stream has stopped.
    pub(crate) async fn finish(&self, admin: &dyn Admin) {
        let state = locked(&self.state).clone();
        // A scheduled relay reports when it ends, even if it has had no lease.
        if state.is_scheduled || state.terms() != state.recorded {
            self.compare(admin).await;
        }
    }

    /// Reads the record, and updates it if necessary. After a failure, the next call catches up.
    pub(crate) async fn compare(&self, admin: &dyn Admin) {
        let attempts = async {
            while !self.try_compare(admin).await? {
                sleep(RETRY_PAUSE).await;
            }
            Ok::<_, SourceError>(())
        };
        let error = match timeout(TIMEOUT, Box::pin(attempts)).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no result within {TIMEOUT:?}"),
        };

        // The stream itself warns of a database that is unavailable, or that denies it the lease's row.
        tracing::debug!(stream = %self.stream, tenant = self.tenant, %error, "could not compare the destinations");
    }

    /// Returns false if another writer came between the read and the write.
    async fn try_compare(&self, admin: &dyn Admin) -> Result<bool, SourceError> {
        // There is no description while the sink's `url_file` cannot be read.
        let Some(destination) = self.description.text() else { return Ok(true) };
        let state = locked(&self.state).begin_attempt(&destination);

        // Both times below are the database's time minus an age. The uptime is measured before the query, so the start
        // comes out late, and never overlaps with a predecessor. A term's age is measured afterwards, so the term comes out
        // early, and covers its first events.
        let uptime = micros_since(state.started);
        let (text, now) = match admin.destinations(&self.stream).await? {
            StoredDestinations::Found { text, now } => (text, now),
            // The database has no place for the record yet, so there is nothing to compare or to retry.
            StoredDestinations::Absent | StoredDestinations::OldSchema => return Ok(true),
        };
        let relay = Relay {
            name: &self.relay,
            destination: &destination,
            started: now - uptime,
            is_scheduled: state.is_scheduled,
        };

        let stored = Record::parse(&text);
        // A refused relay reports nothing, because it does not go on to send.
        if self.note_other_service(&stored) {
            return Ok(true);
        }

        let mut updated = state.apply_to(stored.clone(), relay, now);
        if state.is_leading() || state.attempted != state.recorded {
            updated.serve(relay, self.selection.as_ref());
        }

        if updated != stored && !admin.replace_destinations(&self.stream, &text, &updated.text()).await? {
            return Ok(false);
        }

        if state.reported.is_none() {
            self.note_predecessor(&stored, &destination);
        }
        self.note_conflict(updated.conflict(now));

        let mut current = locked(&self.state);
        current.is_contested = current.conflict.is_some() || updated.has_rival_since(relay, now - CONTESTED_FOR);
        current.recorded = state.attempted;
        current.reported = Some(destination);
        Ok(true)
    }

    fn note_predecessor(&self, stored: &Record, destination: &str) {
        let Some(last) = stored.last_report().filter(|last| last.destination != destination) else { return };

        locked(&self.state).awaits_answer_since = Some(Instant::now());
        tracing::info!(
            stream = %self.stream, tenant = self.tenant,
            "this relay sends to [{destination}]; the stream's previous relay {} had [{}]", last.relay, last.destination
        );
    }

    fn note_conflict(&self, conflict: Option<Conflict>) {
        let Reporter { stream, tenant, .. } = self;
        let before = std::mem::replace(&mut locked(&self.state).conflict, conflict.clone());
        // Log only when a conflict begins, outlasts the time that a deploy can explain, or ends.
        if before.as_ref().map(Conflict::is_lasting) == conflict.as_ref().map(Conflict::is_lasting) {
            return;
        }

        match conflict {
            None => tracing::info!(%stream, tenant, "the relays have the same destination again"),
            Some(conflict) if conflict.is_lasting() => tracing::error!(
                %stream, tenant, "{conflict}; hint: this has outlasted a deploy, so run `postbox check`"
            ),
            Some(conflict) => tracing::warn!(
                %stream, tenant, "{conflict}; hint: this is normal during a deploy; otherwise run `postbox check`"
            ),
        }
    }
}

impl State {
    fn terms(&self) -> Vec<LastTerm> {
        self.counters.as_deref().map(last_terms).unwrap_or_default()
    }

    fn is_leading(&self) -> bool {
        self.counters.as_ref().is_some_and(|counters| counters.membership().leading)
    }

    /// A destination that has changed since the last report counts as a restart.
    fn begin_attempt(&mut self, destination: &str) -> State {
        if self.reported.take_if(|reported| reported != destination).is_some() {
            self.started = Instant::now();
            // A lease that this relay still holds now serves the new destination, so its term must be recorded again.
            if self.is_leading() {
                self.recorded.clear();
            }
        }

        self.attempted = self.terms();
        self.clone()
    }

    fn apply_to(&self, mut record: Record, relay: Relay<'_>, now: i64) -> Record {
        // After its first report, a relay only answers other destinations. Relays that agree therefore write no further
        // reports.
        if self.reported.is_none() || record.awaits_answer(relay, now) {
            record.report(relay, now);
        }

        for term in self.attempted.iter().filter(|term| !self.recorded.contains(term)) {
            // A term that is already recorded gets here too if only its oldest event has changed.
            if self.recorded.iter().all(|known| known.began != term.began) {
                // If the destination has changed during the term, the new one counts only from that change.
                let term_age = micros_since(term.began.max(self.started));
                record.begin_term(relay, now - term_age - CLOCK_STEP);
            }
            // A replay of the events that went to this destination must begin at the oldest one.
            if let Some(written) = term.oldest_event {
                record.note_event(relay, written);
            }
        }
        record
    }
}

fn micros_since(moment: Instant) -> i64 {
    moment.elapsed().as_micros() as i64
}

/// The reporters of a relay without tenants. The status polls drive them. Each has an `Admin` for its last report, which
/// does not connect until then.
#[derive(Default)]
pub(crate) struct Reporters {
    all: Vec<(Arc<Reporter>, Arc<dyn Admin>)>,
    settings: Option<Arc<Settings>>,
}

impl Reporters {
    pub(crate) fn new(settings: &Settings, streams: &[NamedStream]) -> Reporters {
        let with_admin = |NamedStream { name, stream, .. }: &NamedStream| {
            let admin = settings.store_of(name)?.open_admin().ok()?;
            let reporter = Reporter::new(settings, name);
            reporter.watch(stream.counters());
            Some((Arc::new(reporter), admin))
        };
        Reporters { all: streams.iter().filter_map(with_admin).collect(), settings: Some(Arc::new(settings.clone())) }
    }

    pub(crate) fn admission(&self, stream: &str) -> Option<Admission> {
        Some(Admission { reporter: self.get(stream)?, settings: self.settings.clone()? })
    }

    pub(crate) fn get(&self, stream: &str) -> Option<Arc<Reporter>> {
        self.all.iter().map(|(reporter, _)| reporter).find(|reporter| reporter.stream == stream).cloned()
    }

    /// For `relay --once`, which reports when it ends.
    pub(crate) fn set_scheduled(&self) {
        for (reporter, _) in &self.all {
            locked(&reporter.state).is_scheduled = true;
        }
    }

    /// Uses one connection at a time, and delays a shutdown by one timeout at most.
    pub(crate) async fn finish(self) {
        let all = async {
            for (reporter, admin) in self.all {
                reporter.finish(&*admin).await;
            }
        };
        let _ = timeout(TIMEOUT, all).await;
    }
}
