//! Schedules the deletion of expired events and redundant cursor rows. The worker thread runs it in small steps
//! between requests.
//!
//! An event expires one retention period after every stream has passed it. An event that is held, or was held within
//! that period, is never deleted. With an archive, events are archived first.
//!
//! To sweep is to delete a batch of expired events. To thin is to delete old cursor rows down to one per second.

pub(super) mod archive;
mod delete;
mod expiry;
pub(super) mod stored;

use crate::admin::Filter;
use crate::admin::acts::Act;
use crate::outbox::sqlite::connection::Database;
use crate::outbox::sqlite::connection::error::is_busy;
use crate::outbox::sqlite::options::Options;
use crate::outbox::sqlite::retention::archive::{Archive, any_stream_archives};
use crate::outbox::sqlite::retention::delete::{Swept, sweep, thin};
use crate::outbox::sqlite::state::operation;
use postbox_engine::{SourceError, SourceMeter};
use rusqlite::TransactionBehavior;
use std::time::{Duration, Instant};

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
        let stepped = database.with_lock_timeout(LOCK_TIMEOUT, |database| self.work(database, options));

        let delay = match stepped {
            Ok(remaining) => self.after_success(remaining, meter),
            Err(error) => self.after_failure(&error, meter),
        };
        self.next = Some(Instant::now() + delay);
    }

    /// Archives one page and deletes one batch. Discards expired dead events if nothing else is left to do.
    fn work(&mut self, database: &Database, options: &Options) -> Result<Remaining, SourceError> {
        let options = &Options { retention: stored::period(database, options)?, ..options.clone() };

        // An error is returned only at the end, so that a full archive does not stall thinning.
        let archiving = match options.retention {
            Some(keep) if self.archive.ready.is_none() => self.archive.page(database, options, keep),
            _ => Ok(false),
        };
        let (swept, thinned) = self.delete(database, options)?;

        let is_quiet = !swept.more && thinned.is_none() && !matches!(archiving, Ok(true));
        if is_quiet {
            self.discard_expired_dead(database, options)?;
        }

        self.advance_sweep(swept, options);
        self.thinned = thinned.unwrap_or(self.thinned);

        stored::require_archive(database, options)?;
        Ok(Remaining { sweeping: swept.more, thinning: thinned.is_some(), archiving: archiving? })
    }

    /// Runs [`sweep`] and [`thin`] in one transaction, and returns the result of each.
    fn delete(&self, database: &Database, options: &Options) -> Result<(Swept, Option<i64>), SourceError> {
        let has_archive = options.archive.is_some();

        database.transact("delete old events", TransactionBehavior::Immediate, |connection| {
            // Without an archive of its own, this relay leaves the deletion to a stream that has one.
            let may_delete =
                if has_archive { self.archive.ready.is_some() } else { !any_stream_archives(database, connection)? };
            let swept = match options.retention {
                Some(keep) if may_delete => sweep(database, connection, self.swept, keep, self.archive.ready)?,
                _ => Swept { to: self.swept, more: false },
            };

            let thinned = thin(database, connection, &options.stream, self.thinned)?;
            Ok((swept, thinned))
        })
    }

    /// Discards the events that have been dead for longer than `dead_retention`. That scans every dead event under the
    /// write lock, so it runs rarely.
    fn discard_expired_dead(&mut self, database: &Database, options: &Options) -> Result<(), SourceError> {
        let Some(dead_retention) = options.dead_retention else { return Ok(()) };

        let is_due = self.dead_discarded_at.is_none_or(|at| at.elapsed() > rescan_interval(Some(dead_retention)));
        if is_due {
            let act = Act::discard_expired_dead(&options.stream, &options.relay, dead_retention);
            act.log_discarded(operation::apply(database, &act, &Filter::default(), &mut |_| ())?);
            self.dead_discarded_at = Some(Instant::now());
        }
        Ok(())
    }

    /// Continues after the batch, or starts the next full scan if this one is complete and another is due.
    fn advance_sweep(&mut self, swept: Swept, options: &Options) {
        self.swept = swept.to;
        if swept.more {
            return;
        }

        // With an archive, each scan deletes only one archived batch, and the next batch can have lower ids.
        let is_rescan_due = options.archive.is_some()
            || self.rescanned_at.is_none_or(|at| at.elapsed() > rescan_interval(options.retention));
        if is_rescan_due {
            self.swept = 0;
            self.rescanned_at = Some(Instant::now());
        }
    }

    /// Returns the delay until the next step.
    fn after_success(&mut self, remaining: Remaining, meter: &SourceMeter) -> Duration {
        let Remaining { sweeping, thinning, archiving } = remaining;
        self.succeeded_at = Some(Instant::now());

        let mut batch_finished = false;
        if !sweeping && !archiving {
            // This batch is deleted, and another may follow.
            batch_finished = std::mem::take(&mut self.archive).ready.is_some();
        }
        if !archiving {
            // Clears the reported error, but not while archiving goes on: on a full disk, the first pages of every
            // retry succeed.
            meter.retention_is(None);
        }

        if sweeping || thinning || archiving || batch_finished { STEP_INTERVAL } else { IDLE_INTERVAL }
    }

    /// Reports the error, and returns the delay until the next step.
    fn after_failure(&mut self, error: &SourceError, meter: &SourceMeter) -> Duration {
        // Retention yields to active writers.
        if is_busy(error) && self.succeeded_at.get_or_insert_with(Instant::now).elapsed() < LOCKED_MAX {
            return LOCKED_BACKOFF;
        }

        let last_error = Some(error.message.clone());
        // Stores the error in the meter, from where a lease renewal copies it into the lease row.
        let previous_error = meter.retention_is(last_error.clone());
        if previous_error != last_error {
            tracing::warn!(%error, "retention failed");
        }
        ERROR_BACKOFF
    }
}

/// The kinds of work that a step has not finished.
#[derive(Clone, Copy)]
struct Remaining {
    sweeping: bool,
    thinning: bool,
    archiving: bool,
}

/// The time between full scans, and thus how long an event may outlive `keep`.
fn rescan_interval(keep: Option<Duration>) -> Duration {
    keep.map_or(Duration::ZERO, |keep| (keep / 8).min(RESCAN_INTERVAL_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outbox::sqlite::log::lease::LeaseTerm;
    use crate::outbox::sqlite::retention::expiry::not_held_within;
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
        let folder = tempfile::tempdir().expect("a folder");
        let archive = tempfile::tempdir().expect("a folder");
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
