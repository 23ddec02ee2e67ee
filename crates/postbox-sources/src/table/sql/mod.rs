//! One way to run SQL on PostgreSQL and MySQL. Statements are plain text with quoted literals, so that a whole
//! transaction fits into one round trip, and a stalled relay cannot keep its locks.

mod connection;
mod dialect;
#[cfg(feature = "mysql")]
mod mysql;
mod postgres;
mod row;

pub(super) use connection::{Connection, Purpose, Server};
pub(super) use dialect::{ColumnKind, Dialect, join};
pub(super) use row::Row;

use postbox_engine::SourceError;

/// The server's error code, if a statement failed because of a value in one row, such as a failed cast.
pub(super) fn data_error_code(error: &SourceError) -> Option<String> {
    #[cfg(feature = "mysql")]
    if let Some(code) = mysql::data_error_code(error) {
        return Some(code);
    }
    postgres::data_error_code(error)
}
