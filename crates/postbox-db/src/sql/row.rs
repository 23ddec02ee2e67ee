//! A result row in the text protocol of either server, and the buffer that collects rows within a size limit.

use crate::error::refused;
use postbox_engine::SourceError;
use std::borrow::Cow;

pub enum Row {
    Postgres(tokio_postgres::SimpleQueryRow),
    #[cfg(feature = "mysql")]
    MySql(mysql_async::Row),
    /// Values that came from the WAL.
    Cells(Vec<Option<bytes::Bytes>>),
}

/// A column's position from 0, or its name. Read a row of more than three columns by name, unless its reader is hot.
pub trait Column: Copy {
    /// # Panics
    /// If the query has no column of this name.
    fn position(self, row: &Row) -> usize;
}

impl Column for usize {
    fn position(self, _: &Row) -> usize {
        self
    }
}

impl Column for &str {
    fn position(self, row: &Row) -> usize {
        let position = match row {
            Row::Postgres(row) => row.columns().iter().position(|column| column.name() == self),
            // MySQL names the columns of its catalog in upper case.
            #[cfg(feature = "mysql")]
            Row::MySql(row) => {
                row.columns_ref().iter().position(|it| it.name_ref().eq_ignore_ascii_case(self.as_bytes()))
            }
            Row::Cells(_) => None,
        };
        position.unwrap_or_else(|| panic!("the query has no column {self}"))
    }
}

/// 9999-12-31, in microseconds since the Unix epoch. Later times, including `infinity`, are clamped to it.
const MICROS_MAX: i64 = 253_402_214_400_000_000;

impl Row {
    /// A cell's content. `None` is NULL, and `Err` is PostgreSQL text that is not UTF-8, which the driver withholds.
    #[allow(clippy::result_unit_err, reason = "the driver reports nothing more")]
    pub fn cell(&self, column: impl Column) -> Result<Option<&[u8]>, ()> {
        let column = column.position(self);

        match self {
            Row::Postgres(row) => row.try_get(column).map(|cell| cell.map(str::as_bytes)).map_err(drop),
            #[cfg(feature = "mysql")]
            Row::MySql(row) => Ok(match &row[column] {
                mysql_async::Value::Bytes(bytes) => Some(bytes),
                _ => None,
            }),
            Row::Cells(cells) => Ok(cells[column].as_deref()),
        }
    }

    /// A cell as text, with invalid UTF-8 replaced.
    pub fn optional_text(&self, column: impl Column) -> Option<Cow<'_, str>> {
        self.cell(column).map_or(Some("\u{fffd}".into()), |cell| cell.map(String::from_utf8_lossy))
    }

    /// A cell as text. NULL is empty.
    pub fn text(&self, column: impl Column) -> String {
        self.optional_text(column).unwrap_or_default().into_owned()
    }

    pub fn optional_string(&self, column: impl Column) -> Option<String> {
        self.optional_text(column).map(Cow::into_owned)
    }

    /// An integer cell. A decimal whose fraction is zero, such as `12.0000`, counts as an integer.
    pub fn optional_int(&self, column: impl Column) -> Result<Option<i64>, SourceError> {
        let Some(text) = self.optional_text(column) else { return Ok(None) };
        let digits = match text.split_once('.') {
            Some((whole, fraction)) if fraction.bytes().all(|digit| digit == b'0') => whole,
            _ => &text,
        };

        digits.parse().map(Some).map_err(|_| no_number(column.position(self)))
    }

    /// An integer cell. NULL is 0.
    pub fn int(&self, column: impl Column) -> Result<i64, SourceError> {
        Ok(self.optional_int(column)?.unwrap_or(0))
    }

    /// A key of a user's table. `None` if it is NULL or no `i64`, as an unsigned 64-bit key can be. Such a key is valid,
    /// but the checks that compare keys as numbers leave it out.
    pub fn numbered_key(&self, column: impl Column) -> Option<i64> {
        self.optional_text(column)?.parse().ok()
    }

    /// A condition that `Dialect::flag` selected as 1 or 0. NULL is false.
    pub fn flag(&self, column: impl Column) -> Result<bool, SourceError> {
        Ok(self.int(column)? != 0)
    }

    /// A time that `Dialect::micros` selected, in microseconds since the Unix epoch. The cell may have a fraction.
    pub fn micros(&self, column: impl Column) -> Result<Option<i64>, SourceError> {
        let Some(text) = self.optional_text(column) else { return Ok(None) };

        match text.parse::<f64>() {
            Ok(micros) if !micros.is_nan() => Ok(Some((micros.round() as i64).clamp(0, MICROS_MAX))),
            _ => Err(no_number(column.position(self))),
        }
    }

    /// The size of all cells.
    pub fn bytes(&self) -> usize {
        let columns = match self {
            Row::Postgres(row) => row.len(),
            #[cfg(feature = "mysql")]
            Row::MySql(row) => row.len(),
            Row::Cells(cells) => cells.len(),
        };
        (0..columns).filter_map(|column| self.cell(column).ok()?).map(<[u8]>::len).sum()
    }
}

