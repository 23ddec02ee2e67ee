//! Compares the events that a stream counts as published with what its destination, or a consumer's inbox, holds.
//!
//! The checkpoint decides only which events are still pending. Every other event must be found. The source is read first,
//! so whatever it lists was acknowledged before the destination is read.
//!
//! The checkpoint is the stream's saved position. An `Expiry` says which events the target may have deleted by design, so
//! that their absence proves nothing.

use super::error::{Error, ErrorKind};
use super::operations::OperationRequest;
use super::sources::Service;
use crate::config::ReceiveSettings;
use crate::streams;
use postbox_engine::internal::swap_event_id;
use postbox_engine::{Event, Route, SourceErrorKind};
use postbox_queue::internal::{Link, Queue, advice};
use postbox_sinks::connector::Connector;
use postbox_sinks::internal::{ExpectedEvent, Expiry, Search};
use postbox_sources::Location;
use postbox_sources::acts::{Counts, Moment, PIECE, Selection, Verb};
use postbox_sources::admin::{Admin, Filter};
use postbox_sources::internal::{Inbox, open_inbox};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use uuid::Uuid;

/// The states of a replay that may yet deliver an event, or on which an operator has to decide.
const UNFINISHED: [&str; 5] = ["replay", "retry", "waiting", "delayed", "dead"];

pub(crate) struct ReconcileRequest {
    pub(crate) since: Option<Moment>,
    pub(crate) until: Option<Moment>,
    /// Only the events for these topics, unless it is empty.
    pub(crate) topics: Vec<String>,
    /// The inbox and the consumer to compare with, instead of the destination.
    pub(crate) inbox: Option<(Location, String)>,
    /// The consumer's configuration, which says what it receives.
    pub(crate) consumer: Option<ReceiveSettings>,
}

impl ReconcileRequest {
    fn covers(&self, topic: &str) -> bool {
        match &self.topics[..] {
            [] => self.consumer.as_ref().is_none_or(|consumer| consumer.may_receive(topic)),
            topics => topics.iter().any(|wanted| wanted == topic),
        }
    }
}

/// Counts that another task may read while a comparison runs.
#[derive(Default)]
pub(crate) struct ReconcileProgress {
    pub(crate) listed: AtomicU64,
    pub(crate) found: Arc<AtomicU64>,
}

/// The result for one stream.
#[derive(Default)]
pub(crate) struct Reconciliation {
    pub(crate) stream: String,
    /// The events that should have arrived.
    pub(crate) expected: u64,
    pub(crate) found: u64,
    /// By topic, oldest first.
    pub(crate) missing: BTreeMap<Arc<str>, Vec<ExpectedEvent>>,
    /// The number of events whose absence proves nothing, by the reason. Zero if the source cannot even list them.
    pub(crate) unverifiable: BTreeMap<String, u64>,
    /// The events that need not have arrived, by state.
    pub(crate) excluded: Counts,
    /// The events that the consumer has received, but ignored because of their type.
    pub(crate) ignored: u64,
    /// A likely mistake in the request.
    pub(crate) warning: Option<String>,
}

impl Reconciliation {
    pub(crate) fn missing_count(&self) -> usize {
        self.missing.values().map(Vec::len).sum()
    }

    fn exclude(&mut self, state: &str) {
        *self.excluded.entry(state.into()).or_default() += 1;
    }

    fn cannot_verify(&mut self, reason: &str, events: u64) {
        *self.unverifiable.entry(reason.into()).or_default() += events;
    }
}

