//! Reads held rows for the engine: the keys that are held, and the events that are ready to be sent.
//!
//! A row of `table_held` tracks an event that failed, waits, is delayed or is replayed. Its `row_key` names the row of
//! the source table that has the payload. Its `order_key` is a hash of the aggregate, and is what "key" means to the
//! engine. A key is open if its waiting events may be sent. A `HeldId` is `(id, replay)`, where `replay` is 0 for the
//! first delivery, positive for a replay and negative for a dead letter. Times are in microseconds, by the database's
//! clock.

use super::FINISHED;
use crate::shared::blockers::{FailingUnit, blocks_sql};
use crate::table::mapping::Mapping;
use crate::table::rows::{Fetch, Fetched, Fetcher};
use postbox_db::internal::sql::{Connection, Row, join};
use postbox_engine::{
    DeadPolicy, HeldEvent, HeldId, HeldPage, HeldQuery, HeldState, Letter, Loaded, PageBuilder, SourceError,
};
use std::collections::{HashMap, HashSet};
use std::time::Duration;

const ACTION: &str = "read the held events";
/// Up to this many open keys are queried one by one, so that a long queue costs no more than a short one.
const SEPARATE_KEYS_MAX: usize = 32;
/// The pause before the next query, while rows without an event await their removal.
const ORPHAN_PAUSE: Duration = Duration::from_millis(100);
/// The most held rows that one statement separates from their reused keys.
const RELEASED_ROWS_MAX: usize = 1_000;
/// Caps the `LIMIT` of the queries for ready rows.
const READY_ROWS_MAX: usize = 1 << 20;
/// Compares the held row `h` with a row of postbox's own outbox on MySQL.
const IS_SAME_EVENT: &str = "h.event_id = CAST(lower(outbox.event_id) AS BINARY)";

/// The SQL condition that a row of the source table has no unfinished held row.
///
/// A scalar subquery makes the server probe the index for each row. With stale statistics, a join could be quadratic.
pub(crate) fn is_not_held(mapping: &Mapping, stream: &str) -> String {
    let first_deliveries = first_deliveries(mapping, stream);
    format!(
        "(SELECT 1
          FROM {first_deliveries}
            AND h.state NOT IN {FINISHED}
          LIMIT 1) IS NULL"
    )
}

/// `table_held h WHERE ..` for the first deliveries of the enclosing query's row.
pub(crate) fn first_deliveries(mapping: &Mapping, stream: &str) -> String {
    let and_same_event = if mapping.table.is_own { format!(" AND {IS_SAME_EVENT}") } else { String::new() };
    format!(
        "{held} h{force_index}
         WHERE h.row_key = {key}
           AND h.stream = {stream}
           AND h.replay = 0{and_same_event}",
        held = mapping.table.side_table("held"),
        force_index = mapping.dialect.force_index("table_held_row"),
        key = mapping.key_text(),
        stream = mapping.dialect.literal(stream),
    )
}

/// The SQL condition for these held rows.
pub(crate) fn with_ids(ids: impl IntoIterator<Item = HeldId>) -> String {
    let mut ids: Vec<HeldId> = ids.into_iter().collect();
    if ids.is_empty() {
        return "false".into();
    }

    ids.sort_unstable_by_key(|(_, replay)| *replay);
    let conditions = ids.chunk_by(|(_, replay), (_, next)| replay == next).map(|group| {
        let (_, replay) = group[0];
        let ids = join(group.iter().map(|(id, _)| id), ",");
        format!("replay = {replay} AND id IN ({ids})")
    });
    format!("({})", join(conditions, " OR "))
}

/// The held rows of one stream.
pub(crate) struct HeldRows<'a> {
    pub(crate) connection: &'a Connection,
    pub(crate) mapping: &'a Mapping,
    pub(crate) stream: &'a str,
}

/// A held row whose event may be sent now.
struct Ready {
    id: HeldId,
    row_key: String,
    order_key: u64,
    state: HeldState,
    attempts: u32,
    /// The total backoff between those attempts.
    failing: Duration,
    due_at: Option<i64>,
    /// The last admin operation that changed the row.
    operation: i64,
    /// The row in the source table was marked when the event was discarded. If an operator retries the event, its row
    /// is therefore not expected to be pending.
    is_marked: bool,
    created_at: i64,
}

impl Ready {
    const COLUMNS: &str =
        "id, replay, row_key, order_key, state, attempts, failing, due_at, operation, marked, created_at";

