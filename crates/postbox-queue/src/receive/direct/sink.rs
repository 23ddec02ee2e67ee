//! Delivers a stream straight into consumers' queues, for `sink = "queue"` and for a stream without a sink.
//!
//! The consumers are those that the stream's database lists, and those that the file has in other databases. The statement
//! that stores a batch also tests that the list is unchanged. So a consumer gets every event that commits after its
//! declaration, whichever relay has the lease, and whenever that relay started.
//!
//! That list is the roster, its test is the guard, and a `Target` is one consumer. A declaration is what a process has stored
//! about a consumer. A `Capacity` enforces a queue's size limit.

use crate::receive::capacity::{Capacity, full_message};
use crate::receive::decode::is_heartbeat;
use crate::receive::ignoring::Batch;
use crate::receive::queues::{Queues, Session};
use crate::receive::stream::StreamOptions;
use crate::receive::targets::{Target, targets};
use crate::roster::consumer::MAIN_STREAM;
use crate::roster::list::Roster;
use crate::store::event::{Outcome, QueueEvent};
use crate::store::together::{Share, store_shares};
use async_trait::async_trait;
use postbox_db::internal::with_causes;
use postbox_engine::{Limits, Message, SendError, SendErrorKind, Sink, SourceError};
use postbox_sinks::connector::{Connector, Destinations, Diagnosis};
use postbox_sinks::internal::receive::BATCH_BYTES;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

const NO_SUBSCRIBER: &str = "no consumer has subscribed, so events wait in the outbox; hint: start a program that has \
    a `Consumer`, or run `postbox consumers add NAME`; if the queue is missing, run `postbox setup` first; to \
    print the events instead, set sink = \"stdout\" under [stream.main]";
const ROW_DELETED: &str = "the consumer's row was deleted; hint: run `postbox repair`";

/// The wait before an event is tried again whose topic has no consumer.
const UNSUBSCRIBED_BACKOFF: Duration = Duration::from_secs(5);

/// A program often publishes just before its consumers start. For this long, the first batch waits without an error.
const FIRST_CONSUMER_WAIT: Duration = Duration::from_secs(3);
/// The time between two looks at the list of consumers during that wait.
const CONSUMER_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A second batch in flight could overtake the first.
const LIMITS: Limits = Limits { batch_max: 4096, bytes_max: BATCH_BYTES, in_flight_max: 1, keeps_key_order: true };

pub(super) type Outcomes = Vec<Result<(), SendError>>;

pub(super) struct QueueSink {
    stream: Arc<StreamOptions>,
    /// The stream's own comes first, if that can have a queue.
    databases: Vec<Arc<Queues>>,
    /// Whether another sink takes every event too, so that an event needs no consumer.
    is_secondary: bool,
    /// When the sink got its first batch.
    first_send_at: OnceLock<Instant>,
    /// By source and consumer.
    capacities: Mutex<HashMap<(Option<String>, String), Capacity>>,
}

/// One database's share of a batch.
struct Delivery<'a> {
    queues: &'a Queues,
    roster: Arc<Roster>,
    batches: Vec<Batch>,
}

#[derive(Clone, Copy, PartialEq)]
enum Stored {
    All,
    GuardFailed,
    /// A consumer was renamed, or has lost a row.
    RowMissing,
}

impl QueueSink {
    /// Does not connect.
    pub(super) fn new(stream: Arc<StreamOptions>, databases: Vec<Arc<Queues>>, is_secondary: bool) -> QueueSink {
        QueueSink { stream, databases, is_secondary, first_send_at: OnceLock::new(), capacities: Mutex::default() }
    }

    /// An error concerns the whole batch.
    pub(super) async fn fill(&self, batch: &[Message]) -> Result<Outcomes, SendError> {
        loop {
            if let Some(outcomes) = Box::pin(self.try_fill(batch)).await? {
                return Ok(outcomes);
            }
        }
    }

