//! One term of a stream's lease: acquiring, renewing and releasing it, and reading and recording progress under it.
//!
//! The worker thread owns the current [`LeaseTerm`]. Each write of progress is one IMMEDIATE transaction that first
//! checks the lease row (fencing), so a relay that lost its lease changes nothing.

use crate::config::Told;
use crate::outbox::sqlite::admin::pause;
use crate::outbox::sqlite::connection::error::{Failure, is_busy, refused, unavailable};
use crate::outbox::sqlite::connection::{Database, clock, millis};
use crate::outbox::sqlite::log::page;
use crate::outbox::sqlite::options::Options;
use crate::outbox::sqlite::retention::Retention;
use crate::outbox::sqlite::schema::{open_outbox, require_intact};
use crate::shared::crashes;
use postbox::schema::SQLITE;
use postbox_engine::failpoint::{self, Failpoint};
use postbox_engine::{
    Changes, ClaimLimit, Crashes, HeldId, HeldPage, HeldQuery, HeldState, Loaded, LogPage, SourceError,
};
use rusqlite::{Connection, OptionalExtension, TransactionBehavior::Immediate, params};
use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// SQL condition: stream `?1` has a dead event that still exists in the outbox.
pub(crate) const HAS_DEAD_EVENT: &str =
    "EXISTS (SELECT 1 FROM \"postbox_held\" h WHERE stream = ?1 AND state = 'dead' AND replay = 0
    AND EXISTS (SELECT 1 FROM \"postbox_outbox\" o WHERE o.id = h.id))";

/// The time within which a relay notices that a stream has halted or resumed. It polls twice in this time.
pub(crate) const HALT_DETECTION_TIME: Duration = Duration::from_secs(1);

pub(crate) struct LeaseTerm {
    pub(crate) database: Database,
    pub(crate) options: Arc<Options>,
    pub(crate) lease: Lease,
    pub(crate) crashes: Crashes,
    /// The greatest id returned by `read`.
    pub(crate) position: i64,
    /// The event id at `position`, if that event existed when the position was reached. Used to detect a restore.
    newest: Option<[u8; 16]>,
    /// The last cursor that this term loaded or stored.
    recorded: i64,
    /// `PRAGMA data_version` at the last empty read. It changes when another connection commits.
    pub(crate) drained_at: Option<i64>,
    /// `PRAGMA schema_version` when the tables were last found intact.
    verified_at: Cell<Option<i64>>,
    pub(crate) retention: Retention,
}

/// The lease row as this relay last wrote it. If the stored row differs, another relay took the lease or the database
/// was restored from an older copy.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Lease {
    epoch: i64,
    owner: Option<String>,
    until: Option<i64>,
    duration_ms: i64,
}