    /// Reads by position, because it runs for each held event that is sent.
    fn from_row(row: &Row) -> Result<Ready, SourceError> {
        Ok(Ready {
            id: (row.int(0)?, row.int(1)?),
            row_key: row.text(2),
            order_key: row.int(3)?.cast_unsigned(),
            state: row.text(4).parse()?,
            attempts: row.int(5)? as u32,
            failing: duration(row.int(6)?),
            due_at: row.optional_int(7)?,
            operation: row.int(8)?,
            is_marked: row.flag(9)?,
            created_at: row.int(10)?,
        })
    }

    fn is_first_delivery(&self) -> bool {
        self.id.1 == 0
    }

    /// The row in the source table, unless it was deleted, was marked as published by someone else, or is a timer that has
    /// been postponed.
    fn source_row<'a>(&self, fetch: &'a Fetch) -> Option<&'a Fetched> {
        let must_be_pending = self.is_first_delivery() && !self.is_marked;
        let is_postponed = |row: &Fetched| self.state == HeldState::Delayed && row.delayed_until().is_some();

        fetch.rows.get(&self.row_key).filter(|row| (!must_be_pending || row.is_pending()) && !is_postponed(row))
    }

    /// Each event gets its own page, so that a long-lived event does not keep the others in memory.
    fn add_event(&self, mapping: &Mapping, source_row: &Fetched, events: &mut Vec<HeldEvent>) {
        let mut page = PageBuilder::default();
        source_row.push(mapping, &mut page, self.id, Some(self.created_at));
        // The event keeps the key that it was held under, even if its aggregate was corrected since.
        page.set_last_key(self.order_key);

        let Ready { attempts, failing, state, operation, .. } = *self;
        let held = |event| HeldEvent { event, attempts, failing, letter: None, state, act: operation };
        events.extend(page.finish().into_iter().map(held));
    }
}

/// The keys of the first deliveries whose rows are still pending, and so will have to be marked.
fn pending_keys(ready: &[Ready], fetch: &Fetch) -> Vec<String> {
    let is_pending = |held: &&Ready| fetch.rows.get(&held.row_key).is_some_and(Fetched::is_pending);
    ready.iter().filter(|held| held.is_first_delivery()).filter(is_pending).map(|held| held.row_key.clone()).collect()
}

