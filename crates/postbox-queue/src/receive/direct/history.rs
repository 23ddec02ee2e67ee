//! Reads the published events that postbox's own outbox retains, for a consumer that lacks some of them.
//!
//! The roster is the database's list of consumers, and a `Target` is one of them with its topics and policy. A declaration is
//! what one process has stored about a consumer. It `is_configured` if it comes from a file or from `--consumer`. The inbox
//! is the table of event ids by which a consumer drops duplicates.

use super::due_order::DueOrder;
use crate::database::link::{Link, PAGE_SHRINK_FACTOR};
use crate::receive::decode::is_heartbeat;
use crate::receive::stream::{Outbox, StreamOptions};
use crate::receive::targets::Target;
use crate::roster::consumer::{MAIN_STREAM, StoredConsumer, topic_matches};
use crate::roster::declaration::{Declaration, Names};
use crate::roster::list::Roster;
use crate::store::event::QueueEvent;
use crate::store::policy::Policy;
use crate::store::receipts::Receipt;
use crate::store::writer::Writer;
use postbox_db::internal::admin::Admin;
use postbox_db::internal::admin::acts::{Moment, Selection};
use postbox_engine::{Event, Message, Route, SourceError, SourceErrorKind};
use std::collections::{HashMap, HashSet};
use std::hash::Hash;
use std::sync::Arc;
use uuid::Uuid;

/// The most events that one transaction stores. The stream may have to wait for that transaction.
const PAGE_EVENTS: usize = 500;

/// A consumer must get the events that commit after its declaration, but the outbox has only the time of the write. This
/// margin covers the difference. A wider one would deliver more events from before the declaration.
const COMMIT_MARGIN_US: i64 = 1_000_000;

/// The events are routed as for their first delivery, without the mark of a replay.
const IS_REPLAY: bool = false;

/// A published event, without its content.
#[derive(Clone, Copy)]
struct Entry {
    /// The id by which consumers know it.
    id: Uuid,
    /// A hash of its aggregate.
    key: u64,
    /// In microseconds since the Unix epoch.
    written_at: i64,
    /// When it was written or, if it is one of the given timers, when it was due.
    counts_from: i64,
    /// Whether the consumer lists its type.
    is_listed: bool,
    is_delayed: bool,
    row_id: i64,
    /// The event's id in the outbox, which differs from `id` for some tenants.
    outbox_event_id: Uuid,
}

/// The events that a consumer has missed, because the stream has delivered them elsewhere.
#[derive(Default)]
pub struct Owed {
    /// The number of those whose types it lists.
    pub events: usize,
    /// How many of those would come after a newer event of their aggregate.
    pub(crate) late: usize,
    /// The events of other types are included, because the consumer may want them later.
    entries: Vec<Entry>,
}

pub struct History {
    pub(super) stream: Arc<StreamOptions>,
    route: Route,
    pub(super) admin: Arc<dyn Admin>,
    /// The connection to the outbox's database.
    pub(crate) link: Arc<Link>,
}

impl History {
    pub async fn open(outbox: &Outbox) -> Result<History, SourceError> {
        let link = Link::open(&outbox.queue).await?;
        let admin = (outbox.open_admin)()?;

        Ok(History { stream: outbox.stream.clone(), route: outbox.route.clone(), admin, link })
    }

    pub(super) async fn has_run(&self) -> Result<bool, SourceError> {
        Ok(self.outbox_streams().await?.contains(&self.stream.name))
    }

    /// The streams that have read this outbox.
    async fn outbox_streams(&self) -> Result<HashSet<String>, SourceError> {
        Ok(self.admin.poll_status().await?.into_iter().map(|shard| shard.stream).collect())
    }

    /// The event as the consumer would have got it, or `None` if it has another topic.
    pub(crate) fn decode(&self, event: &Event, target: &Target) -> Result<Option<QueueEvent>, SourceError> {
        if is_heartbeat(event.aggregate_type(), event.event_type()) {
            return Ok(None);
        }

        let message = self.message(event)?.filter(|message| target.wants(message));
        Ok(message.map(|message| target.decode(&message)))
    }

    fn message(&self, event: &Event) -> Result<Option<Message>, SourceError> {
        self.route.message(event, IS_REPLAY).map_err(|error| {
            let id = Uuid::from_bytes(event.event_id());
            SourceError::new(SourceErrorKind::Refused, format!("cannot route the past event {id}: {error}"))
        })
    }

