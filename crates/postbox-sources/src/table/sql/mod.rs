//! One way to run SQL on PostgreSQL and MySQL. Statements are plain text with quoted literals, so that a whole
//! transaction fits into one round trip, and a stalled relay cannot keep its locks.

mod connection;
mod dialect;
#[cfg(feature = "mysql")]
mod mysql;
mod postgres;
mod row;
mod zone;

pub(super) use connection::{Connection, Purpose, Server};
pub(super) use dialect::{ColumnKind, Dialect, join};
pub(super) use postgres::TABLE_CHANGED;
pub(super) use row::Row;
pub(super) use zone::Zone;

use postbox_engine::{SourceError, SourceErrorKind};

/// Ends a lease term whose mapping or baseline is out of date. The next term accepts the change, or says why it cannot.
pub(super) fn table_changed() -> SourceError {
    SourceError::new(SourceErrorKind::Disconnected, "the table has changed, so the relay verifies it again")
}

/// The server's error code, if a statement failed because of a value in one row, such as a failed cast.
pub(super) fn data_error_code(error: &SourceError) -> Option<String> {
    #[cfg(feature = "mysql")]
    if let Some(code) = mysql::data_error_code(error) {
        return Some(code);
    }
    postgres::data_error_code(error)
}