impl HeldRows<'_> {
    /// `table_held WHERE ..` for the stream's rows, to be continued with `AND`. MySQL is forced to use `index`.
    pub(super) fn rows(&self, index: &str) -> String {
        let held = self.mapping.table.side_table("held");
        let force_index = self.mapping.dialect.force_index(index);
        let stream = self.mapping.dialect.literal(self.stream);
        format!("{held}{force_index} WHERE stream = {stream}")
    }

    /// After `TRUNCATE`, new events in postbox's own outbox get the row keys of held ones. Of the held rows that meet
    /// the SQL `condition`, those whose source row has another event id get the row key -1, which no row has. They are
    /// then discarded like any event whose row was deleted.
    pub(crate) async fn release_reused_keys(&self, condition: &str) -> Result<(), SourceError> {
        if !self.mapping.table.is_own {
            return Ok(());
        }

        let held = self.mapping.table.side_table("held");
        let stream = self.mapping.dialect.literal(self.stream);
        let find_reused = format!(
            "SELECT id, replay
             FROM {held} h
             WHERE stream = {stream}
               AND {condition}
               AND NOT (SELECT {IS_SAME_EVENT} FROM {outbox} WHERE outbox.id = CAST(h.row_key AS SIGNED))",
            outbox = self.mapping.name,
        );

        for rows in self.connection.query(ACTION, find_reused).await?.chunks(RELEASED_ROWS_MAX) {
            let ids = rows.iter().map(|row| Ok((row.int(0)?, row.int(1)?))).collect::<Result<Vec<_>, SourceError>>()?;
            let ids = with_ids(ids);
            let release_keys = format!(
                "UPDATE {held}
                 SET row_key = '-1'
                 WHERE stream = {stream} AND {ids}"
            );
            self.connection.query(ACTION, release_keys).await?;
        }
        Ok(())
    }

    /// The lowest id that sorts after every held row.
    pub(crate) async fn next_id(&self) -> Result<i64, SourceError> {
        let read_highest = format!("SELECT max(id) FROM {held}", held = self.mapping.table.side_table("held"));
        Ok(self.connection.query_one(ACTION, read_highest).await?.int(0)? + 1)
    }

    /// The keys that are held by rows other than the `known` ones, and the time until the next row is due.
    pub(crate) async fn load(&self, policy: DeadPolicy, known: &[HeldId]) -> Result<Loaded, SourceError> {
        let dialect = self.mapping.dialect;

        // Read the newest admin operation's number before the rows, so that a concurrent operation causes a reload.
        let read_summary = format!(
            "SELECT last_operation,
               (SELECT due_at
                FROM {rows_by_due_time}
                  AND due_at IS NOT NULL
                ORDER BY due_at
                LIMIT 1) - {now}
             FROM {leases}
             WHERE stream = {stream}",
            rows_by_due_time = self.rows("table_held_due"),
            now = dialect.now(),
            leases = self.mapping.table.side_table("lease"),
            stream = dialect.literal(self.stream),
        );
        let summary = self.connection.query(ACTION, read_summary).await?.pop().ok_or_else(SourceError::lease_lost)?;
        let last_operation = summary.int(0)?;
        let next_due = summary.optional_int(1)?.map(duration);

        // The index on the states lacks this column, so only the dead rows look it up.
        let failing = format!(
            "(SELECT own.failing
              FROM {held} own
              WHERE own.id = table_held.id AND own.replay = table_held.replay AND own.stream = table_held.stream)",
            held = self.mapping.table.side_table("held"),
        );

        // For each key: the number of rows that its later events wait behind, and whether one is a retry or dead.
        let count_by_key = format!(
            "SELECT order_key, count(*), max({is_blocking})
             FROM {rows_by_state}
               AND state IN ('retry', 'waiting', 'dead')
               AND (state <> 'dead' OR {dead_blocks})
               AND NOT {is_known}
             GROUP BY order_key",
            is_blocking = dialect.flag("state <> 'waiting'"),
            rows_by_state = self.rows("table_held_state"),
            dead_blocks = blocks_sql(policy, &failing, FailingUnit::Microseconds),
            is_known = with_ids(known.iter().copied()),
        );
        let held_key = |row: &Row| {
            let order_key = row.int(0)?.cast_unsigned();
            let count = row.int(1)? as u32;
            let is_blocked = row.flag(2)?;
            Ok((order_key, count, is_blocked))
        };
        let keys = self
            .connection
            .query(ACTION, count_by_key)
            .await?
            .iter()
            .map(held_key)
            .collect::<Result<_, SourceError>>()?;

        Ok(Loaded { keys, next_due, acts: last_operation })
    }

    /// The held events that may be sent now.
    ///
    /// Also returns the ready rows whose event was deleted, postponed, or marked as published by someone else.
    /// `obstacles` tells which of some pending rows cannot be marked, and why.
    pub(crate) async fn page<F: Future<Output = Result<HashMap<String, String>, SourceError>>>(
        &self,
        fetcher: &Fetcher,
        query: &HeldQuery,
        obstacles: impl FnOnce(Vec<String>) -> F,
    ) -> Result<(HeldPage, Vec<HeldId>), SourceError> {
        let now = self.connection.now().await?;
        let (ready, later) = self.ready(query, now).await?;

        let mut events = Vec::new();
        let mut orphans = Vec::new();
        let mut taken = 0;
        let keys: Vec<&str> = ready.iter().take(query.limit.events_max).map(|held| &*held.row_key).collect();
        if !keys.is_empty() {
            let mut fetch = fetcher.fetch(self.connection, &keys, query.limit.bytes_max).await?;
            taken = fetch.keys;

            let pending = pending_keys(&ready[..taken], &fetch);
            fetch.block(obstacles(pending).await?);

            for held in &ready[..taken] {
                match held.source_row(&fetch) {
                    Some(row) => held.add_event(self.mapping, row, &mut events),
                    None => orphans.push(held.id),
                }
            }
        }
        self.add_letters(&mut events).await?;

        // `left` has the ready rows that did not fit, so the engine should ask again at once. If the page had only
        // orphans, which are rows without an event, it first gives the maintenance time to discard them.
        let left = &ready[taken..];
        let next_due = if left.is_empty() {
            later.map(|due| duration(due - now))
        } else if events.is_empty() {
            Some(ORPHAN_PAUSE)
        } else {
            Some(Duration::ZERO)
        };
        // Every row that is due by `due_until` is in this page or already claimed.
        let first_left_due = left.iter().filter_map(|held| held.due_at).min();
        let due_until = first_left_due.map_or(now, |due| due - 1);

        Ok((HeldPage { events, next_due, due_until }, orphans))
    }

    /// The rows that may be sent, in delivery order, and the first due time after `now`. The rows of each key are a
    /// prefix of its queue, and there is one row more than the limit if more are ready.
    async fn ready(&self, query: &HeldQuery, now: i64) -> Result<(Vec<Ready>, Option<i64>), SourceError> {
        // The first statement always returns one row.
        let mut rows = self.connection.batch(ACTION, self.ready_statements(query, now)).await?.into_iter();
        let later = rows.next().map_or(Ok(None), |row| row.optional_int(0))?;
        let mut ready = rows.map(|row| Ready::from_row(&row)).collect::<Result<Vec<_>, _>>()?;

        // An admin operation between the statements can put a row into both results.
        let mut seen = HashSet::new();
        ready.retain(|held| seen.insert(held.id));

        // Delayed events come first, by their due times. All others follow in the order in which they were read.
        ready.sort_by_key(|held| {
            let is_delayed = held.state == HeldState::Delayed;
            let due_at = if is_delayed { held.due_at } else { None };
            (!is_delayed, due_at, held.id)
        });
        Ok((ready, later))
    }

    /// Selects the first due time after `now`, then the rows that are due, and then those that wait on an open key.
    fn ready_statements(&self, query: &HeldQuery, now: i64) -> Vec<String> {
        let columns = Ready::COLUMNS;
        let limit = query.limit.events_max.saturating_add(1).min(READY_ROWS_MAX);
        let is_unclaimed = format!("NOT {}", with_ids(query.skip.iter().copied()));
        let rows_by_due_time = self.rows("table_held_due");

        let read_next_due = format!(
            "SELECT (
               SELECT due_at
               FROM {rows_by_due_time}
                 AND due_at > {now}
               ORDER BY due_at
               LIMIT 1)"
        );
        let read_due = format!(
            "SELECT {columns}
             FROM {rows_by_due_time}
               AND due_at <= {now}
               AND {is_unclaimed}
             ORDER BY due_at, id
             LIMIT {limit}"
        );
        let mut statements = vec![read_next_due, read_due];

        // Claimed rows are left out only afterwards, so each queue's limit leaves room for them.
        let queue_limit = limit + query.skip.len();
        let open = &query.open[..query.open.len().min(queue_limit)];
        if !open.is_empty() {
            let queues = self.queues_sql(open, queue_limit);
            let read_waiting = format!(
                "SELECT *
                 FROM ({queues}) queues
                 WHERE {is_unclaimed}
                 ORDER BY id
                 LIMIT {limit}"
            );
            statements.push(read_waiting);
        }
        statements
    }

    /// The query for the first waiting rows of the `open` keys.
    fn queues_sql(&self, open: &[u64], limit: usize) -> String {
        let keys_per_query = if open.len() <= SEPARATE_KEYS_MAX { 1 } else { open.len() };
        let queues = open.chunks(keys_per_query).map(|keys| {
            format!(
                "(SELECT {columns}
                  FROM {rows_by_state}
                    AND state = 'waiting'
                    AND order_key IN ({keys})
                  ORDER BY id
                  LIMIT {limit})",
                columns = Ready::COLUMNS,
                rows_by_state = self.rows("table_held_state"),
                keys = join(keys.iter().map(|key| key.cast_signed()), ","),
            )
        });
        join(queues, " UNION ALL ")
    }

    /// Gives each dead letter the error and attempts of its dead event.
    async fn add_letters(&self, events: &mut [HeldEvent]) -> Result<(), SourceError> {
        let dead: Vec<HeldId> = events.iter().filter_map(|held| held.event.dead_id()).collect();
        if dead.is_empty() {
            return Ok(());
        }

        let read_dead = format!(
            "SELECT id, replay, error, attempts
             FROM {rows}
               AND {has_id}",
            rows = self.rows("PRIMARY"),
            has_id = with_ids(dead),
        );
        let letter = |row: &Row| {
            let id = (row.int("id")?, row.int("replay")?);
            Ok((id, Letter { reason: row.text("error").into(), attempts: row.int("attempts")? as u32 }))
        };
        let letters: HashMap<HeldId, Letter> =
            self.connection.query(ACTION, read_dead).await?.iter().map(letter).collect::<Result<_, SourceError>>()?;

        for held in events {
            held.letter = held.event.dead_id().map(|id| letters.get(&id).cloned().unwrap_or_default());
        }
        Ok(())
    }
}

/// A negative number of microseconds is zero.
pub(crate) fn duration(micros: i64) -> Duration {
    Duration::from_micros(micros.max(0).unsigned_abs())
}
