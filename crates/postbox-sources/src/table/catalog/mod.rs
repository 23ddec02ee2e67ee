//! Finds a table by the name that a user gave it, and describes its columns and indexes from the server's catalog.

mod mysql;
mod postgres;

pub(super) use postgres::{base_type_sql, kind as postgres_kind, members_sql, named_sequence};

use crate::shared::field_names::normalize;
use postbox_db::internal::refused;
use postbox_db::internal::sql::{ColumnKind, Connection, Dialect, Row, join};
use postbox_engine::SourceError;

const ACTION: &str = "describe the table";
const NOT_A_TABLE: &str = "is not a table; hint: name the table behind it, and map its columns with SQL expressions";

/// A table as the catalog shows it.
#[derive(Clone)]
pub(super) struct Description {
    pub(super) schema: String,
    pub(super) name: String,
    /// PostgreSQL only.
    pub(super) is_partitioned: bool,
    /// A text that changes with the table's definition; see `version_sql`. It is read before the columns, so that a
    /// change in between is noticed later. Empty if this describes no table; see `is_message`.
    pub(super) version: String,
    pub(super) columns: Vec<Column>,
    pub(super) indexes: Vec<Index>,
}

#[derive(Clone, Debug)]
pub(super) struct Column {
    pub(super) name: String,
    pub(super) type_name: String,
    pub(super) kind: ColumnKind,
    pub(super) nullable: bool,
    /// The default value, if it is a constant.
    pub(super) default: Option<String>,
    pub(super) chars_max: Option<usize>,
    /// The values of an enumeration, as SQL literals separated by commas.
    pub(super) labels: Option<String>,
    /// Set for a serial, identity or auto-increment column.
    pub(super) sequence: Option<Sequence>,
}