    /// Fails unless the outbox alone has every event from the consumer's last arrival on, so that [`History::owed`] finds all.
    pub(crate) async fn require_retained(&self, consumer: &StoredConsumer, now: i64) -> Result<(), SourceError> {
        let queue = &self.link.queue;
        let read_last = format!(
            "SELECT {accepted_at}
             FROM {schema}.inbox
             WHERE {own_rows}",
            accepted_at = queue.dialect.micros("max(accepted_at)"),
            schema = queue.schema,
            own_rows = queue.consumers_sql(Some(&consumer.name)),
        );
        let received_at = self.link.query("find the last arrival", read_last).await?[0].micros(0)?;
        let declared_at = consumer.declarations.iter().map(|declaration| declaration.first_at).min();

        self.link.require_history(received_at.max(declared_at).unwrap_or_default(), now, 0, None).await
    }

    /// The selected events that have the consumer's topics, in the order of their delivery. `selects` gets each one's
    /// topic and time. That is the time in `timers` for the events that it has.
    async fn list(
        &self,
        target: &Target,
        selection: &Selection,
        timers: &HashMap<Uuid, i64>,
        selects: impl Fn(&str, i64) -> bool + Sync,
    ) -> Result<Vec<Entry>, SourceError> {
        let mut entries = Vec::new();
        let mut visit = |event: &Event, written_at: Option<i64>| {
            let Ok(Some(message)) = self.route.message(event, IS_REPLAY) else { return };
            let written_at = written_at.unwrap_or_default();
            let counts_from = timers.get(&Uuid::from_bytes(event.event_id())).copied().unwrap_or(written_at);

            // `has_topic` also tries the topics that other declarations' routes give the event.
            let is_wanted = target.wants(&message) && target.has_topic(&message, |topic| selects(topic, counts_from));
            if is_wanted && !is_heartbeat(event.aggregate_type(), event.event_type()) {
                entries.push(Entry {
                    id: message.id_text().parse().expect("a message's id is a UUID"),
                    key: event.key(),
                    written_at,
                    counts_from,
                    is_listed: is_listed(target, event),
                    is_delayed: false,
                    row_id: event.id(),
                    outbox_event_id: Uuid::from_bytes(event.event_id()),
                });
            }
        };

        // A stream that has never run has published nothing.
        if self.has_run().await? {
            self.admin.scan(&self.stream.name, selection, &mut visit).await?;
        }

        // MySQL's scan is in order, and gives every row the id 0.
        entries.sort_by_key(|entry| entry.row_id);

        let rows = Vec::from_iter(entries.iter().map(|entry| (entry.row_id, entry.outbox_event_id)));
        Ok(in_due_order(entries, &self.link.due_times(&rows).await?))
    }

    /// Takes some entries from the front, and returns their events. Those that retention has removed are left out.
    async fn next_page(&self, entries: &mut &[Entry], target: &Target) -> Result<Vec<QueueEvent>, SourceError> {
        let mut ids =
            Vec::from_iter(entries.iter().take(PAGE_EVENTS).map(|entry| (entry.row_id, entry.outbox_event_id)));
        let events = loop {
            match self.link.outbox_events(&ids).await? {
                Some(events) => break events,
                None => ids.truncate(ids.len().div_ceil(PAGE_SHRINK_FACTOR)),
            }
        };
        *entries = &entries[ids.len()..];

        let mut decoded = Vec::new();
        for event in &events {
            decoded.extend(self.message(event)?.map(|message| target.decode(&message)));
        }
        Ok(decoded)
    }

    /// The events of `main` that were written while a declaration asked for them, and that have never arrived. A timer
    /// counts from its due time.
    pub async fn owed(&self, consumer: &StoredConsumer, roster: &Roster) -> Result<Owed, SourceError> {
        let declared_at = consumer.declarations.iter().map(|declaration| declaration.first_at).min();
        let Some(declared_at) = declared_at.filter(|_| consumer.gets(MAIN_STREAM) && keeps_ids(consumer)) else {
            return Ok(Owed::default());
        };

        // Ids from before `retained_from` or the horizon may have expired, so their absence from the inbox proves nothing.
        // `moved_at` is when an operator last moved the consumer's position on purpose, or when its events got other ids.
        let memory = self.link.memory(&consumer.name).await?;
        let since = (declared_at - COMMIT_MARGIN_US).max(memory.retained_from).max(memory.moved_at);
        let since = since.max(self.link.horizon(&consumer.name).await?.unwrap_or_default());

        let (timers, first_written_at) = self.link.timers_due_since(since).await?;
        let selection = Selection { since: Some(Moment::At(first_written_at)), ..Selection::default() };

        let target = Target::stored(&self.stream, consumer, roster)?;
        let streams = self.outbox_streams().await?;

        // An event within the margin predates every declaration, so it counts as written at the time of the first.
        let is_owed =
            |topic: &str, time: i64| time >= since && was_declared(consumer, &streams, topic, time.max(declared_at));
        let mut entries = self.list(&target, &selection, &timers, is_owed).await?;

        // Here, a receipt says that the consumer has applied, queued or ignored an event.
        let event_ids = Vec::from_iter(entries.iter().map(|entry| entry.id));
        let receipts = self.link.receipts(&consumer.name, &event_ids).await?;

        // A consumer that has received anything was served from its start, so the margin has nothing for it.
        let owed_from = if receipts.is_empty() { since } else { declared_at };
        let is_missing = |entry: &Entry| entry.counts_from >= owed_from && !receipts.contains_key(&entry.id);

        // The missing events go to the end of the queue, and so also follow the queued ones. A delayed event does not
        // count, because a relay sends it when it is due, whichever other events it has read by then.
        let has_come = |entry: &Entry| receipts.get(&entry.id).is_some_and(|receipt| *receipt != Receipt::Ignored);
        let compared = entries.iter().filter(|entry| entry.is_listed && (is_missing(entry) || has_come(entry)));
        let late = count_late(compared.filter(|entry| !entry.is_delayed).map(|entry| (entry.key, has_come(entry))));
        let late = if consumer.is_unordered { 0 } else { late };

        entries.retain(is_missing);
        Ok(Owed { events: entries.iter().filter(|entry| entry.is_listed).count(), late, entries })
    }

