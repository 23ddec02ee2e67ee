//! One term of a stream's lease: renewing and releasing it, and reading and recording progress under it.
//!
//! The worker thread owns the current [`LeaseTerm`]. Each write of progress is one IMMEDIATE transaction that first
//! checks the lease row (fencing), so a relay that lost its lease changes nothing.

use crate::config::Told;
use crate::outbox::sqlite::admin::pause;
use crate::outbox::sqlite::connection::error::{Failure, unavailable};
use crate::outbox::sqlite::connection::{Database, clock};
use crate::outbox::sqlite::log::acquire::{self, Acquired};
use crate::outbox::sqlite::log::cursor::{self, event_id_at, highest_id, stored_cursor};
use crate::outbox::sqlite::log::{held, page};
use crate::outbox::sqlite::options::Options;
use crate::outbox::sqlite::retention::{self, Retention};
use crate::outbox::sqlite::schema::{open_outbox, require_current, require_intact};
use crate::shared::crashes;
use postbox::schema::SQLITE;
use postbox_engine::failpoint::{self, Failpoint};
use postbox_engine::{Changes, ClaimLimit, Crashes, HeldId, HeldPage, HeldQuery, Loaded, LogPage, SourceError};
use rusqlite::TransactionBehavior::{Deferred, Immediate};
use rusqlite::{Connection, OptionalExtension, Row, params};
use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

/// SQL condition: stream `?1` has a dead event that still exists in the outbox.
/// Only first deliveries (`replay = 0`) count, not replays or dead letters.
pub(crate) const HAS_DEAD_EVENT: &str = r#"EXISTS (
    SELECT 1
    FROM "postbox_held" h
    WHERE stream = ?1
      AND state = 'dead'
      AND replay = 0
      AND EXISTS (SELECT 1 FROM "postbox_outbox" o WHERE o.id = h.id))"#;

/// The time within which a relay notices that a stream has halted or resumed. It polls twice in this time.
pub(crate) const HALT_DETECTION_TIME: Duration = Duration::from_secs(1);

/// The connection and the reading position of one lease term. The next term opens the file again.
pub(crate) struct LeaseTerm {
    pub(crate) database: Database,
    options: Arc<Options>,
    lease: Lease,
    /// The crash history that the lease row had when this term began.
    pub(crate) crashes: Crashes,
    /// The greatest id returned by `read`.
    position: i64,
    /// The event id at `position`, if that event existed when the position was reached. Used to detect a restore.
    event_at_position: Option<[u8; 16]>,
    /// The last cursor that this term loaded or stored.
    recorded: i64,
    /// `PRAGMA data_version` at the last empty read. It changes when another connection commits.
    drained_at: Option<i64>,
    /// `PRAGMA schema_version` when the tables were last found intact.
    verified_at: Cell<Option<i64>>,
    pub(crate) retention: Retention,
}

/// The lease row as this relay last wrote it. If the stored row differs, another relay took the lease or the database
/// was restored from an older copy.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Lease {
    /// Rises with each new term, and when the lease is revoked.
    pub(super) epoch: i64,
    /// The holder's relay name, or `None` after a release.
    pub(super) owner: Option<String>,
    /// The expiry, in milliseconds since the Unix epoch.
    pub(super) until: Option<i64>,
    pub(super) duration_ms: i64,
}

impl Lease {
    /// Reads the stream's lease row. A new stream has none.
    pub(super) fn read(database: &Database, connection: &Connection, stream: &str) -> Result<Option<Lease>, Failure> {
        let select_lease = database.sql(
            r#"SELECT epoch, owner, until, lasts
            FROM "postbox_lease"
            WHERE stream = ?1"#,
        );
        let from_row = |row: &Row<'_>| {
            Ok(Lease { epoch: row.get(0)?, owner: row.get(1)?, until: row.get(2)?, duration_ms: row.get(3)? })
        };

        Ok(connection.prepare(&select_lease)?.query_row([stream], from_row).optional()?)
    }

    /// Creates or overwrites the stream's lease row. The caller checks first that it may.
    pub(super) fn write(&self, database: &Database, connection: &Connection, stream: &str) -> Result<(), Failure> {
        let upsert_lease = database.sql(
            r#"INSERT INTO "postbox_lease" (stream, epoch, owner, until, lasts)
            VALUES (?1, ?2, ?3, ?4, ?5)
            ON CONFLICT (stream) DO UPDATE
            SET epoch = excluded.epoch,
                owner = excluded.owner,
                until = excluded.until,
                lasts = excluded.lasts"#,
        );

        let values = params![stream, self.epoch, self.owner, self.until, self.duration_ms];
        connection.prepare(&upsert_lease)?.execute(values)?;
        Ok(())
    }
}

