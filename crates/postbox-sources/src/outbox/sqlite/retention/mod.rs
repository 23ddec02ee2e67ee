//! Deletes expired events and redundant cursor rows. The worker thread runs it in small steps between requests.
//!
//! An event expires one retention period after every stream has passed it. An event that is held, or was held within
//! that period, is never deleted. With an archive, events are archived first.

pub(super) mod archive;
pub(super) mod expiry;

use crate::admin::Filter;
use crate::admin::acts::Act;
use crate::outbox::sqlite::connection::Database;
use crate::outbox::sqlite::connection::error::{Failure, is_busy};
use crate::outbox::sqlite::options::Options;
use crate::outbox::sqlite::retention::archive::{Archive, IS_ARCHIVED};
use crate::outbox::sqlite::retention::expiry::{not_held_within, slowest_cursor};
use crate::outbox::sqlite::state::operation;
use postbox_engine::failpoint::{self, Failpoint};
use postbox_engine::{SourceError, SourceMeter};
use rusqlite::{Connection, TransactionBehavior, params};
use std::time::{Duration, Instant};

/// Rows examined per step. That holds the write lock for a few milliseconds, between the application's commits.
const BATCH_SIZE: i64 = 500;
/// The delay between steps while work remains.
const STEP_INTERVAL: Duration = Duration::from_millis(20);
/// The delay after all work is done.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// The upper limit of [`rescan_interval`].
const RESCAN_INTERVAL_MAX: Duration = Duration::from_secs(3_600);
/// The delay after a step that did not get the write lock.
const LOCKED_BACKOFF: Duration = Duration::from_secs(1);
/// How long the write lock may be unavailable before retention reports an error.
const LOCKED_MAX: Duration = Duration::from_secs(300);
/// The delay after a failed step.
const ERROR_BACKOFF: Duration = Duration::from_secs(10);
/// How long a step waits for the write lock. Reads and lease renewals wait meanwhile.
const LOCK_TIMEOUT: Duration = Duration::from_millis(50);
/// How long every cursor row is kept, in milliseconds. After that, one row per second is enough to trace when an event
/// was sent.
const THIN_AFTER_MS: i64 = 5 * 60 * 1000;

/// The progress and schedule of retention within one lease term.
#[derive(Default)]
pub(super) struct Retention {
    next: Option<Instant>,
    /// The last event id examined. The events that remain below it are held. There can be a million, and each batch
    /// takes the write lock, so they are rescanned only occasionally.
    swept: i64,
    /// When the last full scan started.
    rescanned_at: Option<Instant>,
    /// When expired dead events were last discarded.
    dead_discarded_at: Option<Instant>,
    /// Cursor rows up to here were thinned.
    thinned: i64,
    archive: Archive,
    /// When a step last succeeded or, before any success, first failed to get the write lock.
    succeeded_at: Option<Instant>,
}

impl Retention {
    /// When the next `step` is due. `None` before the first one.
    pub(super) fn due(&self) -> Option<Instant> {
        self.next
    }