    /// `None` if a list of consumers has changed. Each queue drops duplicates, so the whole batch can be sent again.
    async fn try_fill(&self, batch: &[Message]) -> Result<Option<Outcomes>, SendError> {
        let mut deliveries = self.deliveries().await.map_err(unavailable)?;
        let has_consumers = deliveries.iter().any(|delivery| !delivery.batches.is_empty());

        if let Some(first) = deliveries.first().filter(|first| !has_consumers && self.awaits_consumers(&first.roster)) {
            tokio::time::sleep(CONSUMER_POLL_INTERVAL).await;
            first.queues.renew().await.map_err(unavailable)?;
            return Ok(None);
        }

        let outcomes = if self.is_secondary {
            Vec::from_iter(batch.iter().map(|message| add_secondary(message, &mut deliveries)))
        } else {
            distribute(batch, &mut deliveries)
        };

        // Even an empty delivery confirms its roster, because a consumer may have been added since it was read.
        for delivery in &mut deliveries {
            if !Box::pin(self.store(delivery)).await? {
                return Ok(None);
            }
        }

        let own = deliveries.first().filter(|first| self.has_subscribers_in(first));
        if let Some(own) = own
            && !store_for_future(own, batch, &outcomes).await.map_err(unavailable)?
        {
            return Ok(None);
        }

        if has_consumers || self.is_secondary {
            Ok(Some(outcomes))
        } else {
            Err(SendError::new(SendErrorKind::Unavailable, NO_SUBSCRIBER))
        }
    }

    /// Whether the application is probably still starting its first consumer.
    fn awaits_consumers(&self, roster: &Roster) -> bool {
        let first_send_at = self.first_send_at.get_or_init(Instant::now);

        roster.has_queue() && !self.is_secondary && first_send_at.elapsed() < FIRST_CONSUMER_WAIT
    }

    /// Whether the stream delivers to consumers in this database, and further ones can subscribe there.
    fn has_subscribers_in(&self, delivery: &Delivery<'_>) -> bool {
        self.stream.name == MAIN_STREAM && delivery.queues.source == self.stream.source && !delivery.batches.is_empty()
    }

    /// An empty delivery for each database.
    async fn deliveries(&self) -> Result<Vec<Delivery<'_>>, SourceError> {
        let mut deliveries = Vec::new();

        for queues in &self.databases {
            // A relay whose file has all its consumers in other databases, or that prints, needs no privileges on this queue.
            let is_optional = queues.own.is_empty() && self.databases.len() > 1 || self.is_secondary;
            let roster = if is_optional { queues.roster_if_readable().await? } else { Some(queues.roster().await?) };
            let Some(roster) = roster.filter(|roster| roster.has_queue() || !self.is_secondary) else {
                queues.disconnect().await;
                continue;
            };

            let targets = targets(&self.stream, queues.source.as_deref(), &roster)?;
            let batches = targets.into_iter().map(|target| (target, Vec::new())).collect();
            deliveries.push(Delivery { queues, roster, batches });
        }
        Ok(deliveries)
    }

    /// Returns false if the database's list has changed.
    async fn store(&self, Delivery { queues, roster, batches }: &mut Delivery<'_>) -> Result<bool, SendError> {
        let queues = *queues;
        let roster = &**roster;

        let unseparated = &mut *batches;
        let separate =
            |session: Arc<Session>| async move { queues.ignoring.separate(&session.link, roster, unseparated).await };
        let separated = queues.call(separate).await.map_err(unavailable)?;

        let mut filled = Vec::new();
        for (target, events) in batches.iter_mut().filter(|(_, events)| !events.is_empty()) {
            filled.push((&*target, Vec::from_iter(events.drain(..).map(Arc::unwrap_or_clone))));
        }

        if let Some(problem) = self.reserve(queues, roster, &filled).await.map_err(unavailable)? {
            let is_current = queues.confirm(roster).await.map_err(unavailable)?;
            return if is_current { Err(SendError::new(SendErrorKind::Unavailable, problem)) } else { Ok(false) };
        }

        let filled = &filled;
        let store = |session: Arc<Session>| async move {
            let mut shares = Vec::new();
            for (target, events) in filled {
                shares.push(Share { writer: session.writer(&target.name, &target.policy).await?, events });
            }

            let Some(refused) = store_shares(shares).await? else { return Ok(Stored::All) };
            Ok(if session.link.can_receive(&refused).await? { Stored::GuardFailed } else { Stored::RowMissing })
        };
        let stored = queues.call(store).await.map_err(unavailable)?;

        // A stored batch has tested the roster's guard, which saves a query.
        let has_passed_guard = stored == Stored::All && !filled.is_empty();
        if !has_passed_guard && !queues.confirm(roster).await.map_err(unavailable)? {
            return Ok(false);
        }

        match stored {
            Stored::All => queues.ignoring.confirm(separated),
            Stored::GuardFailed => return Ok(false), // a late heartbeat has made it hold again
            Stored::RowMissing => return Err(SendError::new(SendErrorKind::Unavailable, ROW_DELETED)),
        }
        Ok(true)
    }

    /// Counts the events towards their queues' limits. Returns the message for a queue that is full.
    ///
    /// A queue beside the stream's outbox has no limit. Its events would wait on the same disk, and hold up every other consumer.
    async fn reserve(
        &self,
        queues: &Queues,
        roster: &Roster,
        batches: &[(&Target, Vec<QueueEvent>)],
    ) -> Result<Option<String>, SourceError> {
        if queues.source == self.stream.source {
            return Ok(None);
        }

        // A consumer that waits for an answer must not pause the others.
        let may_run = |target: &Target| roster.get(&target.name).is_none_or(|stored| stored.may_replace.is_none());
        let mut capacities = self.capacities.lock().await;

        for (target, events) in batches.iter().filter(|(target, _)| may_run(target)) {
            let capacity = capacities.entry((queues.source.clone(), target.name.clone())).or_default();
            if !capacity.is_left(queues, target).await? {
                return Ok(Some(full_message(&target.name, target.settings.events_max)));
            }
            capacity.add(events.len());
        }
        Ok(None)
    }
}

