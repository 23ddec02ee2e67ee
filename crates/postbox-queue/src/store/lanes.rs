//! Keeps an aggregate in one lane when its events start to arrive in another way.
//!
//! A CloudEvent on Kafka gets its lane from its topic, and postbox's other messages get theirs from their aggregate
//! type. Queues store lanes, so neither rule can change. Instead, an event takes the other lane for as long as its
//! aggregate has events only there. The lookup needs no lock: a lane that empties after it has nothing to overtake.

use super::event::QueueEvent;
use super::writer::Writer;
use crate::database::cache::{QueuedTopics, Topics};
use crate::database::link::Link;
use crate::database::queue::{IN_LANE, Queue};
use postbox_db::internal::sql::{Dialect, join};
use postbox_engine::SourceError;
use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use uuid::Uuid;

const ACTION: &str = "find the aggregates' lanes";
pub(super) const KAFKA: &str = "kafka";

/// A type and an id.
type Aggregate<'a> = (&'a str, &'a str);
/// An aggregate type and a lane. A topic's lane can hold several types, but only one aggregate id.
type TypeInLane<'a> = (&'a str, Uuid);

impl Queue {
    /// The condition that the consumers with these rows `k` of `queue_topic` have never read from Kafka.
    pub(super) fn has_no_kafka_topic_sql(&self, own_rows: &str) -> String {
        format!(
            "NOT EXISTS (
               SELECT 1
               FROM {schema}.queue_topic k
               WHERE {own_rows} AND k.broker = '{KAFKA}')",
            schema = self.schema,
        )
    }
}

impl Writer {
    /// A condition under which [`Link::keep_lanes`] would change nothing. Testing it while storing saves that query.
    /// `None` if the batch itself has an aggregate in two lanes.
    pub(super) fn own_lanes_sql(&self, events: &[QueueEvent], is_from_kafka: bool) -> Option<String> {
        let queue = &self.queue;
        let schema = &queue.schema;
        // On PostgreSQL, the name is the storing statement's first parameter.
        let name = if queue.dialect == Dialect::Postgres { "$1".into() } else { self.name() };

        let no_topics = Topics::new();
        let mut scopes = HashMap::new();
        let mut other_lanes = HashSet::new();
        for event in events {
            let Some(aggregate) = aggregate_of(event) else { continue };
            if *scopes.entry(aggregate).or_insert(event.scope()) != event.scope() {
                return None;
            }
            other_lanes.extend(other_scopes(event, &no_topics, is_from_kafka).map(|scope| event.lane_in(scope)));
        }

        let mut condition = "TRUE".to_owned();
        if !is_from_kafka {
            condition += &format!(" AND {}", queue.has_no_kafka_topic_sql(&format!("k.consumer = {name}")));
        }
        if !other_lanes.is_empty() {
            condition += &format!(
                " AND NOT EXISTS (
                   SELECT 1
                   FROM {schema}.queue_lane l
                   WHERE l.consumer = {name} AND l.lane IN ({lanes}))",
                lanes = join(other_lanes.iter().map(|lane| queue.uuid_sql(*lane)), ","),
            );
        }
        Some(condition)
    }
}