impl LeaseTerm {
    /// Acquires the lease. The inner `Err` is how long to wait, because another relay holds the lease or the stream is
    /// halted. `own_epoch` identifies this relay's previous term, whose lease it may take before expiry.
    pub(crate) fn acquire(
        options: &Arc<Options>,
        own_epoch: Option<i64>,
    ) -> Result<Result<LeaseTerm, Duration>, SourceError> {
        let database = open_outbox(&options.path, &options.schema)?;
        // NORMAL avoids an fsync under the write lock. A settle undone by a power failure causes a duplicate, never a
        // loss: the WAL is truncated at one point, and events are written before the cursor that passes them.
        database.run("configure the connection", |c| Ok(c.pragma_update(None, "synchronous", "NORMAL")?))?;
        let wal = database.run("set journal_mode WAL, which a copied database can lose", |c| {
            if c.pragma_query_value(None, "journal_mode", |row| row.get::<_, String>(0))? != "wal" {
                c.pragma_update_and_check(None, "journal_mode", "WAL", |_| Ok(()))?;
            }
            Ok(())
        });
        match wal {
            Err(error) if is_busy(&error) => {} // either mode works, and the next term tries again
            done => done?,
        }
        if options.told == Told::Place {
            register_sink(&database, options)?;
        }
        // Check without the write lock first, so that a standby relay does not block writers.
        let held = |c: &Connection| other_lease_remaining(&database, c, options, own_epoch);
        if let Some(remaining) = database.run("read the lease", held)? {
            return Ok(Err(remaining));
        }
        let taken = database.transact("acquire the lease", Immediate, |c| {
            if let Some(remaining) = held(c)? {
                return Ok(Err(remaining));
            }
            // A standby relay can get here before it has noticed that the stream halted.
            let halted = format!("SELECT {}", HAS_DEAD_EVENT);
            if options.halts && c.prepare(&database.sql(&halted))?.query_row([&options.stream], |r| r.get(0))? {
                return Ok(Err(HALT_DETECTION_TIME));
            }
            let now = clock(&database, c)?;
            let found = stored_lease(&database, c, &options.stream)?;
            if found.is_none() {
                write_initial_cursor(&database, c, options)?;
            }
            let position = checked_cursor(&database, c, options)?;
            let duration_ms = options.lease.as_millis() as i64;
            let lease = Lease {
                epoch: found.map_or(0, |lease| lease.epoch) + 1,
                owner: Some(options.relay.clone()),
                until: Some(now + duration_ms),
                duration_ms,
            };
            // Must run before the previous owner is overwritten.
            let crashes = count_crashes(&database, c, options, own_epoch)?;
            write_lease(&database, c, &options.stream, &lease)?;
            let sql = "UPDATE \"postbox_lease\" SET named = named OR ?2, archives = ?3 WHERE stream = ?1";
            let named = options.told == Told::Place;
            let archives = options.archive.is_some();
            c.prepare(&database.sql(sql))?.execute(params![options.stream, named, archives])?;
            Ok(Ok((lease, crashes, position, event_id(&database, c, position)?)))
        })?;
        database.check_file()?; // also records the current `-wal` file
        Ok(taken.map(|(lease, crashes, position, newest)| LeaseTerm {
            database,
            options: Arc::clone(options),
            lease,
            crashes,
            position,
            newest,
            recorded: position,
            drained_at: None,
            verified_at: Cell::new(None),
            retention: Retention::default(),
        }))
    }

    pub(crate) fn epoch(&self) -> i64 {
        self.lease.epoch
    }

    /// SQLite's clock, in microseconds since the Unix epoch.
    pub(crate) fn now_us(&self) -> Result<i64, SourceError> {
        Ok(self.database.run("read the clock", |c| clock(&self.database, c))? * 1_000)
    }

    pub(crate) fn renew(&mut self, last_error: Option<&str>) -> Result<(Duration, i64), SourceError> {
        self.database.check_file()?;
        let (renewed, acts) = self.database.transact("renew the lease", Immediate, |c| {
            self.fence(c)?;
            let now = clock(&self.database, c)?;
            let lease = Lease { until: Some(now + self.lease.duration_ms), ..self.lease.clone() };
            write_lease(&self.database, c, &self.options.stream, &lease)?;
            self.write_last_error(c, last_error)?;
            Ok((lease, page::last_operation(&self.database, c, &self.options.stream)?))
        })?;
        self.lease = renewed;
        Ok((self.options.lease, acts))
    }

    pub(crate) fn is_paused(&self) -> Result<bool, SourceError> {
        let read = |c: &Connection| pause::is_paused(&self.database, c, &self.options.stream);
        self.database.run("read whether the stream is paused", read)
    }

    /// See [`postbox_engine::Log::suspect`].
    pub(crate) fn suspect(&self, event: Option<HeldId>, last_error: Option<&str>) -> Result<(), SourceError> {
        let set = crashes::set_in_flight_sql("?2", "?3");
        let sql = self.database.sql(&format!("UPDATE \"postbox_lease\" SET {set} WHERE stream = ?1"));
        self.database.transact("record the in-flight event", Immediate, |c| {
            self.fence(c)?;
            c.prepare(&sql)?.execute(params![self.options.stream, event.map(crashes::format_id), last_error])?;
            Ok(())
        })
    }