    /// Adds what [`History::owed`] finds to the end of the consumer's queue, and returns it.
    pub(crate) async fn catch_up(&self, consumer: &StoredConsumer, roster: &Roster) -> Result<Owed, SourceError> {
        let owed = self.owed(consumer, roster).await?;
        let target = Target::stored(&self.stream, consumer, roster)?;

        let mut rest = &owed.entries[..];
        while !rest.is_empty() {
            let page = self.next_page(&mut rest, &target).await?;
            store(&self.link, &target, &page).await?;
        }
        Ok(owed)
    }
}

/// Sequence order needs every number, whatever its event's type.
pub(crate) fn is_listed(target: &Target, event: &Event) -> bool {
    let types = target.policy.event_types.as_ref().filter(|_| !target.policy.requires_sequence);

    types.is_none_or(|types| types.iter().any(|name| name == event.event_type()))
}

fn in_due_order(entries: Vec<Entry>, due_times: &HashMap<Uuid, i64>) -> Vec<Entry> {
    let mut order = DueOrder::new();

    for entry in entries {
        let due_at = due_times.get(&entry.outbox_event_id).copied();
        order.push(Entry { is_delayed: due_at.is_some(), ..entry }, entry.key, entry.written_at, due_at);
    }

    order.release_until(i64::MAX);
    order.ready
}

/// How many events would come after a newer one of their aggregate. Each item has an event's aggregate, and whether the
/// event has already come. The items are in the events' right order.
pub(crate) fn count_late<K: Eq + Hash>(events: impl DoubleEndedIterator<Item = (K, bool)>) -> usize {
    let mut overtaken = HashSet::new();
    let mut late = 0;

    for (aggregate, has_come) in events.rev() {
        if has_come {
            overtaken.insert(aggregate);
        } else {
            late += usize::from(overtaken.contains(&aggregate));
        }
    }
    late
}

/// Adds past events to a consumer's queue, whatever its size.
async fn store(link: &Arc<Link>, target: &Target, events: &[QueueEvent]) -> Result<(), SourceError> {
    // The write depends on no unchanged roster, no receiver's lease and no position in a broker.
    let writer = Writer::open(link, &target.name, &Policy { guard: None, ..target.policy.clone() }).await?;
    if Box::pin(writer.store(None, None, events)).await? {
        return Ok(());
    }

    let problem = format!("consumer {} has lost its rows; hint: run `postbox repair`", target.name);
    Err(SourceError::new(SourceErrorKind::Refused, problem))
}

/// Whether the consumer's inbox is known to have each event under the outbox's id. Otherwise it would drop no duplicate.
pub fn keeps_ids(consumer: &StoredConsumer) -> bool {
    consumer.declarations.iter().all(|declaration| !declaration.options.changes_ids)
}

/// Whether a declaration that was in force at `time` asked for this topic from one of the outbox's `streams`. Another stream
/// than `main` counts too, because it may have been behind `main` when it stopped.
fn was_declared(consumer: &StoredConsumer, streams: &HashSet<String>, topic: &str, time: i64) -> bool {
    let mut current = consumer.declarations.iter().filter(|declaration| declaration.first_at <= time);
    let had_file = current.clone().any(|declaration| declaration.kind.is_configured());

    current.any(|Declaration { kind, options, .. }| match &options.topics {
        _ if kind.is_configured() && !options.streams.iter().any(|name| streams.contains(name)) => false,
        Names::Only(patterns) => patterns.iter().any(|pattern| topic_matches(pattern, topic)),
        // Without topics, a configuration asks for all. Any other declaration leaves that to a configuration, if there is one.
        Names::Unset => kind.is_configured() || !had_file,
        Names::All => true,
    })
}