    /// Runs one step and schedules the next. After a failure the rows stay, and the next step tries again.
    pub(super) fn step(&mut self, database: &Database, options: &Options, meter: &SourceMeter) {
        let done = database.with_lock_timeout(LOCK_TIMEOUT, |database| {
            let archiving = match options.retention.filter(|_| self.archive.ready.is_none()) {
                Some(keep) => self.archive.page(database, options, keep),
                None => Ok(false),
            };
            let left = self.delete(database, options)?;
            let quiet = !left.0.more && left.1.is_none() && !matches!(archiving, Ok(true));
            // Discarding scans every dead event under the write lock, so it runs rarely.
            let due =
                |after| self.dead_discarded_at.is_none_or(|at: Instant| at.elapsed() > rescan_interval(Some(after)));
            if let Some(after) = options.dead_retention.filter(|after| quiet && due(*after)) {
                let act = Act::discard_expired_dead(&options.stream, &options.relay, after);
                act.log_discarded(operation::apply(database, &act, &Filter::default(), &mut |_| ())?);
                self.dead_discarded_at = Some(Instant::now());
            }
            Ok((left, archiving))
        });
        let done = done.and_then(|((swept, thinned), archiving)| {
            self.swept = swept.to;
            if !swept.more
                && (options.archive.is_some()
                    || self.rescanned_at.is_none_or(|at| at.elapsed() > rescan_interval(options.retention)))
            {
                (self.swept, self.rescanned_at) = (0, Some(Instant::now()));
            }
            self.thinned = thinned.unwrap_or(self.thinned);
            // A full archive does not stall thinning.
            Ok((swept.more || thinned.is_some(), swept.more, archiving?))
        });
        let delay = match done {
            Ok((more, sweeping, archiving)) => {
                self.succeeded_at = Some(Instant::now());
                let mut batch_finished = false;
                if !sweeping && !archiving {
                    // This batch is deleted, and another may follow.
                    batch_finished = std::mem::take(&mut self.archive).ready.is_some();
                }
                if !archiving {
                    // Not earlier: on a full disk, the first pages of every retry succeed.
                    meter.retention_is(None);
                }
                if more || archiving || batch_finished { STEP_INTERVAL } else { IDLE_INTERVAL }
            }
            // Retention yields to active writers.
            Err::<_, SourceError>(error)
                if is_busy(&error) && self.succeeded_at.get_or_insert_with(Instant::now).elapsed() < LOCKED_MAX =>
            {
                LOCKED_BACKOFF
            }
            Err(error) => {
                let last_error = Some(crate::shared::crashes::LeaseError::Retention.encode(&error.message));
                if meter.retention_is(last_error.clone()) != last_error {
                    tracing::warn!(%error, "retention failed");
                }
                ERROR_BACKOFF
            }
        };
        self.next = Some(Instant::now() + delay);
    }

    fn delete(&self, database: &Database, options: &Options) -> Result<(Swept, Option<i64>), SourceError> {
        let keep = options.retention.filter(|_| options.archive.is_none() || self.archive.ready.is_some());
        database.transact("delete old events", TransactionBehavior::Immediate, |c| {
            let none = Swept { to: self.swept, more: false };
            let archived = "SELECT EXISTS (SELECT 1 FROM \"postbox_lease\" WHERE archives)";
            let elsewhere = options.archive.is_none()
                && c.prepare(&database.sql(archived))?.query_row([], |r| r.get::<_, bool>(0))?;
            let keep = keep.filter(|_| !elsewhere);
            let swept = keep.map_or(Ok(none), |keep| sweep(database, c, self.swept, keep, self.archive.ready))?;
            Ok((swept, thin(database, c, &options.stream, self.thinned)?))
        })
    }
}

/// The time between full scans, and thus how long an event may outlive `keep`.
fn rescan_interval(keep: Option<Duration>) -> Duration {
    keep.map_or(Duration::ZERO, |keep| (keep / 8).min(RESCAN_INTERVAL_MAX))
}

/// The result of one [`sweep`].
#[derive(Clone, Copy)]
struct Swept {
    to: i64,
    /// More expired events may follow `to`.
    more: bool,
}

