//! One way to run SQL on PostgreSQL and MySQL. Statements are plain text with quoted literals, so that a whole
//! transaction fits into one round trip, and a stalled relay cannot keep its locks.

mod borrowed;
mod connection;
mod driver;
mod failure;
mod filter;
mod migrations;
#[cfg(feature = "mysql")]
mod mysql;
mod plan;
mod postgres;
mod purpose;
mod row;
mod zone;

pub use crate::dialect::{ColumnKind, Dialect, join};
pub use connection::{Connection, Server};
pub use failure::table_changed;
pub use filter::{error_filter, header_filter, inbox_dead_sql, name_filter};
pub use postgres::{TABLE_CHANGED, failed as postgres_failed};
pub use purpose::Purpose;
pub use row::{Column, Row};
pub use zone::Zone;

use postbox_engine::SourceError;

/// The server's error code, if a statement failed because of a value in one row, such as a failed cast.
pub fn data_error_code(error: &SourceError) -> Option<String> {
    #[cfg(feature = "mysql")]
    if let Some(code) = mysql::data_error_code(error) {
        return Some(code);
    }
    postgres::data_error_code(error)
}

/// Whether the server has abandoned a statement because of its time limit.
pub fn is_statement_timeout(error: &SourceError) -> bool {
    #[cfg(feature = "mysql")]
    if mysql::is_statement_timeout(error) {
        return true;
    }
    postgres::is_statement_timeout(error)
}
