//! The queues in one database: the connection that they share, the roster, and this process's declarations in it.
//!
//! The roster is the database's list of consumers. Its guard is an SQL condition that holds until the list changes. A
//! [`Link`] is the connection, and a [`Writer`] writes one consumer's events through it.
//!
//! A declaration is what one process stores about a consumer: its types, topics and policy. The process renews it while it
//! runs.

use super::advice;
use super::ignoring::Ignoring;
use super::targets::Target;
use crate::database::link::Link;
use crate::database::queue::Queue;
use crate::database::version::is_outdated_queue;
use crate::roster::answers::Answers;
use crate::roster::list::Roster;
use crate::roster::write::OwnDeclaration;
use crate::store::policy::Policy;
use crate::store::writer::Writer;
use crate::sync::locked;
use postbox_db::internal::with_causes;
use postbox_engine::{SourceError, SourceErrorKind};
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

const TIMEOUT: Duration = Duration::from_secs(60);
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

/// How long a declaration counts as live without a renewal.
pub const LIFETIME: Duration = Duration::from_secs(30);

/// An idle tenant has no connection, so its declarations are renewed rarely.
pub const TENANT_LIFETIME: Duration = Duration::from_secs(600);

/// A declaration that is not withdrawn expires, so this must not hold up a shutdown.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(1);

/// The log names a consumer whose processes have been stopped for this long. A start or a restart takes less.
const STOPPED_MIN: Duration = Duration::from_secs(120);

pub struct QueuesOptions {
    pub queue: Arc<Queue>,
    /// The name of the database's source.
    pub source: Option<String>,
    /// What this process declares.
    pub own: Vec<OwnDeclaration>,
    /// How far back to look for events that a consumer has ignored.
    pub retention: Duration,
    /// How long the declarations count as live without a renewal.
    pub lifetime: Duration,
    /// For a tenant, the answers that hold for all tenants.
    pub answers: Option<Arc<Answers>>,
}

/// [`QueuesOptions`] describes the first five fields.
pub struct Queues {
    pub(super) queue: Arc<Queue>,
    pub source: Option<String>,
    pub(super) own: Vec<OwnDeclaration>,
    retention: Duration,
    answers: Option<Arc<Answers>>,
    pub(super) ignoring: Ignoring,
    created_at: Instant,
    session: Mutex<Option<Arc<Session>>>,
    state: std::sync::Mutex<State>,
}

pub(super) struct Session {
    pub(super) link: Arc<Link>,
    writers: Mutex<HashMap<String, Arc<Writer>>>,
}

#[derive(Default)]
struct State {
    lifetime: Duration,
    roster: Option<Arc<Roster>>,
    renewed_at: Option<Instant>,
    /// Whether [`Queues::call_briefly`] may use the state connection of a relay in this process.
    may_borrow: bool,
    /// The database has refused every attempt to read the roster.
    is_unreadable: bool,
    /// The subjects of the warnings in the log.
    warned: BTreeSet<String>,
}

impl Queues {
    /// Does not connect.
    pub fn new(QueuesOptions { queue, source, own, retention, lifetime, answers }: QueuesOptions) -> Arc<Queues> {
        let state = State { lifetime, ..State::default() }.into();
        Arc::new(Queues {
            queue,
            source,
            own,
            retention,
            answers,
            ignoring: Ignoring::default(),
            created_at: Instant::now(),
            session: Mutex::default(),
            state,
        })
    }

    /// Runs one call at a time. An error, a timeout or a cancellation closes the connection.
    pub(super) async fn call<T, F: Future<Output = Result<T, SourceError>>>(
        &self,
        work: impl FnOnce(Arc<Session>) -> F,
    ) -> Result<T, SourceError> {
        let mut slot = self.session.lock().await;
        let call = async {
            // A borrowed link is the relay's state connection, which refuses to store events or to run slow statements.
            let session = match slot.take().filter(|session| !session.link.is_closed() && !session.link.is_borrowed()) {
                Some(session) => session,
                None => Session::new(Link::open(&self.queue).await?),
            };

            let result = Box::pin(work(session.clone())).await?;
            *slot = Some(session);
            Ok(result)
        };

        let result = timeout(TIMEOUT, call).await.unwrap_or_else(|_| {
            let message = "the consumer's database does not respond; hint: check the network and the server's load";
            Err(SourceError::new(SourceErrorKind::Unavailable, message))
        });

        if result.is_err() {
            // The next connection may reach a restored database.
            self.state().renewed_at = None;
        }
        result
    }

