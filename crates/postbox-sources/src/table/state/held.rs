//! Reads held rows for the engine: the keys that are held, and the events that are ready to be sent.

use super::FINISHED;
use crate::db::sql::{Connection, Row, join};
use crate::table::mapping::Mapping;
use crate::table::rows::{Fetched, Fetcher};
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
const RELEASED_ROWS_MAX: usize = 1_000;
const COLUMNS: &str = "id, replay, row_key, order_key, state, attempts, failing, due_at, operation, marked, created_at";
/// Compares the held row `h` with a row of postbox's own outbox on MySQL.
const IS_SAME_EVENT: &str = "h.event_id = CAST(lower(outbox.event_id) AS BINARY)";

/// The SQL condition that a row of the source table has no unfinished held row.
///
/// A scalar subquery makes the server probe the index for each row. With stale statistics, a join could be quadratic.
pub(crate) fn is_not_held(mapping: &Mapping, stream: &str) -> String {
    format!("(SELECT 1 FROM {} AND h.state NOT IN {FINISHED} LIMIT 1) IS NULL", first_deliveries(mapping, stream))
}

/// `table_held h WHERE ..` for the first deliveries of the enclosing query's row.
pub(crate) fn first_deliveries(mapping: &Mapping, stream: &str) -> String {
    let same_event = if mapping.table.is_own { format!(" AND {IS_SAME_EVENT}") } else { String::new() };
    format!(
        "{} h{} WHERE h.row_key = {} AND h.stream = {} AND h.replay = 0{same_event}",
        mapping.table.side_table("held"),
        mapping.dialect.force_index("table_held_row"),
        mapping.key_text(),
        mapping.dialect.literal(stream)
    )
}

/// The SQL condition for these held rows.
pub(crate) fn with_ids(ids: impl IntoIterator<Item = HeldId>) -> String {
    let mut ids: Vec<HeldId> = ids.into_iter().collect();
    ids.sort_unstable_by_key(|(_, replay)| *replay);
    let group = |ids: &[HeldId]| format!("replay = {} AND id IN ({})", ids[0].1, join(ids.iter().map(|id| id.0), ","));
    if ids.is_empty() {
        "false".into()
    } else {
        format!("({})", join(ids.chunk_by(|a, b| a.1 == b.1).map(group), " OR "))
    }
}

/// The held rows of one stream.
pub(crate) struct HeldRows<'a> {
    pub(crate) connection: &'a Connection,
    pub(crate) mapping: &'a Mapping,
    pub(crate) stream: &'a str,
}

struct Ready {
    id: HeldId,
    row_key: String,
    state: HeldState,
    due_at: Option<i64>,
    row: Row,
}

