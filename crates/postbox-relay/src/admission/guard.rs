//! Runs a stream if its record admits this relay, and keeps the record up to date with this relay's sink.
//!
//! A lease term is one period in which this relay holds the lock that lets it send.

use super::candidate::Candidate;
use super::record::{Record, Verdict};
use crate::config::{ConfigError, Settings};
use postbox_db::internal::admin::destinations::StoredDestinations;
use postbox_db::internal::refused;
use postbox_engine::{Group, Sink, SourceError, SourceErrorKind, Stopped, Stream};
use postbox_sinks::connector::Connector;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// The limit for one request about the record.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The pause after a failed attempt doubles from the first of these to the second.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Guards one stream of one relay. A tenant's guard outlasts its turns.
pub(crate) struct Guard {
    candidate: Candidate,
    settings: Settings,
    sink: Arc<dyn Connector>,
    state: watch::Sender<State>,
}

#[derive(Clone, Default)]
struct State {
    known: Facts,
    /// What the record has. `None` until it has admitted this relay.
    stored: Option<Facts>,
    is_refused: bool,
}

#[derive(Clone, Default, PartialEq)]
struct Facts {
    /// The number of lease terms that this relay has begun.
    terms: u64,
    identity: Option<String>,
}

/// Why the record has not admitted the relay.
enum Obstacle {
    Refusal(SourceError),
    /// The sink has a new address, and cannot be asked for its identity.
    Sink(SourceError),
    Database(SourceError),
}

impl Guard {
    pub(crate) fn new(settings: &Settings, stream: &str, sink: Arc<dyn Connector>) -> Result<Arc<Guard>, ConfigError> {
        let candidate = Candidate::new(settings, stream)?;
        Ok(Arc::new(Guard { candidate, settings: settings.clone(), sink, state: watch::Sender::default() }))
    }

    pub(crate) fn is_admitted(&self) -> bool {
        self.state.borrow().stored.is_some()
    }

    /// Whether the last comparison has found that the stream belongs to another service.
    pub(crate) fn is_refused(&self) -> bool {
        self.state.borrow().is_refused
    }

    /// Like [`Stream::run`], but fails as soon as the record refuses this relay.
    pub(crate) async fn run<G: Group, K: Sink>(
        &self,
        stream: &Stream<G, K>,
        stop: impl Future<Output = ()> + Send,
    ) -> Result<Stopped, SourceError> {
        let mut stop = pin!(stop);
        tokio::select! {
            biased; // a stop signal ends the wait for the database or the sink
            () = &mut stop => return Ok(Stopped::Clean),
            compared = Box::pin(self.compare_at_start()) => compared?,
        }

        let mut refusal = None;
        let stop_or_refusal = async {
            tokio::select! {
                biased; // a relay that is told to stop has not failed
                () = stop => {}
                error = Box::pin(self.store_changes()) => refusal = Some(error),
                () = Box::pin(self.learn_identity()) => {}
            }
        };

        let stopped = stream.run(stop_or_refusal).await?;
        refusal.map_or(Ok(stopped), Err)
    }

    /// Call it between acquiring a lease and using it. It waits only if the record has not admitted this relay yet.
    pub(super) async fn begin_term(&self) -> Result<(), SourceError> {
        self.state.send_modify(|state| {
            // Each turn of a tenant is a term, and must not cost a further connection.
            state.known.terms = if self.settings.tenant.is_some() { 1 } else { state.known.terms + 1 };
        });

        if self.is_admitted() {
            return Ok(());
        }
        self.compare()
            .await
            .map_err(|(Obstacle::Refusal(error) | Obstacle::Sink(error) | Obstacle::Database(error))| error)
    }

    async fn compare_at_start(&self) -> Result<(), SourceError> {
        let mut pause = PAUSE_MIN;

        while !self.is_admitted() {
            match self.compare().await {
                // The stream explains a database's error better, and `begin_term` compares again.
                Ok(()) | Err(Obstacle::Database(_)) => break,
                Err(Obstacle::Refusal(error)) => return Err(error),
                Err(Obstacle::Sink(error)) if pause == PAUSE_MIN => {
                    tracing::warn!(stream = %self.candidate.stream, %error, "sink unavailable, retrying");
                }
                Err(Obstacle::Sink(_)) => {}
            }
            back_off(&mut pause).await;
        }
        Ok(())
    }