    /// Releases the lease. Does nothing if another relay already holds it.
    pub(crate) fn release(self, last_error: Option<&str>) -> Result<(), SourceError> {
        self.database.transact("release the lease", Immediate, |c| {
            if stored_lease(&self.database, c, &self.options.stream)?.as_ref() == Some(&self.lease) {
                let free = Lease { owner: None, until: None, ..self.lease.clone() };
                write_lease(&self.database, c, &self.options.stream, &free)?;
                self.write_last_error(c, last_error)?;
            }
            Ok(())
        })
    }

    fn write_last_error(&self, c: &Connection, last_error: Option<&str>) -> Result<(), Failure> {
        let sql = "UPDATE \"postbox_lease\" SET error = ?2 WHERE stream = ?1 AND error IS NOT ?2";
        c.prepare(&self.database.sql(sql))?.execute(params![self.options.stream, last_error])?;
        Ok(())
    }

    pub(crate) fn record(&mut self, changes: &Changes<i64>) -> Result<(), SourceError> {
        self.database.transact("record delivery progress", Immediate, |c| {
            self.fence(c)?;
            if let Some(mark) = changes.mark {
                let sql = "INSERT INTO \"postbox_cursor\" (stream, last_id, epoch, relay, sent_at, at) \
                     VALUES (?1, ?2, ?3, ?4, {now} - ?5, {now})
                    ON CONFLICT DO NOTHING";
                let options = &self.options;
                c.prepare(&self.database.sql(sql))?.execute(params![
                    options.stream,
                    mark,
                    self.lease.epoch,
                    options.relay,
                    age(changes.sent),
                ])?;
            }
            self.record_held(c, changes)?;
            Ok(failpoint::pass(Failpoint::Settling)?)
        })?;
        self.recorded = self.recorded.max(changes.mark.unwrap_or_default());
        Ok(())
    }

