//! The SQL fragments that differ between PostgreSQL and MySQL.
//!
//! Both kinds of session treat a backslash as an ordinary character, so a literal needs only its quotes doubled.

use base64::prelude::{BASE64_STANDARD, Engine};
use std::fmt::{Display, Write as _};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    Postgres,
    MySql,
}

/// The groups of column types that need different SQL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ColumnKind {
    Integer,
    Boolean,
    Timestamp,
    Text,
    Json,
    Uuid,
    Binary,
    /// MySQL's `binary(16)`.
    BinaryUuid,
    /// Any other type, or an expression. It is read as text.
    Other,
}

impl Dialect {
    /// Text as an SQL value. A NUL character, which PostgreSQL cannot store, becomes the two characters `\0`.
    pub fn literal(self, text: &str) -> String {
        format!("'{}'", text.replace('\'', "''").replace('\0', "\\0"))
    }

    /// A literal, or NULL.
    pub fn optional(self, text: Option<&str>) -> String {
        text.map_or("NULL".into(), |text| self.literal(text))
    }

    /// Binary data as an SQL value.
    pub fn bytes(self, bytes: &[u8]) -> String {
        let text = BASE64_STANDARD.encode(bytes);
        match self {
            Dialect::Postgres => format!("decode('{text}', 'base64')"),
            Dialect::MySql => format!("from_base64('{text}')"),
        }
    }

    /// `('a', 'b')`, for a list that is not empty.
    pub fn literals(self, texts: impl IntoIterator<Item = impl AsRef<str>>) -> String {
        format!("({})", join(texts.into_iter().map(|text| self.literal(text.as_ref())), ", "))
    }

    pub fn identifier(self, name: &str) -> String {
        match self {
            Dialect::Postgres => postbox::schema::quote(name),
            Dialect::MySql => crate::names::quote_mysql(name),
        }
    }

