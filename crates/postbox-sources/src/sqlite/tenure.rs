//! One tenure of a stream's lease: taking and proving it, recording progress under it. Every record is one IMMEDIATE
//! transaction, fenced by the lease row as this tenure wrote it last; a lost lease changes nothing.

use super::connection::Database;
use super::error::{Failure, is_busy, refused, unavailable};
use super::retention::Retention;
use super::{Options, admin, page, repair};
use crate::{Told, crashes};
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

pub(super) struct Tenure {
    pub(super) database: Database,
    pub(super) options: Arc<Options>,
    pub(super) lease: Lease,
    pub(super) crashes: Crashes,
    /// The greatest id returned by `read`.
    pub(super) position: i64,
    /// The event of that id, where it was there when the id was reached.
    newest: Option<[u8; 16]>,
    /// What the stored cursor says, as far as this tenure knows.
    recorded: i64,
    /// `PRAGMA data_version` when nothing was left to read; while it stays the same nobody else has committed.
    pub(super) drained_at: Option<i64>,
    /// `PRAGMA schema_version` when the tables were last found intact.
    verified_at: Cell<Option<i64>>,
    pub(super) retention: Retention,
}

/// The lease row as we wrote it last. A row that differs in any column is not ours any more, or comes from an older
/// copy of the database.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Lease {
    epoch: i64,
    owner: Option<String>,
    until: Option<i64>,
    lasts: i64,
}

