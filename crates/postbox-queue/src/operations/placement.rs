//! The SQL of a backfill: where a consumer has its events, and putting past ones between them.
//!
//! A backfill reserves a range of ids, and hands them out in the order of the history. Each event that it has placed there has
//! the outcome `past`.

use crate::database::link::Link;
use crate::database::queue::{IS_KEPT, Queue};
use crate::store::event::{QueueEvent, REUSED_ID};
use postbox_db::internal::refused;
use postbox_db::internal::sql::{Column, Dialect, Row, join};
use postbox_engine::SourceError;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::ops::Range;
use uuid::Uuid;

const ACTION: &str = "place past events";
/// The ids that one backfill reserves, which exceeds the events in any history.
const RESERVED_IDS: i64 = 1 << 36;

/// What has become of an event that a consumer has received.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Whereabouts {
    Applied,
    Ignored,
    /// It is in the queue, but has no place in the order: it is discarded, early or undecodable.
    Unplaced,
    Queued(Place),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Place {
    pub(super) lane: Uuid,
    pub(super) id: i64,
    /// Whether a backfill has placed it.
    pub(super) is_past: bool,
    /// Whether it is only kept or inherited, because its type is new.
    pub(super) is_kept: bool,
    /// Whether its lane has gone on without it: it is dead and blocks nothing, or will be when it returns.
    pub(super) is_passed: bool,
}

impl Queue {
    /// Lets these lanes begin at `first_id` or earlier. `name` and `lanes` are SQL values. `has_moved` says that a lane may have
    /// another first event even if its head stays.
    pub(crate) fn lower_heads_sql(&self, name: &str, lanes: &str, first_id: i64, has_moved: bool) -> String {
        format!(
            "UPDATE {schema}.queue_lane
             SET head = least(head, {first_id}), state = 'scheduled', due_at = {now},
               missing_type = NULL, missing_version = NULL
             WHERE consumer = {name} AND lane IN ({lanes}) AND (head > {first_id} OR {has_moved})",
            schema = self.schema,
            now = self.dialect.current_timestamp(),
        )
    }

    /// The condition under which events may go ahead of those in a consumer's lanes.
    pub(super) fn is_stopped_sql(&self, consumer: &str) -> String {
        format!(
            "(SELECT is_paused FROM {schema}.queue_consumer WHERE {own_rows})
             AND NOT EXISTS (SELECT 1 FROM {schema}.queue_lease WHERE {own_rows})",
            schema = self.schema,
            own_rows = self.consumers_sql(Some(consumer)),
        )
    }
}

impl Link {
    /// Reserves ids after those of the queued events, and before those of all later ones.
    pub(super) async fn reserve_ids(&self, consumer: &str) -> Result<Range<i64>, SourceError> {
        let name = self.queue.dialect.literal(consumer);
        let raise_last_id = format!(
            "UPDATE {schema}.queue_receiver
             SET last_id = last_id + {RESERVED_IDS}
             WHERE consumer = {name}",
            schema = self.queue.schema,
        );

        let rows = self.transaction(ACTION, vec![self.queue.lock_receiver_sql(&name), raise_last_id]).await?;
        let missing = || refused(format!("consumer {consumer} has lost its rows; hint: run `postbox repair`"));
        let first_id = rows.first().ok_or_else(missing)?.int(0)? + 1;
        Ok(first_id..first_id + RESERVED_IDS)
    }

    /// Leaves out the events that the consumer has no record of.
    /// With `is_thorough`, it also finds one that has been queued for longer than the inbox keeps its id.
    pub(super) async fn whereabouts(
        &self,
        consumer: &str,
        events: &[&QueueEvent],
        is_thorough: bool,
    ) -> Result<HashMap<Uuid, Whereabouts>, SourceError> {
        let event_ids = Vec::from_iter(events.iter().map(|event| event.event_id));
        let received = self.find_in("inbox", consumer, &event_ids).await?;

        let mut found = HashMap::from_iter(received.iter().map(|id| (*id, Whereabouts::Applied)));

        let unreceived = Vec::from_iter(event_ids.into_iter().filter(|id| !found.contains_key(id)));
        let own = self.find_in("queue_ignored", consumer, &received).await?;
        let shared = self.ignored_in_shared(consumer, &unreceived).await?;
        found.extend(own.into_iter().chain(shared).map(|id| (id, Whereabouts::Ignored)));

        let may_be_queued = |id: &Uuid| found.get(id).map_or(is_thorough, |it| *it == Whereabouts::Applied);
        let ids = Vec::from_iter(events.iter().map(|event| event.event_id).filter(may_be_queued));
        if ids.is_empty() {
            return Ok(found);
        }

        // An id can also be that of a discarded repeat, or have been reused by another event.
        let find_events = self.lookup_sql(&self.place_columns_sql(), "queue", consumer, &ids);
        for row in self.query(ACTION, find_events).await?.iter().filter(|row| row.text("reason") != REUSED_ID) {
            let (id, whereabouts) = read_place(row)?;
            if !matches!(found.get(&id), Some(Whereabouts::Queued(_))) {
                found.insert(id, whereabouts);
            }
        }
        Ok(found)
    }