    /// Resolves only with a refusal, as when two services have started a new stream together.
    async fn store_changes(&self) -> SourceError {
        let mut state = self.state.subscribe();
        let mut pause = PAUSE_MIN;

        loop {
            // The sender lives as long as this call, so the wait cannot fail.
            drop(state.wait_for(|state| self.has_changes(state)).await);
            back_off(&mut pause).await;

            if self.has_changes(&self.state.borrow())
                && let Err(Obstacle::Refusal(error)) = self.compare().await
            {
                return error;
            }
            if !self.has_changes(&self.state.borrow()) {
                pause = PAUSE_MIN;
            }
        }
    }

    fn has_changes(&self, state: &State) -> bool {
        self.may_store(&state.known) && state.stored.as_ref() != Some(&state.known)
    }

    /// A relay without a sink is admitted only once the source has given it a lease.
    fn may_store(&self, facts: &Facts) -> bool {
        !self.candidate.is_implicit || facts.terms > 0
    }

    /// Asks in the background, so that an unavailable sink does not hold the stream up. Never resolves.
    async fn learn_identity(&self) {
        let mut pause = PAUSE_MIN;
        let is_known = self.state.borrow().known.identity.is_some();

        while !is_known && self.ask_identity().await.is_err() {
            back_off(&mut pause).await;
        }
        std::future::pending().await
    }

    async fn ask_identity(&self) -> Result<Option<String>, Obstacle> {
        let identity = self.sink.identity().await.map_err(|error| {
            let sink = self.candidate.sink();
            Obstacle::Sink(unavailable(format!(
                "cannot tell whether [{sink}] is the stream's sink at a new address: {error}"
            )))
        })?;

        self.state.send_modify(|state| state.known.identity.clone_from(&identity));
        Ok(identity)
    }

    /// Reads the record, and adds this relay if it is admitted. Opens a brief connection.
    async fn compare(&self) -> Result<(), Obstacle> {
        let stream = &self.candidate.stream;
        // Only the source in memory has no `Admin`, and it stores nothing.
        let Ok(admin) = self.settings.database_of(&self.settings.stream[stream]).open_admin() else {
            self.state.send_modify(|state| state.stored = Some(state.known.clone()));
            return Ok(());
        };

        let mut pause = PAUSE_MIN;
        let facts = loop {
            let State { known, stored, .. } = self.state.borrow().clone();
            let is_new_term = known.terms > stored.map_or(0, |stored| stored.terms);

            let text = match limited(admin.destinations(stream)).await? {
                StoredDestinations::Found(text) => text,
                StoredDestinations::Absent if !is_new_term => return Ok(()),
                StoredDestinations::Absent => break known,
            };

            let mut record = Record::parse(&text);
            self.require_admission(&record).await?;
            if !self.may_store(&known) {
                return Ok(());
            }

            record.allow(&self.candidate, known.identity.as_deref());
            // The first relay that is admitted stands in for the leader, so that it is compared with the second.
            if is_new_term || !record.has_leader() {
                record.lead(&self.candidate);
            }

            let updated = record.text();
            if updated == text || limited(admin.replace_destinations(stream, &text, &updated)).await? {
                break known;
            }
            if pause > TIMEOUT / 2 {
                return Err(Obstacle::Database(unavailable(
                    "cannot store the stream's sink: its lease is locked".into(),
                )));
            }
            back_off(&mut pause).await;
        };

        self.state.send_modify(|state| state.stored = Some(facts));
        Ok(())
    }

    async fn require_admission(&self, record: &Record) -> Result<(), Obstacle> {
        let mut verdict = record.judge(&self.candidate, None);
        if verdict == Verdict::NeedsIdentity {
            let identity = self.ask_identity().await?;
            verdict = record.judge(&self.candidate, Some(identity.as_deref()));
        }

        let Verdict::Refused { problem, hint } = verdict else {
            self.state.send_modify(|state| state.is_refused = false);
            return Ok(());
        };
        self.state.send_replace(State { is_refused: true, ..State::default() });
        Err(Obstacle::Refusal(refused(format!("{problem}; hint: {hint}"))))
    }
}

async fn limited<T>(request: impl Future<Output = Result<T, SourceError>>) -> Result<T, Obstacle> {
    let timed_out =
        |_| Err(unavailable(format!("cannot read or store the stream's sink: no result within {TIMEOUT:?}")));
    timeout(TIMEOUT, request).await.unwrap_or_else(timed_out).map_err(Obstacle::Database)
}

fn unavailable(message: String) -> SourceError {
    SourceError::new(SourceErrorKind::Unavailable, message)
}

async fn back_off(pause: &mut Duration) {
    sleep(*pause).await;
    *pause = PAUSE_MAX.min(*pause * 2);
}
