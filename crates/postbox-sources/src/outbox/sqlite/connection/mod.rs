//! A connection to the database file, used by all other SQLite modules. It applies the table prefix, adds context to
//! errors, and detects that the file was replaced or removed.
//!
//! Statements are written for the default prefix, and [`Database::sql`] rewrites them as text. A table's name must therefore
//! be in double quotes, as in `"postbox_outbox"`. The temporary tables keep their names, so those have no quotes.

pub(super) mod error;
mod file;

use crate::outbox::sqlite::connection::error::{Failure, failed, refused, unavailable};
use crate::outbox::sqlite::connection::file::{FileId, track_file};
use postbox_engine::SourceError;
use rusqlite::{Connection, OpenFlags, TransactionBehavior};
use std::borrow::Cow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// How long a statement waits for another process's write lock. Half the default lease, so that a waiting relay can
/// still renew.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// SQL for the current time in milliseconds since the Unix epoch. All stored times come from SQLite's clock.
/// 2440587.5 is the Julian day of the Unix epoch.
pub(super) const NOW: &str = "CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER)";

/// A connection, with the table prefix for its statements and the path for its errors.
pub(super) struct Database {
    pub(super) connection: Connection,
    pub(super) path: PathBuf,
    /// The table name prefix, without the underscore.
    pub(super) schema: String,
    /// The file that was at `path` when the connection was opened.
    file: FileId,
    /// The limit on attempts to get the write lock, which are one millisecond apart.
    lock_timeout: Arc<AtomicU32>,
}

impl Database {
    /// Opens the file without checking its tables. `OpenFlags::SQLITE_OPEN_CREATE` creates a missing file.
    pub(super) fn open_unchecked(path: &Path, schema: &str, flags: OpenFlags) -> Result<Database, SourceError> {
        if !path.exists() && !flags.contains(OpenFlags::SQLITE_OPEN_CREATE) {
            return Err(refused(format!("{}: the file does not exist; hint: {MISSING_FILE_HINT}", path.display())));
        }
        if path.exists() && !path.is_file() {
            return Err(refused(format!(
                "{}: not a regular file; hint: correct the path in source.url",
                path.display()
            )));
        }
        if path.exists() {
            track_file(path)?; // before SQLite can apply a stale `-wal` file
        }

        let flags = flags | OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let mut connection =
            Connection::open_with_flags(path, flags).map_err(|e| failed(path, "open the database", e))?;

        // SQLite's built-in busy timeout sleeps up to 100 ms between attempts, so continuous writers would starve it.
        let lock_timeout = Arc::new(AtomicU32::new(LOCK_TIMEOUT.as_millis() as u32));
        let tries_max = Arc::clone(&lock_timeout);
        let wait = move |tries: i32| {
            std::thread::sleep(Duration::from_millis(1));
            tries.unsigned_abs() < tries_max.load(Relaxed)
        };
        connection.busy_handler(Some(wait)).map_err(|e| failed(path, "configure the connection", e))?;

        Ok(Database { connection, path: path.into(), schema: schema.into(), file: track_file(path)?, lock_timeout })
    }

    /// Runs `work` with a different timeout for the write lock.
    pub(super) fn with_lock_timeout<T>(&self, lock_timeout: Duration, work: impl FnOnce(&Database) -> T) -> T {
        self.lock_timeout.store(lock_timeout.as_millis() as u32, Relaxed);
        let done = work(self);
        self.lock_timeout.store(LOCK_TIMEOUT.as_millis() as u32, Relaxed);
        done
    }

    /// Runs `work`, and interrupts its statement if that is still running after `timeout`.
    pub(super) fn within<T>(&self, timeout: Option<Duration>, work: impl FnOnce() -> T) -> T {
        let Some(timeout) = timeout else { return work() };
        let handle = self.connection.get_interrupt_handle();
        let (finished, watched) = mpsc::channel::<()>();

        std::thread::scope(|scope| {
            scope.spawn(move || {
                if watched.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout) {
                    handle.interrupt();
                }
            });
            let _finished = finished; // dropping it ends the other thread
            work()
        })
    }

    /// Runs `work` and adds the path and `action` to any SQLite error. `action` completes "could not ...".
    pub(super) fn run<T>(
        &self,
        action: &str,
        work: impl FnOnce(&Connection) -> Result<T, Failure>,
    ) -> Result<T, SourceError> {
        work(&self.connection).map_err(|failure| match failure {
            Failure::Sqlite(error) => failed(&self.path, action, error),
            Failure::Source(error) => error,
        })
    }

    /// Like `run`, in one transaction. Any error rolls it back.
    pub(super) fn transact<T>(
        &self,
        action: &str,
        behavior: TransactionBehavior,
        work: impl FnOnce(&Connection) -> Result<T, Failure>,
    ) -> Result<T, SourceError> {
        self.run(action, |connection| {
            let tx = rusqlite::Transaction::new_unchecked(connection, behavior)?;
            let value = work(&tx)?;
            tx.commit()?;
            Ok(value)
        })
    }

    /// Applies the table prefix to a statement and replaces `{now}` with SQLite's clock.
    pub(super) fn sql(&self, statement: &str) -> String {
        prefixed(statement, &self.schema).replace("{now}", NOW)
    }

    /// SQL that resets a stream whose cursor is ahead of the outbox.
    pub(super) fn reset_stream_sql(&self, stream: &str) -> String {
        // Held rows are deleted too, because their ids belong to different events in this outbox.
        let stream = stream.replace('\'', "''");
        let deletes =
            ["cursor", "held"].map(|table| format!(r#"DELETE FROM "postbox_{table}" WHERE stream = '{stream}'"#));
        prefixed(&deletes.join("; "), &self.schema).into_owned()
    }

    /// Checks that the path still refers to the open file.
    /// Also records the current `-wal` file, so that a stale one is recognized after a later replacement.
    ///
    /// # Errors
    /// The file was replaced or removed, so this connection would never see new events.
    pub(super) fn check_file(&self) -> Result<(), SourceError> {
        match FileId::of(&self.path) {
            Ok(file) if file == self.file => track_file(&self.path).map(drop),
            Ok(_) => Err(unavailable(format!(
                "{}: the file was replaced while the relay was running; opening the new file",
                self.path.display()
            ))),
            Err(error) => Err(unavailable(format!(
                "{}: the file is no longer accessible ({error}); hint: {MISSING_FILE_HINT}",
                self.path.display()
            ))),
        }
    }
}

/// SQLite's clock, in milliseconds since the Unix epoch.
pub(super) fn clock(database: &Database, connection: &Connection) -> Result<i64, Failure> {
    Ok(connection.query_row(&database.sql("SELECT {now}"), [], |row| row.get(0))?)
}

/// Converts stored milliseconds to a duration. Negative values become zero.
pub(super) fn millis(ms: i64) -> Duration {
    Duration::from_millis(ms.max(0) as u64)
}

/// The command has no backticks on purpose, so that alerts do not present it alone as the fix. Running it while the
/// file is only temporarily missing would create an empty outbox and hide the pending events.
const MISSING_FILE_HINT: &str =
    "restore the file or mount its disk; for a new installation, postbox migrate creates it";

/// Replaces the default prefix `"postbox_` with `schema`, escaped for a quoted identifier.
pub(super) fn prefixed<'a>(statement: &'a str, schema: &str) -> Cow<'a, str> {
    if schema == "postbox" {
        return Cow::Borrowed(statement);
    }
    Cow::Owned(statement.replace("\"postbox_", &format!("\"{}_", schema.replace('"', "\"\""))))
}
