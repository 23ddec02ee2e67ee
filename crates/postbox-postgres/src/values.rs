//! Converts values to and from SQL: string literals, raw and lossy columns, and snapshots.

use bytes::BytesMut;
use std::error::Error;
use std::fmt::Display;
use tokio_postgres::Row;
use tokio_postgres::row::RowIndex;
use tokio_postgres::types::{Format, FromSql, IsNull, ToSql, Type};

/// Quotes a string for SQL. Backslashes need no escape, because postbox's sessions set `standard_conforming_strings`.
pub fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// The undecoded bytes of a column of any type.
struct Raw<'a>(&'a [u8]);

impl<'a> FromSql<'a> for Raw<'a> {
    fn from_sql(_: &Type, raw: &'a [u8]) -> Result<Raw<'a>, Box<dyn Error + Sync + Send>> {
        Ok(Raw(raw))
    }

    fn accepts(_: &Type) -> bool {
        true
    }
}

/// Returns the undecoded columns of a tokio-postgres row.
pub fn raw_columns(row: &Row) -> impl Iterator<Item = Option<&[u8]>> {
    (0..row.len()).map(|n| row.get::<_, Option<Raw<'_>>>(n).map(|column| column.0))
}

/// Decodes a non-null text column for display. Replaces invalid UTF-8, which a SQL_ASCII database can contain.
pub fn lossy_text(row: &Row, column: impl RowIndex + Display) -> String {
    optional_lossy_text(row, column).expect("the column is not null")
}

pub fn optional_lossy_text(row: &Row, column: impl RowIndex + Display) -> Option<String> {
    row.get::<_, Option<Raw<'_>>>(column).map(|text| String::from_utf8_lossy(text.0).into_owned())
}

/// A `pg_snapshot` parameter, sent in the text format in which it was read.
#[derive(Debug)]
pub struct SnapshotText<'a>(pub &'a str);

impl ToSql for SnapshotText<'_> {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn Error + Sync + Send>> {
        out.extend_from_slice(self.0.as_bytes());
        Ok(IsNull::No)
    }

    fn accepts(kind: &Type) -> bool {
        *kind == Type::PG_SNAPSHOT
    }

    fn encode_format(&self, _: &Type) -> Format {
        Format::Text
    }

    fn to_sql_checked(&self, kind: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn Error + Sync + Send>> {
        self.to_sql(kind, out)
    }
}
