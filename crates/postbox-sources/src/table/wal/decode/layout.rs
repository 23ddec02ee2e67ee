//! Fills an event's fields from the values of one version of the table. A plain column is copied. For an expression, the
//! values go back to the server, in one query per page.

use crate::db::sql::{ColumnKind, Connection, Dialect, Row, data_error_code, join};
use crate::table::mapping::{Field, Mapping};
use crate::table::rows::{Fetched, cell_fields};
use crate::table::wal::debezium::Router;
use bytes::Bytes;
use postbox_engine::{SourceError, SourceErrorKind};

const SQL: Dialect = Dialect::Postgres;

pub(super) type Values<'a> = &'a [Option<Bytes>];
/// The results of a row's expressions, or why there are none.
pub(super) type Evaluated = Result<Vec<Option<Bytes>>, String>;

pub(super) struct Layout {
    pub(super) mapping: Mapping,
    pub(super) router: Option<Router>,
    /// The cell, the column that fills it, and whether that is a time.
    copied: Vec<(usize, usize, bool)>,
    /// The cell and the SQL that fills it.
    computed: Vec<(usize, String)>,
    /// The columns that the SQL may refer to.
    inputs: Vec<usize>,
    /// Whether a value that is not UTF-8 has failed its conversion from the database's encoding.
    is_converted: bool,
    /// Why every row of this layout is unreadable.
    problem: Option<String>,
}

impl Layout {
    /// Fails if an expression does not fit the columns. `is_utc` tells whether times without a zone are in UTC.
    pub(super) async fn open(
        connection: &Connection,
        mut mapping: Mapping,
        router: Option<Router>,
        is_utc: bool,
        is_converted: bool,
    ) -> Result<Layout, SourceError> {
        let columns = mapping.description.columns.iter();
        let nulls = columns.map(|column| format!("NULL::{} AS {}", column.type_name, SQL.identifier(&column.name)));
        let no_rows = format!("(SELECT {} LIMIT 0) {}", join(nulls, ", "), SQL.identifier(&mapping.description.name));
        let opened = async {
            mapping.resolve_payload_type(connection, &no_rows).await?;
            let layout = Layout { is_converted, ..Layout::new(mapping, router, is_utc) };
            layout.verify(connection).await?;
            Ok(layout)
        };
        let hint = "correct the expression; the WAL has no generated columns and no system columns";
        Box::pin(opened).await.map_err(|error: SourceError| match error.kind {
            SourceErrorKind::Refused => connection.blame(error, "[source.wal]", hint),
            _ => error,
        })
    }

    fn new(mapping: Mapping, router: Option<Router>, is_utc: bool) -> Layout {
        let columns = &mapping.description.columns;
        // The text of a boolean or a padded string in the WAL is not that of a cast to text.
        let needs_server = |field: &Field, type_name: &str| {
            field.kind == ColumnKind::Boolean
                || type_name.starts_with("character(")
                || field.kind == ColumnKind::Timestamp && !is_utc && !type_name.ends_with("with time zone")
        };
        let (mut copied, mut computed) = (Vec::new(), Vec::new());
        for (cell, field, is_time) in cell_fields(&mapping) {
            let plain = field.column.as_ref().filter(|column| !needs_server(field, &column.type_name));
            match plain.and_then(|plain| columns.iter().position(|column| column.name == plain.name)) {
                Some(column) => copied.push((cell, column, is_time)),
                None if is_time => computed.push((cell, mapping.micros(Some(field)))),
                None if field.kind == ColumnKind::Binary => computed.push((cell, field.sql.clone())),
                None => computed.push((cell, mapping.text(Some(field)))),
            }
        }
        let sql = join(computed.iter().map(|(_, sql)| sql), " ").to_lowercase();
        let is_input = |n: &usize| sql.contains(&columns[*n].name.to_lowercase().replace('"', "\"\""));
        let inputs = (0..columns.len()).filter(is_input).collect();
        Layout { mapping, router, copied, computed, inputs, is_converted: false, problem: None }
    }

    pub(super) fn failing(self, problem: String) -> Layout {
        Layout { problem: Some(problem), ..self }
    }

    async fn verify(&self, connection: &Connection) -> Result<(), SourceError> {
        if self.computed.is_empty() {
            return Ok(());
        }
        let nulls = vec![None; self.mapping.description.columns.len()];
        match connection.query("evaluate the expressions", self.select(&[&nulls]) + " LIMIT 0").await {
            Err(error) if data_error_code(&error).is_none() => Err(error),
            _ => Ok(()),
        }
    }

