//! SQLite's errors as the relay's: the file, what was being done, and what mends it.

use postbox_engine::{SourceError, SourceErrorKind};
use rusqlite::{Error, ErrorCode};
use std::path::Path;

pub(super) fn refused(message: impl Into<String>) -> SourceError {
    SourceError::new(SourceErrorKind::Refused, message)
}

pub(super) fn unavailable(message: impl Into<String>) -> SourceError {
    SourceError::new(SourceErrorKind::Unavailable, message)
}

/// Why work inside a transaction ended: SQLite's own error, which is told with the file's name, or ours.
pub(super) enum Failure {
    Sqlite(Error),
    Source(SourceError),
}

impl From<Error> for Failure {
    fn from(e: Error) -> Failure {
        Failure::Sqlite(e)
    }
}

impl From<SourceError> for Failure {
    fn from(e: SourceError) -> Failure {
        Failure::Source(e)
    }
}

/// Another connection has the write lock.
pub(super) fn is_busy(error: &SourceError) -> bool {
    let cause = error.source.as_ref().and_then(|cause| cause.downcast_ref::<Error>());
    cause.and_then(Error::sqlite_error_code) == Some(ErrorCode::DatabaseBusy)
}

/// `doing` completes "could not ..".
pub(super) fn failed(path: &Path, doing: &str, cause: Error) -> SourceError {
    use SourceErrorKind::{Refused, Unavailable};
    // This error's own text quotes the whole migration.
    if let Error::SqlInputError { msg, .. } = &cause
        && msg.ends_with("already exists")
    {
        return refused(format!("{}: could not {doing}: {msg}; hint: {}", path.display(), crate::ledger::NAME_TAKEN));
    }
    let (kind, remedy) = match cause.sqlite_error_code() {
        // Without room for the file beside it that its users share.
        _ if cause.sqlite_error().is_some_and(|e| e.extended_code == rusqlite::ffi::SQLITE_IOERR_SHMSIZE) => {
            (Unavailable, "the disk is full. Free some space; nothing is lost")
        }
        Some(ErrorCode::DiskFull) => {
            (Unavailable, "the disk is full, or PRAGMA max_page_count is reached. Free some space; nothing is lost")
        }
        Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => (
            Unavailable,
            "another connection has held the write lock all the while. Look for a long transaction, and keep transactions short",
        ),
        Some(ErrorCode::ReadOnly) => {
            (Refused, "it is read-only here. Give this user the right to write to the file and its folder")
        }
        Some(ErrorCode::NotADatabase) => (Refused, "this is no SQLite database. Correct the path"),
        Some(ErrorCode::CannotOpen | ErrorCode::PermissionDenied) => (
            Refused,
            "it cannot be opened. Correct the path, or give this user the right to write to the file and its folder \
             (SQLite keeps files ending in -wal and -shm there)",
        ),
        Some(ErrorCode::DatabaseCorrupt) => {
            (Refused, "the file is damaged. Restore a backup, or try the sqlite3 shell's .recover")
        }
        Some(ErrorCode::SystemIoFailure) => (Unavailable, "the disk failed. Look into the system's log"),
        _ => (Unavailable, "an unexpected answer of SQLite"),
    };
    SourceError::new(kind, format!("{}: could not {doing}: {remedy} ({cause})", path.display())).caused_by(cause)
}
