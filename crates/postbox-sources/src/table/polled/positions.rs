//! Lists the new rows of an event store: those above the highest position read, and those that have appeared in a gap.
//!
//! A gap is closed only when no transaction can fill it. `nextval` holds a lock on the sequence until its transaction
//! ends, so the reader notes who holds that lock, waits until they are all gone, and reads once more. Waiting for the
//! snapshot's xmin is not enough, because a transaction can draw a position before it has a transaction id.

use super::checkpoint::{Checkpoint, START};
use super::closed::ClosedGaps;
use crate::db::sql::{Connection, Dialect, join, table_changed};
use crate::error::refused;
use crate::table::catalog::{self, Sequence};
use crate::table::mapping::{Mapping, require_monotonic};
use postbox_engine::SourceError;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Reading `pg_locks` briefly blocks the server's lock manager.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// With this many gaps, only the gaps are read. This bounds the checkpoint and the query.
const GAPS_MAX: usize = 10_000;
const WARN_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct Positions {
    sequence: Sequence,
    checkpoint: Checkpoint,
    closed: Arc<ClosedGaps>,
    /// Whether `checkpoint` or `closed` has changed since they were last taken.
    changed: bool,
    barrier: Option<Barrier>,
    /// The gaps through this position can be closed once the current list is read.
    closable: Option<i64>,
    next_check: Instant,
    next_warning: Instant,
}

/// The transactions that may hold positions up to `highest`.
struct Barrier {
    highest: i64,
    transactions: BTreeSet<String>,
}

impl Positions {
    pub(crate) fn new(sequence: Sequence, checkpoint: Checkpoint, closed: ClosedGaps) -> Positions {
        let now = Instant::now();
        let next_warning = now + 5 * CHECK_INTERVAL;
        Positions {
            sequence,
            checkpoint,
            closed: Arc::new(closed),
            changed: false,
            barrier: None,
            closable: None,
            next_check: now,
            next_warning,
        }
    }

    pub(super) fn highest(&self) -> i64 {
        self.checkpoint.highest
    }

    /// Whether the next list may close gaps. The table must be checked before that.
    pub(super) fn is_check_due(&self) -> bool {
        self.checkpoint.gaps.len() >= GAPS_MAX || self.next_check <= Instant::now()
    }

    /// The unread positions, in ascending order.
    pub(super) async fn list(
        &mut self,
        connection: &Connection,
        mapping: &Mapping,
        limit: usize,
        is_checked: bool,
    ) -> Result<Vec<String>, SourceError> {
        let (mut closable, is_full) = (None, self.checkpoint.gaps.len() >= GAPS_MAX);
        if is_checked {
            self.next_check = Instant::now() + CHECK_INTERVAL;
            if verify_sequence(connection, mapping, &self.sequence, &self.checkpoint).await?.is_some() {
                return Err(table_changed());
            }
            self.reopen_late_rows(connection, mapping).await?;
            closable = self.check_barrier(connection, is_full).await?;
        }
        let gaps = &self.checkpoint.gaps;
        let in_gaps = rows_in(mapping, gaps.iter().map(|(first, last)| (*first, *last)), limit);
        let above = select(mapping, &format!("{} > {}", mapping.key.sql, self.checkpoint.highest), limit);
        let parts = [(!gaps.is_empty()).then_some(in_gaps), (!is_full || closable.is_some()).then_some(above)];
        let sql =
            format!("SELECT * FROM ({}) unread ORDER BY 1 LIMIT {limit}", join(parts.iter().flatten(), " UNION ALL "));

        // Only a checked list can close gaps. Any other moves the checkpoint through a fetch, which has its own guard.
        let rows = match is_checked {
            true => connection.query("list new events", mapping.guarded(sql)).await?,
            false => connection.poll("list new events", sql).await?,
        };

        // A list that was cut says nothing about the positions after its end.
        let end = rows.last().filter(|_| rows.len() == limit).map_or(i64::MAX, |row| row.int(0));
        self.closable = closable.map(|through| through.min(end));
        Ok(rows.iter().map(|row| row.text(0)).collect())
    }

    /// Makes the rows unread that have appeared in a closed gap.
    async fn reopen_late_rows(&mut self, connection: &Connection, mapping: &Mapping) -> Result<(), SourceError> {
        let mut closed = ClosedGaps::clone(&self.closed);
        let late = closed.take_late_rows(connection, mapping).await?;
        late.iter().for_each(|position| self.checkpoint.add_gap(*position, *position));
        if let Some(first_position) = late.first() {
            tracing::warn!(
                table = mapping.description.label(),
                rows = late.len(),
                first_position,
                "rows have appeared after their gap was closed, and are sent late; hint: draw each position in the transaction \
                 that inserts its row, or use type = \"table\""
            );
        }
        if closed != *self.closed {
            (self.closed, self.changed) = (Arc::new(closed), true);
        }
        Ok(())
    }