    fn record_held(&self, c: &Connection, changes: &Changes<i64>) -> Result<(), Failure> {
        if changes.held.is_empty() {
            return Ok(());
        }
        // A later admin operation wins, except over a publication or a new dead letter.
        let sql = "INSERT INTO \"postbox_held\" (stream, id, key, state, attempts, due_at, error, relay, sent_at, at, \
            replay, act, failing)
            VALUES (?1, ?2, ?3, ?4, ?5, coalesce((SELECT o.available_at FROM \"postbox_outbox\" o \
            WHERE ?4 = 'delayed' AND o.id = ?2), {now} + ?6), ?7, ?8, {now} - ?9, {now}, ?10, ?11, ?12)
            ON CONFLICT (stream, id, replay) DO UPDATE SET state = excluded.state, attempts = excluded.attempts, \
            failing = excluded.failing,
              due_at = excluded.due_at, error = coalesce(excluded.error, error), relay = excluded.relay,
              sent_at = coalesce(excluded.sent_at, sent_at), at = excluded.at
            WHERE act = excluded.act OR excluded.state IN ('done', 'replay')";
        let mut insert = c.prepare(&self.database.sql(sql))?;
        for held in &changes.held {
            let timed = matches!(held.state, HeldState::Retry | HeldState::Delayed | HeldState::Replay);
            insert.execute(params![
                self.options.stream,
                held.event.id(),
                held.event.key() as i64,
                held.state.name(),
                held.attempts,
                timed.then(|| held.due.as_micros().div_ceil(1000) as i64),
                held.error.as_deref(),
                self.options.relay,
                age(held.sent),
                held.event.replay(),
                held.act,
                i64::try_from(held.failing.as_millis()).unwrap_or(i64::MAX),
            ])?;
        }
        Ok(())
    }

    pub(crate) fn load(&self, known: &[HeldId]) -> Result<Loaded, SourceError> {
        self.database.run("read the held events", |c| page::load(&self.database, c, &self.options, known))
    }

    pub(crate) fn held(&self, query: &HeldQuery, bytes_max: i64) -> Result<HeldPage, SourceError> {
        self.database
            .run("read the held events", |c| page::held(&self.database, c, &self.options.stream, query, bytes_max))
    }

    /// The next page; `None` when there is none yet.
    pub(crate) fn read(&mut self, limit: ClaimLimit, bytes_max: i64) -> Result<Option<LogPage<i64>>, SourceError> {
        let read = "read new events";
        let version = self
            .database
            .run(read, |c| Ok(c.prepare("PRAGMA data_version")?.query_row([], |r| r.get::<_, i64>(0))?))?;
        if self.drained_at == Some(version) {
            self.database.check_file()?;
            return Ok(None);
        }
        let page = self.database.transact(read, rusqlite::TransactionBehavior::Deferred, |c| {
            let schema_version = c.prepare("PRAGMA schema_version")?.query_row([], |r| r.get(0))?;
            if self.verified_at.get() != Some(schema_version) {
                require_intact(&self.database, &SQLITE[0])?;
                self.verified_at.set(Some(schema_version));
            }
            self.fence(c)?;
            page::read(&self.database, c, self.position, limit, bytes_max)
        })?;
        if let Some(event) = page.events.last() {
            (self.position, self.newest) = (page.mark, Some(event.event_id()));
        }
        if page.events.is_empty() {
            self.drained_at = Some(version);
            return Ok(None);
        }
        self.drained_at = None;
        Ok(Some(page))
    }

    /// Checks that the stored lease is the one this term last wrote, and that the database was not restored.
    pub(crate) fn fence(&self, c: &Connection) -> Result<(), Failure> {
        let found = stored_lease(&self.database, c, &self.options.stream)?;
        if found.as_ref() == Some(&self.lease) && self.history_is_intact(c)? {
            return Ok(());
        }
        if found.is_some_and(|found| (found.epoch, &found.owner) != (self.lease.epoch, &self.lease.owner)) {
            return Err(SourceError::lease_lost().into());
        }
        Err(unavailable(format!(
            "{}: the database was restored to an earlier state while the relay was running; resuming from its cursor",
            self.options.path.display()
        ))
        .into())
    }

    /// Returns false if the database was restored from a backup, which can contain an identical lease row.
    ///
    /// There are three signs: the cursor is behind the recorded one, a different event has the last id read, or that id
    /// is not allocated yet. A missing event alone is no sign, because retention deletes events. Neither is an event
    /// that reappears, because an archive replay restores events.
    fn history_is_intact(&self, c: &Connection) -> Result<bool, Failure> {
        Ok(stored_cursor(&self.database, c, &self.options.stream)? >= self.recorded
            && match event_id(&self.database, c, self.position)? {
                Some(id) => self.newest.is_none_or(|newest| newest == id),
                None => newest_id(c, &self.options.schema)? >= self.position,
            })
    }
}

fn event_id(database: &Database, c: &Connection, id: i64) -> Result<Option<[u8; 16]>, Failure> {
    let sql = database.sql("SELECT event_id FROM \"postbox_outbox\" WHERE id = ?1");
    let text: Option<String> = c.prepare(&sql)?.query_row([id], |r| r.get(0)).optional()?;
    Ok(text.map(|text| page::event_id(&text)))
}

fn stored_cursor(database: &Database, c: &Connection, stream: &str) -> Result<i64, Failure> {
    let sql = database.sql("SELECT coalesce(max(last_id), 0) FROM \"postbox_cursor\" WHERE stream = ?1");
    Ok(c.prepare(&sql)?.query_row([stream], |r| r.get(0))?)
}

/// The greatest id that any event ever had.
fn newest_id(c: &Connection, schema: &str) -> Result<i64, Failure> {
    let sql = "SELECT coalesce(max(seq), 0) FROM sqlite_sequence WHERE name = ?1";
    Ok(c.prepare(sql)?.query_row([format!("{schema}_outbox")], |r| r.get(0))?)
}

/// Marks the stream as having a sink, and revokes the lease of a relay that runs without one. That relay would print
/// events that are meant for the sink.
fn register_sink(database: &Database, options: &Options) -> Result<(), SourceError> {
    let unnamed = "SELECT EXISTS (SELECT 1 FROM \"postbox_lease\" WHERE stream = ?1 AND NOT named)";
    let unnamed = |c: &Connection| Ok(c.prepare(&database.sql(unnamed))?.query_row([&options.stream], |r| r.get(0))?);
    if database.run("check whether the stream has a sink", unnamed)? {
        let name = "UPDATE \"postbox_lease\" SET named = 1, epoch = epoch + (owner IS NOT NULL), owner = NULL, \
            until = NULL WHERE stream = ?1 AND NOT named";
        database.transact("record that the stream has a sink", Immediate, |c| {
            c.prepare(&database.sql(name))?.execute([&options.stream])?;
            Ok(())
        })?;
    }
    Ok(())
}

/// The remaining time of another relay's lease, if there is one.
///
/// # Errors
/// The stream has a sink, but this relay has none configured. See [`Told`].
fn other_lease_remaining(
    database: &Database,
    c: &Connection,
    options: &Options,
    own_epoch: Option<i64>,
) -> Result<Option<Duration>, Failure> {
    let named = "SELECT EXISTS (SELECT 1 FROM \"postbox_lease\" WHERE stream = ?1 AND named)";
    if options.told == Told::Nothing && c.prepare(&database.sql(named))?.query_row([&options.stream], |r| r.get(0))? {
        return Err(crate::error::sink_not_configured(&options.stream).into());
    }
    let Some(Lease { epoch, owner: Some(owner), until: Some(until), duration_ms }) =
        stored_lease(database, c, &options.stream)?
    else {
        return Ok(None);
    };
    let now = clock(database, c)?;
    let ours = owner == options.relay && Some(epoch) == own_epoch;
    // An expiry more than two lease durations ahead means that the clock was set back.
    let holds = until > now && until <= now + 2 * duration_ms;
    Ok((holds && !ours).then(|| millis(until - now)))
}

/// Updates and returns the crash history: whether the previous owner exited without releasing the lease, and which
/// event was in flight. A new stream has no history.
fn count_crashes(
    database: &Database,
    c: &Connection,
    options: &Options,
    own_epoch: Option<i64>,
) -> Result<Crashes, Failure> {
    let set = crashes::count_crash_sql("(owner IS NOT NULL AND epoch IS NOT ?2)");
    let sql = format!("UPDATE \"postbox_lease\" SET {set} WHERE stream = ?1 RETURNING crashes, suspect, alone");
    let read = |r: &rusqlite::Row<'_>| {
        Ok(crashes::from_columns(r.get(0)?, r.get::<_, Option<String>>(1)?.as_deref(), r.get(2)?))
    };
    let crashes = c.prepare(&database.sql(&sql))?.query_row(params![options.stream, own_epoch], read).optional()?;
    Ok(crashes.unwrap_or_default())
}

fn stored_lease(database: &Database, c: &Connection, stream: &str) -> Result<Option<Lease>, Failure> {
    let sql = database.sql("SELECT epoch, owner, until, lasts FROM \"postbox_lease\" WHERE stream = ?1");
    let lease = |r: &rusqlite::Row<'_>| {
        Ok(Lease { epoch: r.get(0)?, owner: r.get(1)?, until: r.get(2)?, duration_ms: r.get(3)? })
    };
    Ok(c.prepare(&sql)?.query_row([stream], lease).optional()?)
}

fn write_lease(database: &Database, c: &Connection, stream: &str, lease: &Lease) -> Result<(), Failure> {
    let sql = "INSERT INTO \"postbox_lease\" (stream, epoch, owner, until, lasts) VALUES (?1, ?2, ?3, ?4, ?5)
        ON CONFLICT (stream) DO UPDATE SET epoch = excluded.epoch, owner = excluded.owner, until = excluded.until, \
        lasts = excluded.lasts";
    c.prepare(&database.sql(sql))?.execute(params![
        stream,
        lease.epoch,
        lease.owner,
        lease.until,
        lease.duration_ms
    ])?;
    Ok(())
}

/// Writes the initial cursor of a new stream. Epoch -1 marks the events up to that cursor as skipped.
///
/// The stream skips expired events, including those that remain only because they are held or were restored from the
/// archive. It also skips events older than `options.begin`. Events that any stream had passed at that time had
/// committed by then, so no newer event is skipped.
fn write_initial_cursor(database: &Database, c: &Connection, options: &Options) -> Result<(), Failure> {
    let millis = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX / 2);
    let sql = "SELECT o.id - 1 FROM \"postbox_outbox\" o WHERE o.created_at > {now} - ?1 OR NOT EXISTS (
        SELECT 1 FROM \"postbox_lease\" l CROSS JOIN \"postbox_held\" h ON h.stream = l.stream AND h.id = o.id) \
        ORDER BY o.id LIMIT 1";
    let keep = options.retention.map_or(i64::MAX / 2, millis);
    let left = c.prepare(&database.sql(sql))?.query_row([keep], |r| r.get(0)).optional()?;
    let left: i64 = left.map_or_else(|| newest_id(c, &options.schema), Ok)?;
    // Events that are retained for a slow stream also go to the new stream.
    let sql = "SELECT min(coalesce((SELECT max(c.last_id) FROM \"postbox_cursor\" c WHERE c.stream = l.stream), 0)) \
        FROM \"postbox_lease\" l";
    let passed: Option<i64> = c.prepare(&database.sql(sql))?.query_row([], |r| r.get(0))?;
    let removed = passed.map_or(left, |passed| left.min(passed));
    let older = match options.begin {
        None => 0,
        Some(Duration::ZERO) => newest_id(c, &options.schema)?,
        Some(ago) => {
            let sql = "SELECT coalesce(max(last_id), 0) FROM \"postbox_cursor\" WHERE at <= {now} - ?1";
            c.prepare(&database.sql(sql))?.query_row([millis(ago)], |r| r.get(0))?
        }
    };
    let sql = "INSERT INTO \"postbox_cursor\" (stream, last_id, epoch, relay, at) SELECT ?1, ?2, -1, ?3, {now} \
        WHERE ?2 > 0 ON CONFLICT DO NOTHING";
    c.prepare(&database.sql(sql))?.execute(params![options.stream, removed.max(older), options.relay])?;
    Ok(())
}

/// Returns the stored cursor.
///
/// # Errors
/// The outbox was recreated and its ids restarted. New events would get ids below the cursor and never be sent.
fn checked_cursor(database: &Database, c: &Connection, options: &Options) -> Result<i64, Failure> {
    let cursor = stored_cursor(database, c, &options.stream)?;
    let newest = newest_id(c, &options.schema)?;
    if cursor <= newest {
        return Ok(cursor);
    }
    Err(refused(format!(
        "{}: the cursor of stream {:?} is at id {cursor}, but the highest id ever written is {newest}, so the outbox \
         was recreated; hint: run `postbox rebase` to send its events from the beginning",
        database.path.display(),
        options.stream,
    ))
    .into())
}

/// Milliseconds since the event was handed to the sink. Rounded down, so that the stored time is an upper bound.
fn age(sent: Option<Instant>) -> Option<i64> {
    sent.map(|sent| i64::try_from(sent.elapsed().as_millis()).unwrap_or(i64::MAX))
}
