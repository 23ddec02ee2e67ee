//! Decides how an outbox table tells pending rows from published ones, and how the relay marks a row as published.

use super::columns::{Columns, Field, expression};
use super::names;
use crate::sql::{ColumnKind, Dialect};
use crate::table::catalog::Column;
use crate::table::definition::TableKind;
use postbox_engine::SourceError;

#[derive(Clone, Debug)]
pub(in crate::table) struct Marker {
    /// The SQL condition for rows that are still to be published.
    pub(in crate::table) pending: String,
    /// The SQL condition for published rows. A row with a status such as `failed` meets neither condition. `None` if
    /// only `pending` is known.
    pub(in crate::table) published: Option<String>,
    /// The assignments that mark a row. `None` deletes it.
    pub(in crate::table) assignments: Option<String>,
    pub(in crate::table) field: Option<Field>,
}

impl Marker {
    /// The column that holds the time of publication.
    pub(in crate::table) fn timestamp(&self) -> Option<&Field> {
        self.field.as_ref().filter(|field| field.kind == ColumnKind::Timestamp)
    }
}

pub(super) fn find(columns: &Columns<'_>) -> Result<Marker, SourceError> {
    let options = &columns.table.options;
    let pending = options.pending.as_deref().map(expression);
    if columns.table.kind == TableKind::Wal {
        return Ok(Marker {
            pending: pending.unwrap_or("true".into()),
            published: None,
            assignments: None,
            field: None,
        });
    }
    let assignments = options.done_set.as_ref().map(|text| format!("{text}\n"));
    let field = match options.done.as_deref().map(str::trim) {
        _ if options.deletes_when_done() => {
            if assignments.is_some() || options.done_value.is_some() || !options.pending_values.is_empty() {
                let problem = "done = \"delete\" excludes done_set, done_value and pending_values";
                return Err(columns.refuse(problem, "remove them; the key `pending` can narrow the rows to publish"));
            }
            return deleting(columns, pending);
        }
        Some(name) if !name.is_empty() => Some(columns.configured("done", name)?),
        None if pending.is_none() || assignments.is_none() => {
            columns.only("done", |column| names::is_done_marker(&column.name))?.map(|column| columns.field(column))
        }
        _ => None,
    };
    match (field, pending, assignments) {
        (None, Some(pending), Some(set)) => {
            Ok(Marker { pending, published: None, assignments: Some(set), field: None })
        }
        (Some(field), pending, assignments) if field.column.is_some() => {
            let derived = derive(columns, field, pending.is_some())?;
            let pending = pending.unwrap_or(derived.pending);
            Ok(Marker { pending, assignments: assignments.or(derived.assignments), ..derived })
        }
        // Deleting is never a default, because the table may be somebody's history.
        _ => Err(columns.refuse(
            &format!("no column that marks published rows was recognized among {}", columns.all()),
            "set done to that column, or set done = \"delete\" to delete published rows",
        )),
    }
}

/// Without a `pending` condition, every row counts as pending. In a table with a marker, that would send and delete the
/// whole history.
fn deleting(columns: &Columns<'_>, pending: Option<String>) -> Result<Marker, SourceError> {
    let marker = columns.description.columns.iter().find(|column| names::is_done_marker(&column.name));
    if let (None, Some(marker)) = (&pending, marker) {
        return Err(columns.refuse(
            &format!("done = \"delete\" would also send the rows that the column {} marks as published", marker.name),
            "set pending to the SQL condition for unpublished rows, or to \"true\" for all rows",
        ));
    }
    Ok(Marker { pending: pending.unwrap_or("true".into()), published: None, assignments: None, field: None })
}

/// Derives the marker from the column's type: a timestamp, a flag or a status.
fn derive(columns: &Columns<'_>, field: Field, has_pending: bool) -> Result<Marker, SourceError> {
    let (options, dialect) = (&columns.table.options, columns.table.dialect());
    let (column, name) = (field.column.as_ref().expect("the caller checked this"), &field.sql);
    let has_values = options.done_value.is_some() || !options.pending_values.is_empty();
    let is_flag = !has_values && !names::is_status(&column.name);
    let or_null =
        |condition: String| if column.nullable { format!("({condition} OR {name} IS NULL)") } else { condition };
    let (pending, published, value) = match field.kind {
        ColumnKind::Timestamp if !column.nullable && !has_pending => {
            let problem = format!("the column {} cannot be NULL, so no row would ever be pending", column.name);
            return Err(columns.refuse(&problem, "set done to another column, or set pending to a SQL condition"));
        }
        ColumnKind::Timestamp => {
            let now = if dialect == Dialect::Postgres { "now()" } else { "now(6)" };
            (format!("{name} IS NULL"), format!("{name} IS NOT NULL"), now.to_owned())
        }
        ColumnKind::Boolean if !has_values => {
            (or_null(format!("{name} = false")), format!("{name} = true"), "true".into())
        }
        ColumnKind::Integer if is_flag => (or_null(format!("{name} = 0")), format!("{name} = 1"), "1".into()),
        _ => {
            let Some(done) = &options.done_value else {
                let problem =
                    format!("the column {} is a status, and its value for a published row is unknown", column.name);
                return Err(columns.refuse(&problem, "set done_value, as in done_value = \"sent\""));
            };
            let values = match &options.pending_values[..] {
                [] => column.default.as_slice(),
                values => values,
            };
            if !has_pending && (values.is_empty() || values.contains(done)) {
                let problem = format!("the values of a pending row in the column {} are unknown", column.name);
                return Err(columns.refuse(
                    &problem,
                    "list them, as in pending_values = [\"new\"]; they must differ from done_value",
                ));
            }
            require_storable(columns, column, "done_value", done)?;
            options
                .pending_values
                .iter()
                .try_for_each(|value| require_storable(columns, column, "pending_values", value))?;
            let pending = format!("{name} IN {}", dialect.literals(values));
            (pending, format!("{name} = {}", dialect.literal(done)), dialect.literal(done))
        }
    };
    let assignments = Some(format!("{name} = {value}"));
    Ok(Marker { pending, published: Some(published), assignments, field: Some(field) })
}

/// Refuses a status that the column cannot hold. MySQL would reject it only when the first row is marked.
fn require_storable(columns: &Columns<'_>, column: &Column, key: &str, value: &str) -> Result<(), SourceError> {
    let dialect = columns.table.dialect();
    let fold = |text: &str| if dialect == Dialect::MySql { text.to_lowercase() } else { text.to_owned() };
    let hint = match (&column.labels, column.chars_max) {
        (Some(labels), _)
            if !fold(&format!(",{labels},")).contains(&fold(&format!(",{},", dialect.literal(value)))) =>
        {
            format!("use one of {labels}")
        }
        (None, Some(max)) if value.chars().count() > max => format!("use at most {max} characters"),
        (None, _) if column.kind == ColumnKind::Integer && value.parse::<i64>().is_err() => "use an integer".into(),
        _ => return Ok(()),
    };
    Err(columns.refuse(&format!("{key}: the column {} cannot hold {value:?}", column.name), &hint))
}