    pub(super) fn allow_borrowing(&self) {
        self.state().may_borrow = true;
    }

    /// Like [`Queues::call`], for short work that is safe to repeat. Before it opens a connection, it tries the relay's.
    pub(super) async fn call_briefly<T, F: Future<Output = Result<T, SourceError>>>(
        &self,
        work: impl FnOnce(Arc<Session>) -> F + Copy,
    ) -> Result<T, SourceError> {
        let mut slot = self.session.lock().await;
        if slot.is_none() && self.state().may_borrow {
            *slot = Link::borrow_from_relay(&self.queue).map(Session::new);
        }

        // Any error is retried below on a connection of this queue's own. A new declaration, for example, needs one.
        if let Some(session) = slot.take_if(|session| session.link.is_borrowed())
            && let Ok(result) = Box::pin(work(session.clone())).await
        {
            *slot = Some(session);
            return Ok(result);
        }

        drop(slot);
        self.call(work).await
    }

    /// Like [`Queues::call`], for one consumer.
    pub(super) async fn with_writer<T, F: Future<Output = Result<T, SourceError>>>(
        &self,
        target: &Target,
        work: impl FnOnce(Arc<Writer>) -> F,
    ) -> Result<T, SourceError> {
        self.call(|session| async move { work(session.writer(&target.name, &target.policy).await?).await }).await
    }

    /// The roster, which may be some seconds old. Its guard tells whether it still holds.
    pub(super) async fn roster(&self) -> Result<Arc<Roster>, SourceError> {
        // `maintain` refreshes the roster once per interval. The second interval allows for a renewal that is late.
        let is_recent = self.state().renewed_at.is_some_and(|at| at.elapsed() < 2 * RENEWAL_INTERVAL);

        match self.last_roster().filter(|_| is_recent) {
            Some(roster) => Ok(roster),
            None => self.renew().await,
        }
    }

    /// Like [`Queues::roster`], for a relay that may lack the privileges. After a refusal, only a renewal tries again.
    pub(super) async fn roster_if_readable(&self) -> Result<Option<Arc<Roster>>, SourceError> {
        let is_unread = self.last_roster().is_none();
        if is_unread && self.state().is_unreadable {
            return Ok(None);
        }

        match self.roster().await {
            // A refusal after a successful read stays an error, because known consumers would otherwise miss their events.
            Err(error) if is_unread && error.kind == SourceErrorKind::Refused => {
                tracing::warn!("the consumers in the stream's own database get no events: {error}");
                self.state().is_unreadable = true;
                Ok(None)
            }
            roster => roster.map(Some),
        }
    }

    pub(crate) fn last_roster(&self) -> Option<Arc<Roster>> {
        self.state().roster.clone()
    }

    /// Whether `roster` still holds. If not, the next call of [`Queues::roster`] reads it again.
    pub(super) async fn confirm(&self, roster: &Roster) -> Result<bool, SourceError> {
        let is_current = self.call(|session| async move { session.link.is_current(roster).await }).await?;
        if !is_current {
            self.state().renewed_at = None;
        }
        Ok(is_current)
    }

    /// Stores or renews this process's declarations, and reads the roster.
    pub async fn renew(&self) -> Result<Arc<Roster>, SourceError> {
        let renew = |session: Arc<Session>| async move {
            let lifetime = self.state().lifetime;
            let mut roster = session.link.declare(&self.own, lifetime).await?;
            if let Some(answers) = &self.answers
                && answers.share(&session.link, &roster).await?
            {
                roster = session.link.roster().await?;
            }
            let roster = Arc::new(roster);

            let mut state = self.state();
            state.roster = Some(roster.clone());
            state.renewed_at = Some(Instant::now());
            Ok(roster)
        };
        self.call_briefly(renew).await
    }