    /// The time at which the statement arrived, in microseconds since the Unix epoch.
    pub fn now(self) -> &'static str {
        match self {
            Dialect::Postgres => "(date_part('epoch', statement_timestamp()) * 1000000)::bigint",
            Dialect::MySql => "timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6))",
        }
    }

    /// The current time, for a timestamp column of postbox's own tables.
    pub fn current_timestamp(self) -> &'static str {
        match self {
            Dialect::Postgres => "now()",
            Dialect::MySql => "utc_timestamp(6)",
        }
    }

    /// A timestamp in microseconds since the Unix epoch. One without a zone is taken to be in the session's zone.
    pub fn micros(self, timestamp: &str) -> String {
        match self {
            Dialect::Postgres => format!("(date_part('epoch', {timestamp}::timestamptz) * 1000000)"),
            // unix_timestamp() has no result after 2038 on some servers. Where it returns 0 or NULL, the timestamp is
            // read as UTC.
            Dialect::MySql => format!(
                "coalesce(nullif(unix_timestamp({timestamp}), 0) * 1000000, timestampdiff(MICROSECOND, '1970-01-01', {timestamp}))"
            ),
        }
    }

    /// The inverse of [`Dialect::micros`], for comparisons that can use an index.
    pub fn timestamp(self, micros: i64) -> String {
        let seconds = format!("{}.{:06}", micros.max(0) / 1_000_000, micros.max(0) % 1_000_000);
        match self {
            Dialect::Postgres => format!("to_timestamp({seconds})"),
            // from_unixtime() returns NULL for a time beyond its range.
            Dialect::MySql => format!("coalesce(from_unixtime({seconds}), '9999-12-31')"),
        }
    }

    /// A condition as 1 or 0. NULL counts as 0.
    pub fn flag(self, condition: &str) -> String {
        format!("CASE WHEN {condition} THEN 1 ELSE 0 END")
    }

    /// A value as text.
    pub fn text(self, value: &str, kind: ColumnKind) -> String {
        match (self, kind) {
            (Dialect::Postgres, _) => format!("{value}::text"),
            // The 32 hexadecimal digits, with the four dashes of a UUID.
            (Dialect::MySql, ColumnKind::BinaryUuid) => format!(
                "insert(insert(insert(insert(lower(hex({value})), 9, 0, '-'), 14, 0, '-'), 19, 0, '-'), 24, 0, '-')"
            ),
            (Dialect::MySql, _) => value.into(),
        }
    }

    /// Text that compares byte by byte, whatever the column's type and collation.
    pub fn exact(self, text: &str) -> String {
        match self {
            Dialect::Postgres => format!("({text} COLLATE \"default\")"),
            Dialect::MySql => format!("CAST(CONVERT({text} USING utf8mb4) AS BINARY)"),
        }
    }

    /// A row's key as text, which `one_of` accepts. The side tables, which hold the relay's state for a table source,
    /// store keys in this form.
    pub fn key_text(self, column: &str, kind: ColumnKind) -> String {
        match (self, kind) {
            (Dialect::MySql, ColumnKind::Binary) => self.exact(&format!("lower(hex({column}))")),
            _ => self.exact(&self.text(column, kind)),
        }
    }

    /// The condition that a column has one of these values, in a form that uses its index. `keys` is not empty.
    pub fn one_of(self, column: &str, kind: ColumnKind, keys: &[impl AsRef<str>]) -> String {
        let keys = keys.iter().map(AsRef::as_ref);
        match self {
            Dialect::Postgres => {
                // Builds `column = ANY ('{"a","b"}')`. Each key is escaped as an array element, and then the whole
                // array as an SQL literal.
                let element = |key: &str| format!("\"{}\"", key.replace('\\', "\\\\").replace('"', "\\\""));
                let elements = join(keys.map(element), ",");
                let array = self.literal(&format!("{{{elements}}}"));
                format!("{column} = ANY ({array})")
            }
            Dialect::MySql => {
                let values = join(keys.map(|key| self.key_value(kind, key)), ",");
                format!("{column} IN ({values})")
            }
        }
    }

    /// The inverse of [`Dialect::key_text`].
    pub fn key_value(self, kind: ColumnKind, key: &str) -> String {
        match kind {
            _ if self == Dialect::Postgres => self.literal(key),
            // MySQL would compare a quoted number as a floating-point value.
            ColumnKind::Integer if key.parse::<i128>().is_ok() => key.to_owned(),
            ColumnKind::Binary | ColumnKind::BinaryUuid => format!("X{}", self.literal(&key.replace('-', ""))),
            _ => self.literal(key),
        }
    }

    /// Follows a derived table's query, so that each of its expressions is evaluated once. `OFFSET 0` keeps PostgreSQL
    /// from merging that query into the outer one.
    pub fn evaluate_once(self) -> &'static str {
        if self == Dialect::Postgres { " OFFSET 0" } else { "" }
    }

    /// Makes a statement use an index that MySQL's statistics might reject. It follows the table's name.
    pub fn force_index(self, index: &str) -> String {
        match self {
            Dialect::Postgres => String::new(),
            Dialect::MySql => format!(" FORCE INDEX ({})", self.identifier(index)),
        }
    }
}

/// Like `slice::join`, for any items that can be displayed.
pub fn join(items: impl IntoIterator<Item = impl Display>, separator: &str) -> String {
    let mut text = String::new();
    for (index, item) in items.into_iter().enumerate() {
        if index > 0 {
            text.push_str(separator);
        }
        let _ = write!(text, "{item}"); // writing to a string cannot fail
    }
    text
}

#[cfg(test)]
mod tests {
    use super::{ColumnKind, Dialect};

    #[test]
    fn keys_stay_values() {
        let keys = ["a'b", r#"c"\,}"#];
        assert_eq!(Dialect::Postgres.one_of("k", ColumnKind::Text, &keys), r#"k = ANY ('{"a''b","c\"\\,}"}')"#);
        assert_eq!(Dialect::MySql.one_of("k", ColumnKind::Text, &keys), r#"k IN ('a''b','c"\,}')"#);
        assert_eq!(Dialect::MySql.one_of("k", ColumnKind::Integer, &["-7", "1) OR (1"]), "k IN (-7,'1) OR (1')");
    }
}