impl Link {
    /// The events, each with the scope of the lane that its aggregate is in. The queue must have `queue_topic`.
    pub(crate) async fn keep_lanes<'a>(
        &self,
        consumer: &str,
        events: &'a [QueueEvent],
        is_from_kafka: bool,
    ) -> Result<Cow<'a, [QueueEvent]>, SourceError> {
        let mut placed = Cow::Borrowed(events);
        let topics = if is_from_kafka { Topics::new() } else { self.queued_topics(consumer).await? };
        let mut scopes = HashMap::new();
        let mut alternatives = Vec::new();
        for event in events {
            let Some(aggregate) = aggregate_of(event).filter(|it| !scopes.contains_key(it)) else { continue };
            scopes.insert(aggregate, event.scope());
            alternatives.extend(other_scopes(event, &topics, is_from_kafka).map(|scope| (event, scope)));
        }

        let other_lanes = Vec::from_iter(alternatives.iter().map(|(event, scope)| in_lane(event, scope)));
        let occupied = self.occupied(consumer, other_lanes).await?;
        alternatives.retain(|(event, scope)| !occupied.is_empty() && occupied.contains(&in_lane(event, scope)));

        // An earlier release may have put an aggregate into both lanes.
        let own_lanes = Vec::from_iter(alternatives.iter().map(|(event, _)| in_lane(event, event.scope())));
        let occupied = self.occupied(consumer, own_lanes).await?;
        alternatives.retain(|(event, _)| !occupied.contains(&in_lane(event, event.scope())));

        scopes.extend(alternatives.into_iter().filter_map(|(event, scope)| Some((aggregate_of(event)?, scope))));
        for (index, event) in events.iter().enumerate() {
            if let Some(scope) = aggregate_of(event).map(|it| scopes[&it]).filter(|scope| *scope != event.scope()) {
                placed.to_mut()[index].order_scope = Some(scope.into());
            }
        }
        Ok(placed)
    }

    /// The candidates whose lane has an event of their type.
    async fn occupied<'a>(
        &self,
        consumer: &str,
        mut candidates: Vec<TypeInLane<'a>>,
    ) -> Result<HashSet<TypeInLane<'a>>, SourceError> {
        let queue = &self.queue;
        let mut occupied = HashSet::new();

        candidates.sort_unstable();
        for group in Vec::from_iter(candidates.chunk_by(|left, right| left.0 == right.0)) {
            let (aggregate_type, _) = group[0];
            let find_lanes = format!(
                "SELECT {lane}
                 FROM {schema}.queue_lane l
                 WHERE l.consumer = {name}
                   AND l.lane IN ({lanes})
                   AND (
                     SELECT e.id
                     FROM {schema}.queue e
                     WHERE e.consumer = l.consumer AND e.lane = l.lane AND {stored} = {wanted} AND {IN_LANE}
                     ORDER BY e.id
                     LIMIT 1) IS NOT NULL",
                lane = queue.uuid_text_sql("l.lane"),
                schema = queue.schema,
                name = queue.dialect.literal(consumer),
                lanes = join(group.iter().map(|(_, lane)| queue.uuid_sql(*lane)), ","),
                stored = self.exact_sql("e.aggregate_type"),
                wanted = queue.dialect.literal(aggregate_type),
            );

            for row in self.query(ACTION, find_lanes).await? {
                occupied.insert((aggregate_type, row.text(0).parse().expect("the column holds a UUID")));
            }
        }
        Ok(occupied)
    }

    async fn queued_topics(&self, consumer: &str) -> Result<Topics, SourceError> {
        let schema = &self.queue.schema;
        let name = self.queue.dialect.literal(consumer);
        let read_topics = format!(
            "SELECT topic, revision
             FROM {schema}.queue_topic
             WHERE consumer = {name} AND broker = '{KAFKA}'"
        );
        let read = self.query(ACTION, read_topics).await?;
        if read.is_empty() {
            return Ok(Topics::new());
        }

        let revisions = read.iter().map(|row| row.int(1)).sum::<Result<i64, _>>()?;
        let mut by_consumer = self.queued_topics.lock().await;
        let cached = by_consumer.entry(consumer.into()).or_default();

        if cached.revisions != revisions {
            let find_queued = format!(
                "SELECT DISTINCT {columns}
                 FROM {schema}.queue
                 WHERE consumer = {name} AND topic IN ({topics})",
                columns = ["aggregate_type", "topic"].map(|column| self.exact_sql(column)).join(", "),
                topics = join(read.iter().map(|row| self.queue.dialect.literal(&row.text(0))), ","),
            );

            let mut topics = Topics::new();
            for row in self.query(ACTION, find_queued).await? {
                topics.entry(row.text(0)).or_default().push(row.text(1));
            }
            *cached = QueuedTopics { revisions, topics };
        }
        Ok(cached.topics.clone())
    }

    /// MySQL would compare the column without regard to case.
    fn exact_sql(&self, column: &str) -> String {
        if self.queue.dialect == Dialect::MySql { format!("CAST({column} AS BINARY)") } else { column.into() }
    }
}

/// `None` for another producer's event, which must stay with the other messages of its key.
fn aggregate_of(event: &QueueEvent) -> Option<Aggregate<'_>> {
    event.is_from_postbox.then_some((&event.aggregate_type, event.aggregate_id.as_deref()?))
}

/// The scopes that the aggregate's earlier events may have, apart from this event's.
fn other_scopes<'a>(event: &'a QueueEvent, queued: &'a Topics, is_from_kafka: bool) -> impl Iterator<Item = &'a str> {
    let topics = queued.get(&event.aggregate_type).into_iter().flatten().chain(is_from_kafka.then_some(&event.topic));
    let all = topics.map(|topic| QueueEvent::scope_of_topic(topic)).chain([&*event.aggregate_type]);
    all.filter(|scope| *scope != event.scope())
}

fn in_lane<'a>(event: &'a QueueEvent, scope: &str) -> TypeInLane<'a> {
    (&event.aggregate_type, event.lane_in(scope))
}