/// Stores the delivered events of new types for future consumers. Returns false if the list has changed.
///
/// A new consumer either finds these events when it starts, or is in the list that this function confirms afterwards.
async fn store_for_future(own: &Delivery<'_>, batch: &[Message], outcomes: &Outcomes) -> Result<bool, SourceError> {
    let delivered = batch.iter().zip(outcomes).filter(|(message, outcome)| outcome.is_ok() && is_event(message));
    let delivered = Vec::from_iter(delivered.map(|(message, _)| message));

    let mut types = BTreeSet::new();
    types.extend(delivered.iter().map(|message| message.event.event_type()));

    let store = |session: Arc<Session>| async move {
        let new_types = session.link.new_types(types).await?;
        let of_new_types = delivered.into_iter().filter(|message| new_types.contains(message.event.event_type()));

        let future = Target::future();
        let events = Vec::from_iter(of_new_types.map(|message| future.decode(message)));
        session.link.store_for_future(&events).await?;
        Ok(events.is_empty())
    };
    Ok(own.queues.call(store).await? || own.queues.confirm(&own.roster).await?)
}

/// Whether a queue may get this message. It would take a dead letter for its event.
fn is_event(message: &Message) -> bool {
    let event = &message.event;

    !is_heartbeat(event.aggregate_type(), event.event_type()) && message.headers.get("dead-attempts").is_none()
}

/// Adds a message to the batches of the consumers that want it. If it cannot be decoded, it is dead in their queues.
fn add_secondary(message: &Message, deliveries: &mut [Delivery<'_>]) -> Result<(), SendError> {
    if is_event(message) {
        for (events, event) in decode_for_each(message, deliveries) {
            events.push(event);
        }
    }
    Ok(())
}

/// The batch of each consumer that wants the message, and its event. Most consumers decode alike, and share one event.
fn decode_for_each<'a>(
    message: &Message,
    deliveries: &'a mut [Delivery<'_>],
) -> Vec<(&'a mut Vec<Arc<QueueEvent>>, Arc<QueueEvent>)> {
    let batches = deliveries.iter_mut().flat_map(|delivery| &mut delivery.batches);
    let mut previous: Option<(&Target, Arc<QueueEvent>)> = None;
    let mut decoded = Vec::new();

    for (target, events) in batches.filter(|(target, _)| target.wants(message)) {
        let event = match previous {
            Some((other, event)) if other.settings.decodes_like(&target.settings) => event,
            _ => Arc::new(target.decode(message)),
        };

        decoded.push((events, event.clone()));
        previous = Some((target, event));
    }
    decoded
}