/// The error counts columns from 1, as SQL does. It leaves out the cell's text, which could be a payload.
fn no_number(position: usize) -> SourceError {
    refused(format!(
        "column {position} of a query's result holds no number that postbox can read; hint: run `postbox check`",
        position = position + 1,
    ))
}

/// The rows of one request. Once several rows exceed `bytes_max` together, all rows are dropped as they arrive.
#[derive(Default)]
pub(super) struct Rows {
    pub(super) rows: Vec<Row>,
    bytes_max: Option<usize>,
    /// The size of all rows, including dropped ones. It is counted only if there is a limit.
    pub(super) bytes: usize,
    pub(super) overflowed: bool,
    /// Whether the request fails if MySQL or MariaDB warns that a function has failed, and has returned NULL or a cut
    /// value.
    #[cfg_attr(not(feature = "mysql"), expect(dead_code, reason = "PostgreSQL has no such warnings"))]
    pub(super) is_strict: bool,
}

impl Rows {
    pub(super) fn within(bytes_max: usize, is_strict: bool) -> Rows {
        Rows { bytes_max: Some(bytes_max), is_strict, ..Rows::default() }
    }

    pub(super) fn push(&mut self, row: Row) {
        if let Some(bytes_max) = self.bytes_max {
            self.bytes += row.bytes();
            // A single row is kept whatever its size.
            if self.overflowed || (self.bytes > bytes_max && !self.rows.is_empty()) {
                self.overflowed = true;
                self.rows.clear();
                return;
            }
        }
        self.rows.push(row);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use postbox_engine::SourceErrorKind;

    /// A row whose first cell is NULL, and whose second cell has this text.
    fn row(text: &'static str) -> Row {
        Row::Cells(vec![None, Some(text.into())])
    }

    #[test]
    fn null_is_zero_or_absent() {
        let row = row("1");
        assert_eq!(row.int(0).unwrap(), 0);
        assert_eq!(row.optional_int(0).unwrap(), None);
        assert_eq!(row.micros(0).unwrap(), None);
        assert!(!row.flag(0).unwrap());
    }

    #[test]
    fn an_integer_may_have_a_fraction_of_zero() {
        for (text, expected) in [("-7", -7), ("12.0000", 12), ("9223372036854775807", i64::MAX)] {
            assert_eq!(row(text).int(1).unwrap(), expected);
        }
    }

    #[test]
    fn other_text_is_no_integer() {
        for text in ["", "t", "1.5", ".0", "Infinity", "9223372036854775808"] {
            assert!(row(text).int(1).is_err(), "{text}");
            assert!(row(text).optional_int(1).is_err(), "{text}");
            assert!(row(text).flag(1).is_err(), "{text}");
        }
    }

    #[test]
    fn a_key_beyond_the_signed_range_is_left_out() {
        assert_eq!(row("7").numbered_key(1), Some(7));
        assert_eq!(row("18446744073709551615").numbered_key(1), None);
    }

    #[test]
    fn a_time_is_rounded_and_clamped() {
        for (text, expected) in [("1.6", 2), ("1e+15", 10_i64.pow(15)), ("Infinity", MICROS_MAX), ("-Infinity", 0)] {
            assert_eq!(row(text).micros(1).unwrap(), Some(expected));
        }
        for text in ["", "NaN", "2024-01-01"] {
            assert!(row(text).micros(1).is_err(), "{text}");
        }
    }

    #[test]
    fn the_refusal_names_the_column_but_not_its_text() {
        let row = row("hunter2");
        for error in [row.int(1).unwrap_err(), row.micros(1).unwrap_err()] {
            assert_eq!(error.kind, SourceErrorKind::Refused);
            assert!(error.message.contains("column 2 of a query's result holds no number"), "{error}");
            assert!(!format!("{error:?}").contains("hunter2"), "{error:?}");
        }
    }
}