    /// What [`read_place`] reads of the queue's row `e`.
    fn place_columns_sql(&self) -> String {
        let queue = &self.queue;
        format!(
            "{event_id} AS event_id, {lane} AS lane, e.id, e.reason,
             {is_unplaced} AS is_unplaced, {is_past} AS is_past, {is_kept} AS is_kept, {is_passed} AS is_passed",
            event_id = queue.uuid_text_sql("e.event_id"),
            lane = queue.uuid_text_sql("e.lane"),
            is_unplaced = queue.dialect.flag("(e.is_raw OR e.state IN ('discarded', 'early'))"),
            is_past = queue.dialect.flag("e.last_outcome = 'past'"),
            is_kept = queue.dialect.flag(IS_KEPT),
            is_passed =
                queue.dialect.flag("(e.state = 'skipped' OR e.state = 'aside' AND e.last_outcome = 'overtaken')"),
        )
    }

    /// Those of the lanes that have an event from a backfill.
    pub(super) async fn lanes_with_past(&self, consumer: &str, lanes: &[Uuid]) -> Result<HashSet<Uuid>, SourceError> {
        if lanes.is_empty() {
            return Ok(HashSet::new());
        }

        // concat() keeps PostgreSQL from reading the index of all such events.
        let queue = &self.queue;
        let find_lanes = format!(
            "SELECT {lane}
             FROM {schema}.queue_lane l
             WHERE l.consumer = {name}
               AND l.lane IN ({lanes})
               AND (
                 SELECT e.id
                 FROM {schema}.queue e
                 WHERE e.consumer = l.consumer AND e.lane = l.lane AND concat(e.last_outcome) = 'past'
                 ORDER BY e.id
                 LIMIT 1) IS NOT NULL",
            lane = queue.uuid_text_sql("l.lane"),
            schema = queue.schema,
            name = queue.dialect.literal(consumer),
            lanes = join(lanes.iter().map(|lane| queue.uuid_sql(*lane)), ","),
        );
        Ok(self.query(ACTION, find_lanes).await?.iter().map(|row| read_uuid(row, 0)).collect())
    }

    /// Gives each of these events of a paused consumer its new id. With `revives`, a dead or late one starts over at that place.
    pub(super) async fn renumber(
        &self,
        consumer: &str,
        moves: &[(Place, i64)],
        revives: bool,
    ) -> Result<(), SourceError> {
        let Some(first_id) = moves.iter().map(|(_, id)| id).min() else { return Ok(()) };

        let queue = &self.queue;
        let schema = &queue.schema;
        let name = queue.dialect.literal(consumer);
        let lane = |place: &Place| queue.uuid_sql(place.lane);

        // MySQL assigns from left to right, so `state` comes last. An event in pieces stays dead until it is retried.
        let is_whole = if queue.has_pieces() { "NOT is_in_pieces" } else { "TRUE" };
        let is_revived = format!("{revives} AND state IN ('dead', 'skipped') AND {is_whole}");
        let mark = format!(
            "last_outcome = coalesce(nullif(last_outcome, 'overtaken'), 'past'),
             is_backfill = is_backfill OR {IS_KEPT},
             attempts = CASE WHEN {is_revived} THEN 0 ELSE attempts END,
             retry_at = CASE WHEN {is_revived} THEN NULL ELSE retry_at END,
             reason = CASE WHEN {is_revived} THEN NULL ELSE reason END,
             state = CASE WHEN {is_revived} THEN 'suspect' ELSE state END"
        );

        let renumber = match queue.dialect {
            Dialect::Postgres => format!(
                "SET LOCAL enable_nestloop = on;
                 SET LOCAL enable_hashjoin = off;
                 UPDATE {schema}.queue
                 SET id = found.new_id, {mark}
                 FROM (
                   SELECT m.new_id,
                     (SELECT e.ctid FROM {schema}.queue e WHERE e.consumer = {name} AND e.lane = m.lane::uuid AND e.id = m.old_id)
                   FROM (VALUES {values}) m (lane, old_id, new_id)
                   OFFSET 0
                 ) found (new_id, address)
                 WHERE queue.ctid = found.address",
                values = join(moves.iter().map(|(old, id)| format!("({}, {}, {id})", lane(old), old.id)), ","),
            ),
            Dialect::MySql => format!(
                "UPDATE {schema}.queue FORCE INDEX (PRIMARY)
                 SET id = CASE id {new_ids} END, {mark}
                 WHERE consumer = {name} AND ({keys})",
                new_ids = join(moves.iter().map(|(old, id)| format!("WHEN {} THEN {id}", old.id)), " "),
                keys = join(moves.iter().map(|(old, _)| format!("lane = {} AND id = {}", lane(old), old.id)), " OR "),
            ),
        };

        let lanes = join(BTreeSet::from_iter(moves.iter().map(|(old, _)| lane(old))), ",");
        let mut statements = vec![renumber, queue.lower_heads_sql(&name, &lanes, *first_id, true)];

        // Such an event's lane may be gone.
        if moves.iter().any(|(old, _)| old.is_passed) {
            statements.extend(self.rebuild_lanes_sql(&format!("consumer = {name} AND lane IN ({lanes})")));
        }
        self.exclusively(&[consumer], &format!("lane IN ({lanes})"), statements).await
    }
}

fn read_place(row: &Row) -> Result<(Uuid, Whereabouts), SourceError> {
    let place = Place {
        lane: read_uuid(row, "lane"),
        id: row.int("id")?,
        is_past: row.flag("is_past")?,
        is_kept: row.flag("is_kept")?,
        is_passed: row.flag("is_passed")?,
    };

    let whereabouts = if row.flag("is_unplaced")? { Whereabouts::Unplaced } else { Whereabouts::Queued(place) };
    Ok((read_uuid(row, "event_id"), whereabouts))
}

fn read_uuid(row: &Row, column: impl Column) -> Uuid {
    row.text(column).parse().expect("the column holds a UUID")
}