/// Adds each message to the batches of the consumers that want it.
fn distribute(batch: &[Message], deliveries: &mut [Delivery<'_>]) -> Outcomes {
    let mut failed_keys = HashSet::new();

    let admit = |message: &Message| {
        let key = message.event.key();
        if failed_keys.contains(&key) {
            return Err(SendError::new(SendErrorKind::Behind, "an earlier event of the aggregate failed"));
        }

        let outcome = add(message, deliveries);
        if outcome.is_err() {
            failed_keys.insert(key);
        }
        outcome
    };
    batch.iter().map(admit).collect()
}

/// A message that any consumer cannot decode is dead in the stream, whose retry decodes it again.
fn add(message: &Message, deliveries: &mut [Delivery<'_>]) -> Result<(), SendError> {
    if is_heartbeat(message.event.aggregate_type(), message.event.event_type()) {
        return Ok(());
    }

    let decoded = decode_for_each(message, deliveries);
    for (_, event) in &decoded {
        if let Outcome::Undecodable(error) = &event.outcome {
            return Err(SendError::new(SendErrorKind::Rejected, error.clone()));
        }
    }

    // Reporting success would lose an event that nobody has stored. It is retried instead, and uses no attempt.
    if decoded.is_empty() {
        return Err(unread_topic(&message.destination));
    }
    for (events, event) in decoded {
        events.push(event);
    }
    Ok(())
}

fn unread_topic(topic: &str) -> SendError {
    let message = format!(
        "no consumer receives the topic {topic:?}; hint: add it to the `topics` of one, or add a route with ignore = true"
    );
    SendError { retry_after: Some(UNSUBSCRIBED_BACKOFF), ..SendError::new(SendErrorKind::PlaceUnavailable, message) }
}

pub(super) fn unavailable(error: SourceError) -> SendError {
    SendError::new(SendErrorKind::Unavailable, format!("cannot store in a consumer's queue: {}", with_causes(&error)))
}

impl Sink for QueueSink {
    fn limits(&self) -> Limits {
        LIMITS
    }

    async fn send(&self, batch: &[Message]) -> Outcomes {
        self.fill(batch).await.unwrap_or_else(|error| vec![Err(error); batch.len()])
    }

    async fn check(&self) -> Result<(), SendError> {
        for Delivery { queues, batches, .. } in Box::pin(self.deliveries()).await.map_err(unavailable)? {
            for (target, _) in &batches {
                Box::pin(queues.with_writer(target, |_| async { Ok(()) })).await.map_err(unavailable)?;
            }
        }
        Ok(())
    }
}

#[async_trait]
impl Connector for QueueSink {
    fn validate_dead_letter_destination(&self, _: &str) -> Result<(), String> {
        Err("a queue would take a dead letter for its event; hint: remove the key".into())
    }

    /// Does not connect, which would declare the consumers. `postbox check` has added the stored ones to the settings.
    async fn diagnose(&self, destinations: &Destinations<'_>) -> Vec<Diagnosis> {
        let consumers = Vec::from_iter(self.stream.consumers_fed());
        // That is the usual state between `postbox setup` and an application's first start.
        if consumers.is_empty() && self.stream.sink_is_implicit {
            return vec![Diagnosis::warning(NO_SUBSCRIBER)];
        }
        if consumers.is_empty() {
            return vec![Diagnosis::failed(NO_SUBSCRIBER)];
        }

        // By default, heartbeats have the topic `postbox`. They need no consumer.
        let is_read = |topic: &str| topic == "postbox" || consumers.iter().any(|(_, it)| it.may_receive(topic));
        let unread = destinations.fixed.iter().filter(|topic| !is_read(topic));
        let problems = unread.map(|topic| Diagnosis::failed(unread_topic(topic)));
        std::iter::once(Diagnosis::passed(format!("consumers: {}", consumers.len()))).chain(problems).collect()
    }
}