/// Deletes the expired events in the next batch after id `from`. With an archive, `archived` is the last archived id,
/// and only archived events are deleted.
fn sweep(
    database: &Database,
    c: &Connection,
    from: i64,
    keep: Duration,
    archived: Option<i64>,
) -> Result<Swept, Failure> {
    let bound = slowest_cursor(database, c, keep)?.min(archived.unwrap_or(i64::MAX));
    let sql = "SELECT max(id), count(*) FROM (SELECT id FROM \"postbox_outbox\" WHERE id > ?1 AND id <= ?2 \
        ORDER BY id LIMIT ?3)";
    let (last, count): (Option<i64>, i64) =
        c.prepare(&database.sql(sql))?.query_row(params![from, bound, BATCH_SIZE], |r| Ok((r.get(0)?, r.get(1)?)))?;
    let Some(last) = last else { return Ok(Swept { to: from, more: false }) };
    let listed = if archived.is_some() { IS_ARCHIVED } else { "true" };
    let not_held_within = not_held_within(keep);
    let sql =
        format!("DELETE FROM \"postbox_outbox\" AS o WHERE id > ?1 AND id <= ?2 AND {not_held_within} AND {listed}");
    c.prepare(&database.sql(&sql))?.execute(params![from, last])?;
    failpoint::pass(Failpoint::Emptying)?;
    let sql = "DELETE FROM \"postbox_held\" WHERE state IN ('done', 'discarded') AND stream IN (SELECT stream \
        FROM \"postbox_lease\")
        AND id > ?1 AND id <= ?2 AND NOT EXISTS (SELECT 1 FROM \"postbox_outbox\" o WHERE o.id = \"postbox_held\".id)";
    c.prepare(&database.sql(sql))?.execute(params![from, last])?;
    // Delete the cursor rows that cover only deleted events. Traces still need the rows that cover a held event. A
    // stream's newest row is its cursor, and stays because it is not below the bound. Its initial row (epoch -1) stays
    // to identify skipped events.
    let sql = "DELETE FROM \"postbox_cursor\" WHERE (stream, last_id) IN (
        SELECT c.stream, c.last_id FROM \"postbox_lease\" l JOIN \"postbox_cursor\" c ON c.stream = l.stream
        WHERE c.last_id >= ?1 AND c.last_id < ?2 AND c.epoch >= 0 AND NOT EXISTS (SELECT 1 FROM \"postbox_outbox\" o \
        WHERE o.id <= c.last_id
          AND o.id > coalesce((SELECT max(p.last_id) FROM \"postbox_cursor\" p WHERE p.stream = c.stream \
          AND p.last_id < c.last_id), 0)))";
    c.prepare(&database.sql(sql))?.execute(params![from, last])?;
    Ok(Swept { to: last, more: count == BATCH_SIZE })
}

/// Keeps only the last cursor row of each second among those older than [`THIN_AFTER_MS`]. Returns the position to
/// continue from, or `None` when done.
fn thin(database: &Database, c: &Connection, stream: &str, from: i64) -> Result<Option<i64>, Failure> {
    let sql = "SELECT max(last_id), count(*) FROM (SELECT last_id FROM \"postbox_cursor\"
        WHERE stream = ?1 AND last_id > ?2 AND at < {now} - ?3 ORDER BY last_id LIMIT ?4)";
    let (last, count): (Option<i64>, i64) = c
        .prepare(&database.sql(sql))?
        .query_row(params![stream, from, THIN_AFTER_MS, BATCH_SIZE], |r| Ok((r.get(0)?, r.get(1)?)))?;
    let Some(last) = last else { return Ok(None) };
    let sql = "DELETE FROM \"postbox_cursor\" WHERE stream = ?1 AND last_id IN (
        SELECT c.last_id FROM \"postbox_cursor\" c JOIN \"postbox_cursor\" n ON n.stream = ?1 AND n.last_id = (
          SELECT min(m.last_id) FROM \"postbox_cursor\" m WHERE m.stream = ?1 AND m.last_id > c.last_id)
        WHERE c.stream = ?1 AND c.last_id > ?2 AND c.last_id <= ?3 AND c.at / 1000 = n.at / 1000 \
        AND c.epoch = n.epoch)";
    c.prepare(&database.sql(sql))?.execute(params![stream, from, last])?;
    Ok((count == BATCH_SIZE).then_some(last))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outbox::sqlite::log::lease::LeaseTerm;
    use crate::outbox::sqlite::schema::{migrate, open_outbox};
    use std::sync::Arc;

    /// An empty outbox that lives as long as the returned directory.
    fn outbox(schema: &str) -> (tempfile::TempDir, Database) {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("shop.db");
        migrate(&path, schema).expect("migrated");
        (folder, open_outbox(&path, schema).expect("opened"))
    }

    /// A failed attempt frees its disk space, so the first pages of the next attempt succeed.
    #[test]
    fn an_archive_that_fills_up_stays_told_while_it_is_tried_again() {
        let (folder, archive) = (tempfile::tempdir().expect("a folder"), tempfile::tempdir().expect("a folder"));
        let path = folder.path().join("shop.db");
        migrate(&path, "postbox").expect("migrated");
        std::fs::write(archive.path().join("2026-02"), "no folder").expect("written");
        let retention = Some(Duration::ZERO);
        let archive = Some(archive.path().to_owned());
        let options = Arc::new(Options { retention, archive, ..Options::new(&path) });
        let mut term = LeaseTerm::acquire(&options, None).expect("asked").expect("the lease");
        let sql = "WITH RECURSIVE n(n) AS (VALUES (1) UNION ALL SELECT n + 1 FROM n WHERE n < 501)
            INSERT INTO postbox_outbox (aggregate_type, aggregate_id, event_type, created_at)
            SELECT 'order', n, 't', unixepoch(iif(n = 501, '2026-02-02', '2026-01-02')) * 1000 FROM n;
            INSERT INTO postbox_cursor (stream, last_id, epoch, relay, at) VALUES ('main', 501, 1, 'r', 0)";
        term.database.connection.execute_batch(sql).expect("written");
        let meter = SourceMeter::default();
        let reported = [(); 4].map(|()| {
            term.retention.step(&term.database, &options, &meter);
            meter.retention_trouble().is_some()
        });
        assert_eq!(reported, [false, true, true, true]);
    }

    /// The other stream's cursor rows record when the event was published there, and by which relay.
    #[test]
    fn what_one_stream_holds_is_told_of_in_the_others_as_it_was() {
        let (_folder, database) = outbox("postbox");
        let sql = "INSERT INTO postbox_outbox (aggregate_type, aggregate_id, event_type) \
            VALUES ('a', '1', 't'), ('a', '2', 't'), ('a', '3', 't'), ('a', '4', 't'), ('a', '5', 't');
            INSERT INTO postbox_lease (stream, epoch, lasts) VALUES ('main', 1, 1), ('slow', 1, 1);
            INSERT INTO postbox_cursor (stream, last_id, epoch, relay, at) \
            VALUES ('main', 1, 1, 'r', 0), ('main', 3, 1, 'r', 0), ('main', 4, 1, 'r', 0), ('main', 5, 1, 'r', 0), \
            ('slow', 5, 1, 'r', 0);
            INSERT INTO postbox_held (stream, id, key, state, attempts, relay, at) \
            VALUES ('slow', 2, 1, 'dead', 1, 'r', 0)";
        database.connection.execute_batch(sql).expect("written");
        let swept = database.run("sweep", |c| sweep(&database, c, 0, Duration::ZERO, None)).expect("swept");
        assert_eq!((swept.to, swept.more), (5, false));
        let left = "SELECT group_concat(stream || ' ' || last_id) FROM (SELECT * FROM postbox_cursor \
            ORDER BY stream, last_id)";
        let left: String = database.connection.query_row(left, [], |r| r.get(0)).expect("read");
        assert_eq!(left, "main 3,main 5,slow 5");
    }

    /// The query runs under the write lock.
    #[test]
    fn of_many_held_events_only_those_of_the_piece_are_looked_at() {
        let (_folder, database) = outbox("odd");
        let sql =
            format!("EXPLAIN QUERY PLAN SELECT id FROM \"postbox_outbox\" o WHERE {}", not_held_within(Duration::ZERO));
        let mut explained = database.connection.prepare(&database.sql(&sql)).expect("a statement");
        let steps = explained.raw_query().mapped(|row| row.get::<_, String>(3)).map(|step| step.expect("a text"));
        let held = steps.filter(|step| step.contains(" h ")).collect::<Vec<_>>();
        assert_eq!(held, ["SEARCH h USING PRIMARY KEY (stream=? AND id=?)"]);
    }
}