    /// Returns the position through which no running transaction can add an event, if the barrier has cleared.
    async fn check_barrier(&mut self, connection: &Connection, is_full: bool) -> Result<Option<i64>, SourceError> {
        if self.checkpoint.gaps.is_empty() {
            self.barrier = None;
            return Ok(None);
        }
        let sql = format!(
            "SELECT virtualtransaction, pid FROM pg_catalog.pg_locks WHERE locktype = 'relation' AND mode = 'RowExclusiveLock'
               AND database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database()) AND relation = {}::regclass",
            Dialect::Postgres.literal(&self.sequence.name)
        );
        let holders = connection.query("find the transactions that hold positions", sql).await?;
        let current =
            Barrier { highest: self.checkpoint.highest, transactions: holders.iter().map(|row| row.text(0)).collect() };
        // A prepared transaction has no process, and may not have kept the name under which it was noted.
        let blockers = |barrier: &Barrier| -> Vec<String> {
            let blocking = holders
                .iter()
                .filter(|row| row.optional_int(1).is_none() || barrier.transactions.contains(&row.text(0)));
            blocking.map(|row| row.optional_string(1).unwrap_or("a prepared transaction".into())).collect()
        };
        if blockers(&current).is_empty() {
            self.barrier = None;
            return Ok(Some(current.highest));
        }
        let Some(noted) = self.barrier.take() else {
            self.barrier = Some(current);
            return Ok(None);
        };
        let waiting_for = blockers(&noted);
        if waiting_for.is_empty() {
            self.barrier = Some(current);
            return Ok(Some(noted.highest));
        }
        self.barrier = Some(noted);
        if is_full && self.next_warning <= Instant::now() {
            self.next_warning = Instant::now() + WARN_INTERVAL;
            tracing::warn!(
                pids = waiting_for.join(", "),
                "new events wait, because an open transaction may still fill one of {GAPS_MAX} gaps in the positions; hint: end that transaction"
            );
        }
        Ok(None)
    }

    /// Records that a listed position was read.
    pub(super) fn pass(&mut self, position: &str) {
        self.checkpoint.pass(position.parse().expect("the list has only bigint values"));
        self.changed = true;
    }

    /// The checkpoint in its stored form and the closed gaps, if they have changed or a page needs them anyway.
    pub(super) fn take_checkpoint(
        &mut self,
        is_list_done: bool,
        is_needed: bool,
    ) -> Option<(Arc<str>, Arc<ClosedGaps>)> {
        if let Some(through) = self.closable.take_if(|_| is_list_done) {
            let closed = self.checkpoint.close_gaps(through);
            if !closed.is_empty() {
                Arc::make_mut(&mut self.closed).add(closed);
                self.changed = true;
            }
        }
        (std::mem::take(&mut self.changed) || is_needed)
            .then(|| (self.checkpoint.to_string().into(), self.closed.clone()))
    }
}

fn select(mapping: &Mapping, condition: &str, limit: usize) -> String {
    let (table, position) = (&mapping.name, &mapping.key.sql);
    format!(
        "(SELECT {position}::bigint AS postbox_position FROM {table} WHERE {condition} ORDER BY {position} LIMIT {limit})"
    )
}

/// The query for the positions that have a row in these ranges, with at most `limit` from each.
pub(super) fn rows_in(mapping: &Mapping, ranges: impl Iterator<Item = (i64, i64)> + Clone, limit: usize) -> String {
    format!(
        "SELECT postbox_position FROM unnest('{{{}}}'::bigint[], '{{{}}}'::bigint[]) gap (postbox_first, postbox_last), LATERAL {} found",
        join(ranges.clone().map(|range| range.0), ","),
        join(ranges.map(|range| range.1), ","),
        select(mapping, &format!("{} BETWEEN postbox_first AND postbox_last", mapping.key.sql), limit),
    )
}

/// Refuses a sequence that hands out positions in blocks. Returns the problem if it is behind the checkpoint.
pub(crate) async fn verify_sequence(
    connection: &Connection,
    mapping: &Mapping,
    sequence: &Sequence,
    checkpoint: &Checkpoint,
) -> Result<Option<String>, SourceError> {
    let name = &sequence.name;
    let Some(current) = catalog::named_sequence(connection, name).await? else {
        return Err(refused(format!("the sequence {name} was dropped or renamed; hint: run `postbox check`")));
    };
    require_monotonic(&current)?;
    let (drawn, highest) = (last_drawn(connection, sequence).await?, checkpoint.highest);
    if drawn >= highest {
        return Ok(None);
    }
    let sql = format!("SELECT coalesce(max({}), 0) FROM {}", mapping.key.sql, mapping.name);
    let in_table = connection.query_one("read the highest position", sql).await?.int(0);
    // Rows beyond the sequence are earlier ones, which a rebase would send again with new ids.
    let rebase = match in_table > drawn {
        true => "",
        false => "if the table was emptied, run `postbox rebase` to send it from the start; otherwise ",
    };
    Ok(Some(format!(
        "the sequence {name} is at {drawn}, but position {highest} was already read, so new events would be skipped; \
         hint: {rebase}run SELECT setval({}, {})",
        Dialect::Postgres.literal(name),
        highest.max(in_table)
    )))
}

async fn last_drawn(connection: &Connection, sequence: &Sequence) -> Result<i64, SourceError> {
    let sql = format!("SELECT last_value - (NOT is_called)::int FROM {}", sequence.name);
    Ok(connection.query_one("read the sequence", sql).await?.int(0))
}

/// The last position that a new stream skips, if it begins with the events that were written `age` ago.
pub(crate) async fn start_position(
    connection: &Connection,
    mapping: &Mapping,
    age: Duration,
) -> Result<Option<i64>, SourceError> {
    let (table, position) = (&mapping.name, &mapping.key.sql);
    let first_recent = match &mapping.fields.created_at {
        _ if age.is_zero() => "NULL".into(),
        Some(time) => format!(
            "(SELECT min({position}) FROM {table} WHERE {} >= now() - interval '{} seconds')",
            time.sql,
            age.as_secs_f64()
        ),
        None => {
            let table = mapping.description.label();
            return Err(refused(format!(
                "begin is an age, but table {table} has no created_at; hint: use \"oldest\" or \"now\""
            )));
        }
    };
    let sql = format!("SELECT coalesce({first_recent} - 1, (SELECT max({position}) FROM {table}))");
    Ok(connection
        .query_one("find the stream's first position", sql)
        .await?
        .optional_int(0)
        .filter(|start| *start > START))
}