impl Column {
    /// A column of which only the type is known.
    pub(super) fn new(name: &str, type_name: &str, kind: ColumnKind) -> Column {
        Column {
            name: name.into(),
            type_name: type_name.into(),
            kind,
            nullable: true,
            default: None,
            chars_max: None,
            labels: None,
            sequence: None,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Sequence {
    /// The sequence's OID. Zero on MySQL.
    pub(super) id: u32,
    /// Quoted for SQL. Empty on MySQL.
    pub(super) name: String,
    /// How many numbers a session reserves at once. On MySQL, this and `increment` are always given as 1.
    pub(super) cache: i64,
    pub(super) increment: i64,
}

impl Sequence {
    /// Whether a number that is drawn later is always greater. A cache or a larger increment hands out blocks.
    pub(super) fn is_monotonic(&self) -> bool {
        self.cache == 1 && self.increment == 1
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Index {
    pub(super) name: String,
    pub(super) is_primary: bool,
    pub(super) is_unique: bool,
    /// The key columns, in the index's order. An expression has an empty name.
    pub(super) columns: Vec<String>,
    /// The condition of a partial index.
    pub(super) condition: Option<String>,
}

impl Description {
    /// The name for messages.
    pub(super) fn label(&self) -> String {
        format!("{}.{}", self.schema, self.name)
    }

    /// The quoted, qualified name.
    pub(super) fn sql_name(&self, dialect: Dialect) -> String {
        format!("{}.{}", dialect.identifier(&self.schema), dialect.identifier(&self.name))
    }

    /// The column with this name, preferring the same case.
    pub(super) fn column(&self, name: &str) -> Option<&Column> {
        let name = unquote(name.trim());
        let exact = self.columns.iter().find(|column| column.name == name);
        exact.or_else(|| self.columns.iter().find(|column| column.name.eq_ignore_ascii_case(&name)))
    }

    /// The column with this name in any naming style: `created_at` also finds `CreatedAt` and `CreatedAtUtc`.
    pub(super) fn similar_column(&self, name: &str) -> Option<&Column> {
        self.column(name).or_else(|| self.columns.iter().find(|column| normalize(&column.name) == normalize(name)))
    }

    /// Whether this describes the JSON members of a logical message in the WAL, as if they were columns. The WAL source
    /// builds such a description itself, without a version.
    pub(super) fn is_message(&self) -> bool {
        self.version.is_empty()
    }

    pub(super) fn primary_key(&self) -> Option<&Index> {
        self.indexes.iter().find(|index| index.is_primary)
    }

    /// An index that makes this column unique on its own.
    pub(super) fn unique_index(&self, column: &Column) -> Option<&Index> {
        self.indexes
            .iter()
            .find(|index| index.is_unique && index.condition.is_none() && index.columns == [&*column.name])
    }
}

/// The text constants in a column's enumeration, and in the CHECK constraints on that column.
pub(super) async fn declared_values(
    connection: &Connection,
    dialect: Dialect,
    (table, column): (&Description, &Column),
) -> Result<Vec<String>, SourceError> {
    let name = table.sql_name(dialect);
    let checks = match dialect {
        Dialect::Postgres => postgres::checks(connection, &name, &column.name).await?,
        Dialect::MySql => mysql::checks(connection, &name, &column.name).await?,
    };

    // Every second piece between quotes is a constant.
    let texts = column.labels.iter().chain(&checks);
    Ok(texts.flat_map(|text| text.split('\'').skip(1).step_by(2)).map(Into::into).collect())
}

/// Describes the table `name`, which may be qualified and quoted, and whose case need not match.
pub(super) async fn describe(
    connection: &Connection,
    dialect: Dialect,
    name: &str,
) -> Result<Description, SourceError> {
    let Candidate { schema, name, problem, is_partitioned, .. } = find_table(connection, dialect, name).await?;
    if let Some(problem) = problem {
        return Err(refused(format!("{schema}.{name} {problem}")));
    }

    let read_version = format!("SELECT {}", version_sql(dialect, &schema, &name));
    let version = connection.query_one(ACTION, read_version).await?.text(0);
    let (columns, indexes) = match dialect {
        Dialect::Postgres => postgres::columns_and_indexes(connection, &schema, &name).await?,
        Dialect::MySql => mysql::columns_and_indexes(connection, &schema, &name).await?,
    };
    Ok(Description { schema, name, is_partitioned, version, columns, indexes })
}

/// A table or view that a configured name may mean.
#[derive(Clone)]
struct Candidate {
    schema: String,
    name: String,
    /// Whether an unqualified name reaches it.
    is_visible: bool,
    /// Why it is unsuitable, as the rest of a sentence that starts with its name. `None` if it can be relayed.
    problem: Option<String>,
    is_partitioned: bool,
}

impl Candidate {
    /// Reads a row of either server's `tables_sql`.
    fn from_row(row: &Row) -> Result<Candidate, SourceError> {
        Ok(Candidate {
            schema: row.text("table_schema"),
            name: row.text("table_name"),
            is_visible: row.flag("is_visible")?,
            problem: row.optional_string("problem"),
            is_partitioned: row.flag("is_partitioned")?,
        })
    }
}

/// Finds the table, or fails with a list of similar names. The search for those reads the whole catalog, so it runs
/// only if the exact name is not found.
async fn find_table(connection: &Connection, dialect: Dialect, name: &str) -> Result<Candidate, SourceError> {
    let (schema, table) = split(name.trim());
    let [find_exact, find_similar] = match dialect {
        Dialect::Postgres => postgres::tables_sql(&table),
        Dialect::MySql => mysql::tables_sql(schema.as_deref(), &table),
    };

    let mut candidates = Vec::new();
    for sql in [find_exact, find_similar] {
        candidates =
            connection.query(ACTION, sql).await?.iter().map(Candidate::from_row).collect::<Result<_, SourceError>>()?;
        if let Some(found) = choose(&candidates, schema.as_deref(), &table) {
            return Ok(found.clone());
        }
    }

    let similar = join(candidates.iter().take(10).map(|table| format!("{}.{}", table.schema, table.name)), ", ");
    let hint = if similar.is_empty() {
        "check the name, the database in the URL and the user's privileges".into()
    } else {
        format!("tables with a similar name: {similar}")
    };
    Err(refused(format!("table {name} does not exist; hint: {hint}")))
}

/// SQL for a text that changes with the table's columns. On PostgreSQL, it also changes if the table is truncated or
/// replaced.
pub(super) fn version_sql(dialect: Dialect, schema: &str, table: &str) -> String {
    match dialect {
        Dialect::Postgres => postgres::version_sql(schema, table),
        Dialect::MySql => mysql::version_sql(schema, table),
    }
}

/// The only candidate with exactly this name, or else the only one whose name differs just in case.
fn choose<'a>(candidates: &'a [Candidate], schema: Option<&str>, table: &str) -> Option<&'a Candidate> {
    let only_match = |is_same: fn(&str, &str) -> bool| {
        let mut matches = candidates.iter().filter(|candidate| {
            let is_in_schema = schema.map_or(candidate.is_visible, |schema| is_same(&candidate.schema, schema));
            is_in_schema && is_same(&candidate.name, table)
        });
        let first = matches.next()?;
        matches.next().is_none().then_some(first)
    };
    only_match(|a, b| a == b).or_else(|| only_match(str::eq_ignore_ascii_case))
}

/// A configured name, quoted for SQL in the case in which it was written.
pub(super) fn sql_name(dialect: Dialect, name: &str) -> String {
    let (schema, table) = split(name.trim());
    join(schema.iter().chain([&table]).map(|part| dialect.identifier(part)), ".")
}

/// Splits a name at the first dot outside quotes.
pub(crate) fn split(name: &str) -> (Option<String>, String) {
    let mut quoted = false;
    let dot = name.find(|c| {
        quoted ^= matches!(c, '"' | '`');
        c == '.' && !quoted
    });
    match dot {
        Some(at) => (Some(unquote(&name[..at])), unquote(&name[at + 1..])),
        None => (None, unquote(name)),
    }
}

/// Removes either server's quotes from an identifier.
fn unquote(name: &str) -> String {
    let inside = |quote: &str| Some(name.strip_prefix(quote)?.strip_suffix(quote)?.replace(&quote.repeat(2), quote));
    inside("\"").or_else(|| inside("`")).unwrap_or_else(|| name.into())
}

/// Groups the rows of either server's `read_index_columns`, which are sorted by index and column position.
fn indexes(rows: &[Row]) -> Result<Vec<Index>, SourceError> {
    let index = |rows: &[Row]| {
        Ok(Index {
            name: rows[0].text("index_name"),
            is_primary: rows[0].flag("is_primary")?,
            is_unique: rows[0].flag("is_unique")?,
            columns: rows.iter().map(|row| row.text("column_name")).collect(),
            condition: rows[0].optional_string("index_condition"),
        })
    };
    rows.chunk_by(|a, b| a.text("index_name") == b.text("index_name")).map(index).collect()
}

/// The value of a default such as `'new'::text` or `0`. `None` for any other expression.
fn constant(default: &str) -> Option<String> {
    match default.strip_prefix('\'') {
        Some(rest) => Some(rest.rsplit_once('\'')?.0.replace("''", "'")),
        None => default.parse::<i64>().is_ok().then(|| default.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::{constant, split};

    #[test]
    fn names_are_split_and_unquoted() {
        assert_eq!(split("outbox"), (None, "outbox".into()));
        assert_eq!(split("app.Outbox"), (Some("app".into()), "Outbox".into()));
        assert_eq!(split(r#""a.b"."c""d""#), (Some("a.b".into()), "c\"d".into()));
        assert_eq!(split("`a``b`.outbox"), (Some("a`b".into()), "outbox".into()));
    }

    #[test]
    fn only_constant_defaults_have_a_value() {
        let values = ["'it''s'::character varying", "0", "now()"].map(constant);
        assert_eq!(values, [Some("it's".into()), Some("0".into()), None]);
    }
}