    /// One result per row. A row whose values fail an expression does not fail the others.
    pub(super) async fn evaluate(
        &self,
        connection: &Connection,
        rows: &[Values<'_>],
    ) -> Result<Vec<Evaluated>, SourceError> {
        if self.computed.is_empty() {
            return Ok(vec![Ok(Vec::new()); rows.len()]);
        }
        let cells = |row: &Row| {
            let cells = (0..self.computed.len()).map(|n| row.cell(n).map(|cell| cell.map(Bytes::copy_from_slice)));
            cells.collect::<Result<_, ()>>().map_err(|()| "the result of an expression is not valid UTF-8".to_owned())
        };
        let (mut results, mut count) = (Vec::new(), rows.len());
        while results.len() < rows.len() {
            let part = &rows[results.len()..rows.len().min(results.len() + count)];
            let problem = match connection.query("evaluate the expressions", self.select(part)).await {
                Ok(evaluated) if evaluated.len() == part.len() => {
                    results.extend(evaluated.iter().map(cells));
                    count *= 2;
                    continue;
                }
                Ok(_) => "an expression returns a set instead of one value".into(),
                // The server's message would quote the value.
                Err(error) => match data_error_code(&error) {
                    Some(code) => format!("the database cannot convert one of the row's values ({code})"),
                    None => return Err(error),
                },
            };
            match part.len() {
                1 => results.push(Err(problem)),
                length => count = length / 2,
            }
        }
        Ok(results)
    }

    fn select(&self, rows: &[Values<'_>]) -> String {
        let table = &self.mapping.description;
        let literal = |value: &Option<Bytes>| match value.as_deref().map(std::str::from_utf8) {
            None => "NULL".into(),
            Some(Ok(text)) if !text.contains('\0') && (self.mapping.stores_unicode || text.is_ascii()) => {
                SQL.literal(text)
            }
            // Fails this row alone if the database cannot represent the value.
            Some(_) => format!("convert_from({}, 'UTF8')", SQL.bytes(value.as_deref().unwrap_or_default())),
        };
        let values = rows.iter().enumerate().map(|(n, row)| {
            format!("({n}{})", join(self.inputs.iter().map(|input| format!(", {}", literal(&row[*input]))), ""))
        });
        let columns = self.inputs.iter().zip(2..).map(|(input, n)| {
            let column = &table.columns[*input];
            format!(", column{n}::{} AS {}", column.type_name, SQL.identifier(&column.name))
        });
        format!(
            "SELECT {} FROM (SELECT column1 AS postbox_row{} FROM (VALUES {}) v OFFSET 0) {} ORDER BY postbox_row",
            join(self.computed.iter().map(|(_, sql)| sql), ", "),
            join(columns, ""),
            join(values, ", "),
            SQL.identifier(&table.name),
        )
    }

    /// The row as a query on the table would have selected it.
    pub(super) fn row(&self, key: String, values: Values<'_>, evaluated: Evaluated) -> Fetched {
        let (computed, mut failure) =
            evaluated.map_or_else(|problem| (Vec::new(), Some(problem)), |cells| (cells, None));
        let mut copy = |&(cell, column, is_time): &(usize, usize, bool)| match &values[column] {
            Some(text) if self.is_converted && std::str::from_utf8(text).is_err() => {
                let name = &self.mapping.description.columns[column].name;
                failure.get_or_insert(format!("{name} has a character that Unicode lacks; hint: correct the writer"));
                (cell, Some(text.clone()))
            }
            Some(text) if is_time => {
                let time = micros(text);
                if time.is_none() {
                    let name = &self.mapping.description.columns[column].name;
                    failure.get_or_insert(format!(
                        "{name} is not a time; hint: correct the writer, or map another column"
                    ));
                }
                (cell, time.map(|time| time.to_string().into()))
            }
            value => (cell, value.clone()),
        };
        let mut cells: Vec<_> = self.copied.iter().map(&mut copy).collect();
        cells.extend(self.computed.iter().map(|(cell, _)| *cell).zip(computed));
        Fetched::from_cells(key, cells, self.problem.clone().or(failure))
    }
}

/// A time in microseconds since the Unix epoch. Without a zone, it is in UTC.
fn micros(text: &[u8]) -> Option<i64> {
    let text = std::str::from_utf8(text).ok()?;
    let zoneless = || text.parse::<jiff::civil::DateTime>().and_then(|time| jiff::tz::Offset::UTC.to_timestamp(time));
    match text.parse().or_else(|_| zoneless()) {
        Ok(time) => Some(time.as_microsecond()),
        Err(_) if text == "-infinity" || text.ends_with(" BC") => Some(0),
        Err(_) if text == "infinity" || text.starts_with("9999-") || text.find('-') > Some(4) && text.contains(':') => {
            Some(i64::MAX)
        }
        Err(_) => None,
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn times_are_read_in_every_form_that_postgresql_writes() {
        let micros = |text: &str| super::micros(text.as_bytes());
        for text in ["1970-01-01 00:00:01.5+00", "1970-01-01 00:00:01.5", "1970-01-01T01:00:01.5+01:00"] {
            assert_eq!(micros(text), Some(1_500_000), "{text}");
        }
        assert_eq!(["-infinity", "0044-03-15 00:00:00+00 BC"].map(micros), [Some(0); 2]);
        assert_eq!(["infinity", "9999-12-31 23:59:59+00", "12026-01-01 00:00:00+00"].map(micros), [Some(i64::MAX); 3]);
        assert_eq!(["tomorrow", "sometime-soon", ""].map(micros), [None; 3]);
    }
}