impl Tenure {
    /// `mine`: the epoch of our last tenure, which we may prolong before its lease ends. `Err` inside: how long
    /// another relay holds it.
    pub(super) fn begin(options: &Arc<Options>, mine: Option<i64>) -> Result<Result<Tenure, Duration>, SourceError> {
        let database = Database::open(&options.path, &options.schema)?;
        // A settle that a power cut takes back is a duplicate, never a loss: the log is cut at one point, and what
        // the cursor has passed was written before it. So the relay holds the write lock over no fsync.
        database.attempt("set it up", |c| Ok(c.pragma_update(None, "synchronous", "NORMAL")?))?;
        let wal = database.attempt("switch it to journal_mode WAL, which a copy does not keep", |c| {
            if c.pragma_query_value(None, "journal_mode", |row| row.get::<_, String>(0))? != "wal" {
                c.pragma_update_and_check(None, "journal_mode", "WAL", |_| Ok(()))?;
            }
            Ok(())
        });
        match wal {
            Err(error) if is_busy(&error) => {} // it goes in either mode; the next tenure tries again
            done => done?,
        }
        if options.told == Told::Place {
            end_who_prints(&database, options)?;
        }
        // A relay that stands by needs no write lock to see that it must.
        let held = |c: &Connection| others_lease(&database, c, options, mine);
        if let Some(remaining) = database.attempt("look at the lease", held)? {
            return Ok(Err(remaining));
        }
        let taken = database.transact("take the lease", Immediate, |c| {
            if let Some(remaining) = held(c)? {
                return Ok(Err(remaining));
            }
            // A relay that stood by asks before it has seen what became of the last one.
            let halted = format!("SELECT {}", admin::DEAD);
            if options.halts && c.prepare(&database.sql(&halted))?.query_row([&options.stream], |r| r.get(0))? {
                return Ok(Err(admin::HALTS_WITHIN));
            }
            let now = clock(&database, c)?;
            let found = stored_lease(&database, c, &options.stream)?;
            if found.is_none() {
                pass_older(&database, c, options)?;
            }
            let position = trusted_cursor(&database, c, options)?;
            let lasts = options.lease.as_millis() as i64;
            let lease = Lease {
                epoch: found.map_or(0, |lease| lease.epoch) + 1,
                owner: Some(options.relay.clone()),
                until: Some(now + lasts),
                lasts,
            };
            // Before the row is ours.
            let crashes = count_crashes(&database, c, options, mine)?;
            write_lease(&database, c, &options.stream, &lease)?;
            let told = "UPDATE \"postbox_lease\" SET named = named OR ?2, archives = ?3 WHERE stream = ?1";
            let (named, archives) = (options.told == Told::Place, options.archive.is_some());
            c.prepare(&database.sql(told))?.execute(params![options.stream, named, archives])?;
            Ok(Ok((lease, crashes, position, event_id(&database, c, position)?)))
        })?;
        database.check_file()?; // and which files are beside it
        Ok(taken.map(|(lease, crashes, position, newest)| Tenure {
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

    pub(super) fn epoch(&self) -> i64 {
        self.lease.epoch
    }

    /// What SQLite's clock says, in microseconds since 1970-01-01 UTC.
    pub(super) fn now_us(&self) -> Result<i64, SourceError> {
        Ok(self.database.attempt("read the clock", |c| clock(&self.database, c))? * 1_000)
    }

    pub(super) fn renew(&mut self, trouble: Option<&str>) -> Result<(Duration, i64), SourceError> {
        self.database.check_file()?;
        let (renewed, acts) = self.database.transact("renew the lease", Immediate, |c| {
            self.fence(c)?;
            let now = clock(&self.database, c)?;
            let lease = Lease { until: Some(now + self.lease.lasts), ..self.lease.clone() };
            write_lease(&self.database, c, &self.options.stream, &lease)?;
            self.write_trouble(c, trouble)?;
            Ok((lease, page::acts(&self.database, c, &self.options.stream)?))
        })?;
        self.lease = renewed;
        Ok((self.options.lease, acts))
    }

    /// See [`postbox_engine::Log::suspect`].
    pub(super) fn suspect(&self, event: Option<HeldId>, trouble: Option<&str>) -> Result<(), SourceError> {
        let set = crashes::suspected("?2", "?3");
        let sql = self.database.sql(&format!("UPDATE \"postbox_lease\" SET {set} WHERE stream = ?1"));
        self.database.transact("write down what is in hand", Immediate, |c| {
            self.fence(c)?;
            c.prepare(&sql)?.execute(params![self.options.stream, event.map(crashes::name), trouble])?;
            Ok(())
        })
    }

    /// Gives the lease back; harmless when another relay has it already.
    pub(super) fn end(self, trouble: Option<&str>) -> Result<(), SourceError> {
        self.database.transact("give the lease back", Immediate, |c| {
            if stored_lease(&self.database, c, &self.options.stream)?.as_ref() == Some(&self.lease) {
                let free = Lease { owner: None, until: None, ..self.lease.clone() };
                write_lease(&self.database, c, &self.options.stream, &free)?;
                self.write_trouble(c, trouble)?;
            }
            Ok(())
        })
    }

    fn write_trouble(&self, c: &Connection, trouble: Option<&str>) -> Result<(), Failure> {
        let sql = "UPDATE \"postbox_lease\" SET error = ?2 WHERE stream = ?1 AND error IS NOT ?2";
        c.prepare(&self.database.sql(sql))?.execute(params![self.options.stream, trouble])?;
        Ok(())
    }

    pub(super) fn record(&mut self, changes: &Changes<i64>) -> Result<(), SourceError> {
        self.database.transact("record what was sent", Immediate, |c| {
            self.fence(c)?;
            if let Some(mark) = changes.mark {
                let sql =
                    "INSERT INTO \"postbox_cursor\" (stream, last_id, epoch, relay, sent_at, at) VALUES (?1, ?2, ?3, ?4, {now} - ?5, {now})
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
        let sql = "INSERT INTO \"postbox_held\" (stream, id, key, state, attempts, due_at, error, relay, sent_at, at, replay, act, failing)
            VALUES (?1, ?2, ?3, ?4, ?5, coalesce((SELECT o.available_at FROM \"postbox_outbox\" o WHERE ?4 = 'delayed' AND o.id = ?2), {now} + ?6), ?7, ?8, {now} - ?9, {now}, ?10, ?11, ?12)
            ON CONFLICT (stream, id, replay) DO UPDATE SET state = excluded.state, attempts = excluded.attempts, failing = excluded.failing,
              due_at = excluded.due_at, error = coalesce(excluded.error, error), relay = excluded.relay,
              sent_at = coalesce(excluded.sent_at, sent_at), at = excluded.at
            WHERE act = excluded.act OR excluded.state IN ('done', 'replay')"; // what an operator did since stands; a new letter, too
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

    pub(super) fn load(&self, known: &[HeldId]) -> Result<Loaded, SourceError> {
        self.database.attempt("read the held events", |c| page::load(&self.database, c, &self.options, known))
    }

    pub(super) fn held(&self, query: &HeldQuery, bytes_max: i64) -> Result<HeldPage, SourceError> {
        self.database
            .attempt("read the held events", |c| page::held(&self.database, c, &self.options.stream, query, bytes_max))
    }

    /// The next page; `None` when there is none yet.
    pub(super) fn read(&mut self, limit: ClaimLimit, bytes_max: i64) -> Result<Option<LogPage<i64>>, SourceError> {
        let read = "read new events";
        let version = self
            .database
            .attempt(read, |c| Ok(c.prepare("PRAGMA data_version")?.query_row([], |r| r.get::<_, i64>(0))?))?;
        if self.drained_at == Some(version) {
            self.database.check_file()?;
            return Ok(None);
        }
        let page = self.database.transact(read, rusqlite::TransactionBehavior::Deferred, |c| {
            let schema_version = c.prepare("PRAGMA schema_version")?.query_row([], |r| r.get(0))?;
            if self.verified_at.get() != Some(schema_version) {
                repair::require_intact(&self.database, &SQLITE[0])?;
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

    /// That the stored lease is the one we wrote last, in a database that goes on from there.
    pub(super) fn fence(&self, c: &Connection) -> Result<(), Failure> {
        let found = stored_lease(&self.database, c, &self.options.stream)?;
        if found.as_ref() == Some(&self.lease) && self.goes_on(c)? {
            return Ok(());
        }
        if found.is_some_and(|found| (found.epoch, &found.owner) != (self.lease.epoch, &self.lease.owner)) {
            return Err(SourceError::lease_lost().into());
        }
        Err(unavailable(format!(
            "{}: the database was put back to an earlier state while this relay ran; reading anew from its cursor",
            self.options.path.display()
        ))
        .into())
    }
}

impl Tenure {
    /// A backup that was put back may hold the very lease row. Then the cursor stands behind what we wrote, or another event
    /// has the number of the newest one that we read, or none has it yet. (None has it as well when retention has removed it, and it may
    /// come back from the archive.)
    fn goes_on(&self, c: &Connection) -> Result<bool, Failure> {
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

/// A relay without a sink may be at work, which prints what is meant for this one's place.
fn end_who_prints(database: &Database, options: &Options) -> Result<(), SourceError> {
    let unnamed = "SELECT EXISTS (SELECT 1 FROM \"postbox_lease\" WHERE stream = ?1 AND NOT named)";
    let unnamed = |c: &Connection| Ok(c.prepare(&database.sql(unnamed))?.query_row([&options.stream], |r| r.get(0))?);
    if database.attempt("look whether the events have a place", unnamed)? {
        let name = "UPDATE \"postbox_lease\" SET named = 1, epoch = epoch + (owner IS NOT NULL), owner = NULL, until = NULL WHERE stream = ?1 AND NOT named";
        database.transact("write down that the events have a place", Immediate, |c| {
            c.prepare(&database.sql(name))?.execute([&options.stream])?;
            Ok(())
        })?;
    }
    Ok(())
}

/// How long another relay holds the lease, if one does. An error where this one may never have it: see [`Told`].
fn others_lease(
    database: &Database,
    c: &Connection,
    options: &Options,
    mine: Option<i64>,
) -> Result<Option<Duration>, Failure> {
    let named = "SELECT EXISTS (SELECT 1 FROM \"postbox_lease\" WHERE stream = ?1 AND named)";
    if options.told == Told::Nothing && c.prepare(&database.sql(named))?.query_row([&options.stream], |r| r.get(0))? {
        return Err(crate::unnamed(&options.stream).into());
    }
    let Some(Lease { epoch, owner: Some(owner), until: Some(until), lasts }) =
        stored_lease(database, c, &options.stream)?
    else {
        return Ok(None);
    };
    let now = clock(database, c)?;
    let ours = owner == options.relay && Some(epoch) == mine;
    // Further in the future than a lease can be: the clock went back since.
    let holds = until > now && until <= now + 2 * lasts;
    Ok((holds && !ours).then(|| millis(until - now)))
}

/// Whether the last holder ended in silence, and over what; none where nobody had the lease before.
fn count_crashes(
    database: &Database,
    c: &Connection,
    options: &Options,
    mine: Option<i64>,
) -> Result<Crashes, Failure> {
    let set = crashes::counted("(owner IS NOT NULL AND epoch IS NOT ?2)");
    let sql = format!("UPDATE \"postbox_lease\" SET {set} WHERE stream = ?1 RETURNING crashes, suspect, alone");
    let read =
        |r: &rusqlite::Row<'_>| Ok(crashes::read(r.get(0)?, r.get::<_, Option<String>>(1)?.as_deref(), r.get(2)?));
    let crashes = c.prepare(&database.sql(&sql))?.query_row(params![options.stream, mine], read).optional()?;
    Ok(crashes.unwrap_or_default())
}

/// What SQLite's clock says, in milliseconds since 1970-01-01 UTC.
pub(super) fn clock(database: &Database, c: &Connection) -> Result<i64, Failure> {
    Ok(c.query_row(&database.sql("SELECT {now}"), [], |r| r.get(0))?)
}

fn stored_lease(database: &Database, c: &Connection, stream: &str) -> Result<Option<Lease>, Failure> {
    let sql = database.sql("SELECT epoch, owner, until, lasts FROM \"postbox_lease\" WHERE stream = ?1");
    let lease =
        |r: &rusqlite::Row<'_>| Ok(Lease { epoch: r.get(0)?, owner: r.get(1)?, until: r.get(2)?, lasts: r.get(3)? });
    Ok(c.prepare(&sql)?.query_row([stream], lease).optional()?)
}

fn write_lease(database: &Database, c: &Connection, stream: &str, lease: &Lease) -> Result<(), Failure> {
    let sql = "INSERT INTO \"postbox_lease\" (stream, epoch, owner, until, lasts) VALUES (?1, ?2, ?3, ?4, ?5)
        ON CONFLICT (stream) DO UPDATE SET epoch = excluded.epoch, owner = excluded.owner, until = excluded.until, lasts = excluded.lasts";
    c.prepare(&database.sql(sql))?.execute(params![stream, lease.epoch, lease.owner, lease.until, lease.lasts])?;
    Ok(())
}

/// What a new stream is not to begin with is passed, under the epoch -1: what retention has removed or would have, were it not held
/// or back from the archive; and what is older than it wants. What any stream had passed so long ago had committed by then, so that
/// nothing younger is left out.
fn pass_older(database: &Database, c: &Connection, options: &Options) -> Result<(), Failure> {
    let millis = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX / 2);
    let sql = "SELECT o.id - 1 FROM \"postbox_outbox\" o WHERE o.created_at > {now} - ?1 OR NOT EXISTS (
        SELECT 1 FROM \"postbox_lease\" l CROSS JOIN \"postbox_held\" h ON h.stream = l.stream AND h.id = o.id) ORDER BY o.id LIMIT 1";
    let keep = options.retention.map_or(i64::MAX / 2, millis);
    let left = c.prepare(&database.sql(sql))?.query_row([keep], |r| r.get(0)).optional()?;
    let left: i64 = left.map_or_else(|| newest_id(c, &options.schema), Ok)?;
    // What a slow stream has not passed is kept for it, and is for this one, too.
    let sql = "SELECT min(coalesce((SELECT max(c.last_id) FROM \"postbox_cursor\" c WHERE c.stream = l.stream), 0)) FROM \"postbox_lease\" l";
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
    let sql = "INSERT INTO \"postbox_cursor\" (stream, last_id, epoch, relay, at) SELECT ?1, ?2, -1, ?3, {now} WHERE ?2 > 0 ON CONFLICT DO NOTHING";
    c.prepare(&database.sql(sql))?.execute(params![options.stream, removed.max(older), options.relay])?;
    Ok(())
}

/// The stored cursor, unless the outbox was emptied of its numbers (dropped and made anew): its new events would have
/// ids that the cursor has passed, and would never be sent.
fn trusted_cursor(database: &Database, c: &Connection, options: &Options) -> Result<i64, Failure> {
    let (cursor, newest) = (stored_cursor(database, c, &options.stream)?, newest_id(c, &options.schema)?);
    if cursor <= newest {
        return Ok(cursor);
    }
    Err(refused(format!(
        "{}: stream {:?} has passed event {cursor}, but the newest event ever written is {newest}: the outbox was made \
         anew. To send what is in it from its beginning: postbox rebase",
        database.path.display(),
        options.stream,
    ))
    .into())
}

/// Milliseconds since the event was handed over, by which it was: rounded down.
fn age(sent: Option<Instant>) -> Option<i64> {
    sent.map(|sent| i64::try_from(sent.elapsed().as_millis()).unwrap_or(i64::MAX))
}

pub(super) fn millis(ms: i64) -> Duration {
    Duration::from_millis(ms.max(0) as u64)
}