/// Where events are looked for.
enum Target<'a> {
    Sink(&'a dyn Connector),
    Inbox { inbox: Box<dyn Inbox>, consumer: &'a str, expiry: Expiry, queue: Option<Arc<Link>> },
}

impl Service {
    pub(crate) async fn reconcile(
        &self,
        name: &str,
        request: &ReconcileRequest,
        progress: &ReconcileProgress,
    ) -> Result<Reconciliation, Error> {
        let Some(stream) = self.settings.stream.get(name) else {
            let known = Vec::from_iter(self.settings.stream.keys().cloned()).join(", ");
            return Err(Error::invalid(format!("stream {name} is not configured"), format!("name one of {known}")));
        };

        let key = name.to_owned();
        let built = self.blocking(move |settings| streams::sink_and_route(settings, &key)).await;
        let (sink, route) =
            built.map_err(|failure| Error { kind: ErrorKind::Invalid, message: failure.what, hint: failure.remedy })?;

        let mut result = Reconciliation { stream: name.into(), ..Reconciliation::default() };
        let target = match &request.inbox {
            Some((location, consumer)) => Target::inbox(location, consumer, &mut result).await?,
            None if sink.can_search() => Target::Sink(&*sink),
            None => {
                let sink = stream.sink.name();
                let reason = format!(
                    "the {sink} sink cannot be read; hint: compare with a consumer, using --consumer and --inbox"
                );
                result.cannot_verify(&reason, 0);
                return Ok(result);
            }
        };

        let admin = self.admin(self.settings.database_of(stream))?;
        for (topic, mut search) in list_expected(&*admin, &*sink, &route, request, progress, &mut result).await? {
            let expiry = target.search(&topic, &mut search, &mut result).await?;
            let mut absent = search.into_absent();
            absent.sort_by_key(|event| (event.written_at, event.id));

            let before = absent.len();
            absent.retain(|event| !expiry.covers(event));
            if absent.len() < before {
                result.cannot_verify(&expiry.reason, (before - absent.len()) as u64);
            }

            // From here on, ids are looked up in the outbox. A tenant's events may be sent with ids that are combined
            // with a hash of its name, and a second swap restores the stored ids.
            if let Some(tenant) = self.settings.tenant_of_stream(name).filter(|tenant| tenant.swaps_event_ids) {
                for event in &mut absent {
                    event.id = swap_event_id(&tenant.name, event.id);
                }
            }
            let missing = without_replays(&*admin, absent, &mut result).await?;
            if !missing.is_empty() {
                result.missing.insert(topic, missing);
            }
        }

        result.found = progress.found.load(Relaxed);
        Ok(result)
    }

    /// Queues a replay of each missing event, and returns their number.
    pub(crate) async fn resend(&self, result: &Reconciliation, operator: &str) -> Result<u64, Error> {
        let mut queued = 0;
        // `PIECE` is the most rows that one transaction of an admin operation changes.
        for events in result.missing.values().flat_map(|events| events.chunks(PIECE)) {
            let request = OperationRequest {
                verb: Verb::Replay,
                selection: select(&result.stream, events, &[]),
                filter: Filter::default(),
                group: None,
                counted: None,
                to: None,
                rate: None,
                from_archive: false,
                operator: operator.into(),
                reason: Some("missing according to postbox reconcile".into()),
            };
            let plan = self.plan_operation(request, &mut |_| ()).await?;
            queued += plan.execute(&mut |_| ()).await?.events;
        }
        Ok(queued)
    }
}

/// The events that should have arrived, by topic.
async fn list_expected(
    admin: &dyn Admin,
    sink: &dyn Connector,
    route: &Route,
    request: &ReconcileRequest,
    progress: &ReconcileProgress,
    result: &mut Reconciliation,
) -> Result<BTreeMap<Arc<str>, Search>, Error> {
    let mut searches = BTreeMap::new();
    let stream = result.stream.clone();
    let mut visit = |event: &Event, written_at: Option<i64>| {
        progress.listed.fetch_add(1, Relaxed);
        // The event is routed as a first delivery, and not as a replay.
        match route.message(event, false) {
            Ok(Some(message)) if request.covers(&message.destination) => {
                let search =
                    searches.entry(message.destination.clone()).or_insert_with(|| Search::new(progress.found.clone()));
                // The placement tells the sink's search which partition has the message.
                search.add(&message, written_at.unwrap_or_default(), sink.placement(&message));
                result.expected += 1;
            }
            Ok(_) => result.exclude("filtered"),
            Err(_) => result.cannot_verify("today's mapping and routes give the events no topic", 1),
        }
    };

    let selection = Selection { since: request.since, until: request.until, ..Selection::default() };
    let scanned = admin.scan(&stream, &selection, &mut visit).await?;
    // `others` counts the events that are not published. `blind_spot` says why the source cannot list the published ones.
    result.excluded.extend(scanned.others);
    if let Some(reason) = &scanned.blind_spot {
        result.cannot_verify(reason, 0);
    }

    let known = BTreeSet::from_iter(searches.keys().map(|topic| &**topic));
    if let Some(topic) = request.topics.iter().find(|topic| !known.contains(topic.as_str())) {
        result.cannot_verify(&format!("no published event in this period has the topic {topic:?}"), 0);
    }
    Ok(searches)
}

/// Leaves out the events that an earlier `--resend` has queued.
async fn without_replays(
    admin: &dyn Admin,
    mut absent: Vec<ExpectedEvent>,
    result: &mut Reconciliation,
) -> Result<Vec<ExpectedEvent>, Error> {
    let mut states = HashMap::new();
    for events in absent.chunks(PIECE) {
        let replays = admin.list(&select(&result.stream, events, &UNFINISHED), 10 * PIECE).await?;
        states.extend(replays.into_iter().filter_map(|held| Some((held.event_id.parse::<Uuid>().ok()?, held.state))));
    }

    absent.retain(|event| {
        let Some(state) = states.get(&Uuid::from_bytes(event.id)) else { return true };
        result.exclude(state);
        false
    });
    // `list_expected` counted these events, which have now moved to `excluded`.
    result.expected -= (states.len() as u64).min(result.expected);
    Ok(absent)
}

fn select(stream: &str, events: &[ExpectedEvent], states: &[&str]) -> Selection {
    Selection {
        events: events.iter().map(|event| Uuid::from_bytes(event.id)).collect(),
        states: states.iter().map(ToString::to_string).collect(),
        stream: Some(stream.into()),
        ..Selection::default()
    }
}

/// The time up to which the inbox has deleted the consumer's ids, if the user may read that.
async fn horizon(link: Option<&Link>, consumer: &str) -> Result<Option<i64>, Error> {
    let Some(link) = link else { return Ok(None) };

    match link.horizon(consumer).await {
        Err(error) if error.kind == SourceErrorKind::Refused => Ok(None),
        horizon => Ok(horizon?),
    }
}

impl<'a> Target<'a> {
    async fn inbox(location: &Location, consumer: &'a str, result: &mut Reconciliation) -> Result<Target<'a>, Error> {
        let inbox = open_inbox(location).await?;
        let usage = inbox.describe(consumer).await?;
        if !usage.has_ids && !usage.has_positions {
            result.warning = Some(format!("the inbox has no event of the consumer {consumer:?}; hint: check its name"));
        }

        // The queue is optional: the database may have only an inbox, or the user may lack privileges on the queue.
        let link = async { Link::open(&Arc::new(Queue::new(location, Vec::new()).ok()?)).await.ok() }.await;

        // A position is an aggregate's last applied version, which a version guard stores instead of event ids.
        let expiry = if usage.has_positions {
            Expiry::any("the consumer uses a version guard, which keeps no event ids")
        } else {
            // After the retention was raised, ids within it may already be deleted.
            let retained_from = Moment::Ago(usage.retention).micros(jiff::Timestamp::now().as_microsecond());
            let forgotten_until = horizon(link.as_deref(), consumer).await?.unwrap_or(retained_from);
            Expiry::until(retained_from.max(forgotten_until), "the inbox no longer keeps such old ids")
        };

        // The roster lists the consumers that the queue stores. A consumer with only an inbox has ignored no events.
        let listed = async {
            let link = link?;
            let roster = Box::pin(link.roster()).await.ok()?;
            Some((link, roster.get(consumer)?.clone()))
        };
        let Some((link, stored)) = listed.await else {
            return Ok(Target::Inbox { inbox, consumer, expiry, queue: None });
        };

        // The events that the consumer has ignored, although it wants their type now.
        let counts = link.passed_over(&stored, usage.retention).await?;
        result.warning =
            advice::ignored_events(&stored, &counts).map(|advice| advice.to_string()).or(result.warning.take());
        Ok(Target::Inbox { inbox, consumer, expiry, queue: Some(link) })
    }

    async fn search(&self, topic: &str, search: &mut Search, result: &mut Reconciliation) -> Result<Expiry, Error> {
        let (inbox, consumer, expiry, queue) = match self {
            Target::Inbox { inbox, consumer, expiry, queue } => (inbox, consumer, expiry, queue),
            Target::Sink(sink) => {
                let unavailable = |message| Error { kind: ErrorKind::Unavailable, message, hint: None };
                return sink.search(topic, search).await.map_err(unavailable);
            }
        };

        for number in 0.. {
            let ids = search.part(number, PIECE);
            if ids.is_empty() {
                break;
            }

            for id in inbox.received(consumer, &ids).await? {
                search.mark_id_found(id.into_bytes());
            }
            if let Some(queue) = queue {
                for id in queue.ignored(consumer, &ids).await? {
                    search.mark_id_found(id.into_bytes());
                    result.ignored += 1;
                }
            }
        }
        Ok(expiry.clone())
    }
}