impl HeldRows<'_> {
    /// `table_held WHERE ..` for the stream's rows.
    fn rows(&self, index: &str) -> String {
        let (table, dialect) = (self.mapping.table.side_table("held"), self.mapping.dialect);
        format!("{table}{} WHERE stream = {}", dialect.force_index(index), dialect.literal(self.stream))
    }

    /// After `TRUNCATE`, new events in postbox's own outbox get the keys of held ones. Those that meet `condition` get a key
    /// that no row has, and are then discarded like any event whose row was deleted.
    pub(crate) async fn release_reused_keys(&self, condition: &str) -> Result<(), SourceError> {
        if !self.mapping.table.is_own {
            return Ok(());
        }

        let held = self.mapping.table.side_table("held");
        let stream = self.mapping.dialect.literal(self.stream);
        let sql = format!(
            "SELECT id, replay
             FROM {held} h
             WHERE stream = {stream}
               AND {condition}
               AND NOT (SELECT {IS_SAME_EVENT} FROM {} WHERE outbox.id = CAST(h.row_key AS SIGNED))",
            self.mapping.name
        );
        for rows in self.connection.query(ACTION, sql).await?.chunks(RELEASED_ROWS_MAX) {
            let ids = with_ids(rows.iter().map(|row| (row.int(0), row.int(1))));
            let sql = format!("UPDATE {held} SET row_key = '-1' WHERE stream = {stream} AND {ids}");
            self.connection.query(ACTION, sql).await?;
        }
        Ok(())
    }

    /// The lowest id that sorts after every held row.
    pub(crate) async fn next_id(&self) -> Result<i64, SourceError> {
        let sql = format!("SELECT max(id) FROM {}", self.mapping.table.side_table("held"));
        Ok(self.connection.query_one(ACTION, sql).await?.int(0) + 1)
    }

    pub(crate) async fn load(&self, policy: DeadPolicy, known: &[HeldId]) -> Result<Loaded, SourceError> {
        let dialect = self.mapping.dialect;
        // Read first, so that a concurrent operation causes a reload.
        let summary = format!(
            "SELECT last_operation, (SELECT due_at FROM {} AND due_at IS NOT NULL ORDER BY due_at LIMIT 1) - {} FROM {} WHERE stream = {}",
            self.rows("table_held_due"),
            dialect.now(),
            self.mapping.table.side_table("lease"),
            dialect.literal(self.stream),
        );
        let summary = self.connection.query(ACTION, summary).await?.pop().ok_or_else(SourceError::lease_lost)?;
        let keys = format!(
            "SELECT order_key, count(*), max({}) FROM {} AND state IN ('retry', 'waiting'{}) AND NOT {} GROUP BY order_key",
            dialect.flag("state <> 'waiting'"),
            self.rows("table_held_state"),
            if policy == DeadPolicy::Block { ", 'dead'" } else { "" },
            with_ids(known.iter().copied()),
        );
        let keys = self.connection.query(ACTION, keys).await?;
        Ok(Loaded {
            keys: keys.iter().map(|row| (row.int(0).cast_unsigned(), row.int(1) as u32, row.flag(2))).collect(),
            next_due: summary.optional_int(1).map(duration),
            acts: summary.int(0),
        })
    }

    /// Also returns the ready rows whose event was deleted, or was marked as published by someone else. `obstacles` tells
    /// which of some pending rows cannot be marked, and why.
    pub(crate) async fn page<F: Future<Output = Result<HashMap<String, String>, SourceError>>>(
        &self,
        fetcher: &Fetcher,
        query: &HeldQuery,
        obstacles: impl FnOnce(Vec<String>) -> F,
    ) -> Result<(HeldPage, Vec<HeldId>), SourceError> {
        let now = self.connection.now().await?;
        let (ready, later) = self.ready(query, now).await?;
        let (mut events, mut orphans, mut taken) = (Vec::new(), Vec::new(), 0);
        let keys: Vec<&str> = ready.iter().take(query.limit.events_max).map(|held| &*held.row_key).collect();
        if !keys.is_empty() {
            let mut fetch = fetcher.fetch(self.connection, &keys, query.limit.bytes_max).await?;
            taken = fetch.keys;
            let is_pending =
                |held: &&Ready| held.id.1 == 0 && fetch.rows.get(&held.row_key).is_some_and(Fetched::is_pending);
            let pending = ready[..taken].iter().filter(is_pending).map(|held| held.row_key.clone()).collect();
            fetch.block(obstacles(pending).await?);
            for Ready { id, row_key, state, row, .. } in &ready[..taken] {
                let is_wanted = |fetched: &&Fetched| id.1 != 0 || row.flag(9) || fetched.is_pending();
                let Some(fetched) = fetch.rows.get(row_key).filter(is_wanted) else {
                    orphans.push(*id);
                    continue;
                };
                // Each event gets its own page, so that a long-lived event does not keep the others in memory.
                let mut page = PageBuilder::default();
                fetched.push(self.mapping, &mut page, *id, Some(row.int(10)));
                page.set_last_key(row.int(3).cast_unsigned());
                let (attempts, failing, state, act) = (row.int(5) as u32, duration(row.int(6)), *state, row.int(8));
                let held = |event| HeldEvent { event, attempts, failing, letter: None, state, act };
                events.extend(page.finish().into_iter().map(held));
            }
        }
        self.add_letters(&mut events).await?;
        let left = &ready[taken..];
        let next_due = match (left.is_empty(), events.is_empty()) {
            (true, _) => later.map(|due| duration(due - now)),
            (false, true) => Some(ORPHAN_PAUSE),
            (false, false) => Some(Duration::ZERO),
        };
        let due_until = left.iter().filter_map(|held| held.due_at).min().map_or(now, |due| due - 1);
        Ok((HeldPage { events, next_due, due_until }, orphans))
    }

    /// The rows that may be sent, in delivery order, and the first due time after `now`. The rows of each key are a
    /// prefix of its queue, and there is one row more than the limit if more are ready.
    async fn ready(&self, query: &HeldQuery, now: i64) -> Result<(Vec<Ready>, Option<i64>), SourceError> {
        let limit = query.limit.events_max.saturating_add(1).min(1 << 20);
        let unclaimed = format!("NOT {}", with_ids(query.skip.iter().copied()));
        let due = self.rows("table_held_due");
        let mut statements = vec![
            format!("SELECT (SELECT due_at FROM {due} AND due_at > {now} ORDER BY due_at LIMIT 1)"),
            format!(
                "SELECT {COLUMNS} FROM {due} AND due_at <= {now} AND {unclaimed} ORDER BY due_at, id LIMIT {limit}"
            ),
        ];
        let open = &query.open[..query.open.len().min(limit + query.skip.len())];
        let keys_per_query = if open.len() <= SEPARATE_KEYS_MAX { 1 } else { open.len() };
        let queues = open.chunks(keys_per_query).map(|keys| {
            format!(
                "(SELECT {COLUMNS} FROM {} AND state = 'waiting' AND order_key IN ({}) ORDER BY id LIMIT {})",
                self.rows("table_held_state"),
                join(keys.iter().map(|key| key.cast_signed()), ","),
                limit + query.skip.len(),
            )
        });
        if !open.is_empty() {
            let queues = join(queues, " UNION ALL ");
            statements.push(format!("SELECT * FROM ({queues}) queues WHERE {unclaimed} ORDER BY id LIMIT {limit}"));
        }
        let mut rows = self.connection.batch(ACTION, statements).await?.into_iter();
        let later = rows.next().and_then(|row| row.optional_int(0));
        let ready = rows.map(|row| {
            let (id, state) = ((row.int(0), row.int(1)), row.text(4).parse()?);
            Ok(Ready { id, row_key: row.text(2), state, due_at: row.optional_int(7), row })
        });
        let mut ready: Vec<Ready> = ready.collect::<Result<_, SourceError>>()?;
        // An admin operation between the statements can put a row into both results.
        let mut seen = HashSet::new();
        ready.retain(|held| seen.insert(held.id));
        ready.sort_by_key(|held| {
            (held.state != HeldState::Delayed, held.due_at.filter(|_| held.state == HeldState::Delayed), held.id)
        });
        Ok((ready, later))
    }

    /// Gives each dead letter the error and attempts of its dead event.
    async fn add_letters(&self, events: &mut [HeldEvent]) -> Result<(), SourceError> {
        let dead: Vec<HeldId> = events.iter().filter_map(|held| held.event.dead_id()).collect();
        if dead.is_empty() {
            return Ok(());
        }
        let sql = format!("SELECT id, replay, error, attempts FROM {} AND {}", self.rows("PRIMARY"), with_ids(dead));
        let letter =
            |row: &Row| ((row.int(0), row.int(1)), Letter { reason: row.text(2).into(), attempts: row.int(3) as u32 });
        let letters: HashMap<HeldId, Letter> = self.connection.query(ACTION, sql).await?.iter().map(letter).collect();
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