impl LeaseTerm {
    /// Acquires the lease. The inner `Err` is how long to wait, because another relay holds the lease or the stream is
    /// halted. `own_epoch` identifies this relay's previous term, whose lease it may take before expiry.
    pub(crate) fn acquire(
        options: &Arc<Options>,
        own_epoch: Option<i64>,
    ) -> Result<Result<LeaseTerm, Duration>, SourceError> {
        let database = open_outbox(&options.path, &options.schema)?;
        acquire::configure_connection(&database)?;
        retention::stored::announce(&database, options)?;
        // `Told::Place` means that a sink other than stdout is configured.
        if options.told == Told::Place {
            acquire::register_sink(&database, options)?;
        }

        // Check without the write lock first, so that a standby relay does not block writers.
        let check = |c: &Connection| acquire::other_lease_remaining(&database, c, options, own_epoch);
        if let Some(remaining) = database.run("read the lease", check)? {
            return Ok(Err(remaining));
        }

        let take = |c: &Connection| acquire::take_lease(&database, c, options, own_epoch);
        let taken = database.transact("acquire the lease", Immediate, take)?;
        database.check_file()?; // also records the current `-wal` file

        Ok(taken.map(|Acquired { lease, crashes, position, event_at_position }| LeaseTerm {
            database,
            options: Arc::clone(options),
            lease,
            crashes,
            position,
            event_at_position,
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

    /// Extends the lease. Returns its duration and the id of the stream's latest admin operation.
    pub(crate) fn renew(
        &mut self,
        last_error: Option<&str>,
        retention_error: Option<&str>,
    ) -> Result<(Duration, i64), SourceError> {
        self.database.check_file()?;

        let (renewed, last_operation) = self.database.transact("renew the lease", Immediate, |connection| {
            self.fence(connection)?;

            let now = clock(&self.database, connection)?;
            let lease = Lease { until: Some(now + self.lease.duration_ms), ..self.lease.clone() };
            lease.write(&self.database, connection, &self.options.stream)?;
            self.write_errors(connection, last_error, retention_error)?;

            Ok((lease, held::last_operation(&self.database, connection, &self.options.stream)?))
        })?;

        self.lease = renewed;
        Ok((self.options.lease, last_operation))
    }

    pub(crate) fn is_paused(&self) -> Result<bool, SourceError> {
        let read = |c: &Connection| pause::is_paused(&self.database, c, &self.options.stream);
        self.database.run("read whether the stream is paused", read)
    }

    /// Stores that `event` is about to be the only one in flight, so that a crash can be blamed on it. `None` clears
    /// the crash history. See `shared::crashes`.
    pub(crate) fn suspect(&self, event: Option<HeldId>, last_error: Option<&str>) -> Result<(), SourceError> {
        let assignments = crashes::set_in_flight_sql("?2", "?3");
        let set_in_flight = self.database.sql(&format!(
            r#"UPDATE "postbox_lease"
            SET {assignments}
            WHERE stream = ?1"#
        ));

        self.database.transact("record the in-flight event", Immediate, |connection| {
            self.fence(connection)?;
            let event = event.map(crashes::format_id);
            connection.prepare(&set_in_flight)?.execute(params![self.options.stream, event, last_error])?;
            Ok(())
        })
    }

    /// Releases the lease. Does nothing if another relay already holds it.
    pub(crate) fn release(self, last_error: Option<&str>) -> Result<(), SourceError> {
        self.database.transact("release the lease", Immediate, |connection| {
            let stored = Lease::read(&self.database, connection, &self.options.stream)?;
            if stored.as_ref() == Some(&self.lease) {
                let free = Lease { owner: None, until: None, ..self.lease.clone() };
                free.write(&self.database, connection, &self.options.stream)?;
                self.write_errors(connection, last_error, None)?;
            }
            Ok(())
        })
    }

    fn write_errors(
        &self,
        connection: &Connection,
        delivery: Option<&str>,
        retention: Option<&str>,
    ) -> Result<(), Failure> {
        let set_errors = self.database.sql(
            r#"UPDATE "postbox_lease"
            SET error = ?2, retention_error = ?3
            WHERE stream = ?1 AND (error, retention_error) IS NOT (?2, ?3)"#,
        );
        connection.prepare(&set_errors)?.execute(params![self.options.stream, delivery, retention])?;
        Ok(())
    }

    /// Writes the new cursor and the held rows in one transaction, so the cursor never passes an unrecorded event.
    pub(crate) fn record(&mut self, changes: &Changes<i64>) -> Result<(), SourceError> {
        self.database.transact("record delivery progress", Immediate, |c| {
            self.fence(c)?;

            if let Some(mark) = changes.mark {
                cursor::advance(&self.database, c, &self.options, self.lease.epoch, mark, changes.sent)?;
            }
            held::record(&self.database, c, &self.options, changes)?;
            Ok(failpoint::pass(Failpoint::Settling)?)
        })?;

        self.recorded = self.recorded.max(changes.mark.unwrap_or_default());
        Ok(())
    }

    pub(crate) fn load(&self, known: &[HeldId]) -> Result<Loaded, SourceError> {
        self.database.run("read the held events", |c| held::load(&self.database, c, &self.options, known))
    }

    pub(crate) fn held(&self, query: &HeldQuery, bytes_max: i64) -> Result<HeldPage, SourceError> {
        let read = |c: &Connection| held::read_ready(&self.database, c, &self.options.stream, query, bytes_max);
        self.database.run("read the held events", read)
    }

    /// The next page; `None` when there is none yet.
    /// An event larger than `bytes_max` arrives without its content.
    pub(crate) fn read(&mut self, limit: ClaimLimit, bytes_max: i64) -> Result<Option<LogPage<i64>>, SourceError> {
        let action = "read new events";

        // An idle poll ends here: nothing has committed since the last empty read.
        let data_version: i64 =
            self.database.run(action, |c| Ok(c.prepare("PRAGMA data_version")?.query_row([], |row| row.get(0))?))?;
        if self.drained_at == Some(data_version) {
            self.database.check_file()?;
            return Ok(None);
        }

        let page = self.database.transact(action, Deferred, |connection| {
            self.verify_schema(connection)?;
            self.fence(connection)?;
            page::read(&self.database, connection, self.position, limit, bytes_max)
        })?;
        let Some(last_event) = page.events.last() else {
            self.drained_at = Some(data_version);
            return Ok(None);
        };

        self.position = page.mark;
        self.event_at_position = Some(last_event.event_id());
        self.drained_at = None;
        Ok(Some(page))
    }

    /// Checks that the tables are intact, if the file's schema has changed since the last check.
    fn verify_schema(&self, connection: &Connection) -> Result<(), Failure> {
        let schema_version = connection.prepare("PRAGMA schema_version")?.query_row([], |row| row.get(0))?;
        if self.verified_at.get() != Some(schema_version) {
            // The first part of the schema is the outbox.
            let installed = require_intact(&self.database, &SQLITE[0])?;
            require_current(&self.database.path, installed)?;
            self.verified_at.set(Some(schema_version));
        }
        Ok(())
    }

    /// Checks that the stored lease is the one this term last wrote, and that the database was not restored.
    fn fence(&self, connection: &Connection) -> Result<(), Failure> {
        let stored = Lease::read(&self.database, connection, &self.options.stream)?;
        if stored.as_ref() == Some(&self.lease) && self.history_is_intact(connection)? {
            return Ok(());
        }

        let is_lost = stored.is_some_and(|stored| stored.epoch != self.lease.epoch || stored.owner != self.lease.owner);
        if is_lost {
            return Err(SourceError::lease_lost().into());
        }

        let message = format!(
            "{}: the database was restored to an earlier state while the relay was running; resuming from its cursor",
            self.options.path.display()
        );
        Err(unavailable(message).into())
    }

    /// Returns false if the database was restored from a backup, which can contain an identical lease row.
    ///
    /// There are three signs: the cursor is behind the recorded one, a different event has the last id read, or that id
    /// is not allocated yet. A missing event alone is no sign, because retention deletes events. Neither is an event
    /// that reappears, because an archive replay restores events.
    fn history_is_intact(&self, connection: &Connection) -> Result<bool, Failure> {
        if stored_cursor(&self.database, connection, &self.options.stream)? < self.recorded {
            return Ok(false);
        }

        match event_id_at(&self.database, connection, self.position)? {
            Some(stored) => Ok(self.event_at_position.is_none_or(|seen| seen == stored)),
            None => Ok(highest_id(connection, &self.options.schema)? >= self.position),
        }
    }
}