    /// Renews the declarations, and logs what an operator should know about the consumers.
    pub(super) async fn maintain(&self) {
        let maintained = async {
            let roster = self.renew().await?;
            self.count_ignored().await?;
            self.warn_of(&roster).await
        };

        match maintained.await {
            Ok(()) => {}
            // An idle stream and a standby have no batch whose failure would say so.
            Err(error) if is_outdated_queue(&error) => self.warn_once(format!("waiting for a migration: {error}")),
            // The stream or the receiver reports a database that fails.
            Err(error) => tracing::debug!(error = with_causes(&error), "could not declare the consumers"),
        }
    }

    async fn count_ignored(&self) -> Result<(), SourceError> {
        if !self.ignoring.has_counts() {
            return Ok(());
        }
        self.call_briefly(|session| async move { self.ignoring.flush(&session.link).await }).await
    }

    async fn warn_of(&self, roster: &Roster) -> Result<(), SourceError> {
        for consumer in &roster.consumers {
            let name = &consumer.name;
            let is_own = self.own.iter().any(|own| own.consumer == *name);

            // A rename matters only while this process or a worker still uses the old name.
            if let Some(new_name) = consumer.renamed_to.as_ref().filter(|_| is_own || consumer.has_live_worker) {
                self.warn_once(advice::renamed(name, new_name).to_string());
            }

            // The consumer may start together with this process, as it does under `postbox run`.
            let recently = roster.now - STOPPED_MIN.as_micros() as i64;
            let has_run_recently = consumer.declarations.iter().any(|it| it.live_until > recently);
            if consumer.is_stopped() && !has_run_recently && self.created_at.elapsed() > STOPPED_MIN {
                self.warn_once(advice::stopped(name).to_string());
            }
            if let Some(advice) = advice::dropped_topics(consumer) {
                self.warn_once(advice.to_string());
            }

            // For each new list, `passed_over` counts the events of those types that the consumer ignored earlier. A
            // retired consumer was removed, renamed or unsubscribed, and wants none.
            let has_new_types = self.state().warned.insert(format!("{name}: {:?}", consumer.event_types()));
            if has_new_types && !consumer.is_retired() {
                let count =
                    |session: Arc<Session>| async move { session.link.passed_over(consumer, self.retention).await };
                // The query can be slow, so it is not repeated.
                let counts = self.call(count).await.inspect_err(|error| {
                    tracing::warn!(%error, "could not look for events that {name} has ignored; hint: run `postbox check`");
                })?;
                if let Some(advice) = advice::ignored_events(consumer, &counts) {
                    tracing::warn!("{advice}");
                }
            }
        }
        Ok(())
    }

    pub(super) fn warn_once(&self, warning: String) {
        if self.state().warned.insert(warning.clone()) {
            tracing::warn!("{warning}");
        }
    }

    /// Ends this process's declarations now, so that the application's next release need not wait until they expire.
    pub async fn withdraw(&self) {
        // A send can still renew the declarations through `roster`. With a lifetime of zero, that does not revive them.
        self.state().lifetime = Duration::ZERO;

        if !self.own.is_empty() && self.last_roster().is_some_and(|roster| roster.has_queue()) {
            let withdraw = self.call_briefly(|session| async move { session.link.withdraw(&self.own).await });
            let _ = timeout(WITHDRAWAL_TIMEOUT, withdraw).await;
        }
        let _ = timeout(WITHDRAWAL_TIMEOUT, Box::pin(self.count_ignored())).await;
    }

    /// Closes the connection, unless it is the relay's.
    pub async fn disconnect(&self) {
        let session = self.session.lock().await.take_if(|session| !session.link.is_borrowed());
        let link = session.map(|session| session.link.clone());

        if let Some(link) = link.and_then(Arc::into_inner) {
            link.close().await;
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }
}

impl Session {
    fn new(link: Arc<Link>) -> Arc<Session> {
        Arc::new(Session { link, writers: Mutex::default() })
    }

    pub(super) async fn writer(&self, consumer: &str, policy: &Policy) -> Result<Arc<Writer>, SourceError> {
        let mut writers = self.writers.lock().await;
        if let Some(writer) = writers.get(consumer).filter(|writer| writer.policy == *policy) {
            return Ok(writer.clone());
        }

        let writer = Arc::new(Box::pin(Writer::open(&self.link, consumer, policy)).await?);
        writers.insert(consumer.into(), writer.clone());
        Ok(writer)
    }
}
