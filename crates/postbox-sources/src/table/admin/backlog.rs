//! The part of `postbox check` that says which rows a relay would send, and which it would not.

use super::check::{passed, warning};
use crate::admin::Finding;
use crate::db::sql::{ColumnKind, Connection, data_error_code, join};
use crate::table::mapping::{Mapping, Marker, is_done_marker, is_doubtful_exclusion, unset_condition};
use postbox_engine::SourceError;

/// Counting stops here, so that `check` ends soon on any table.
const ROWS_MAX: i64 = 1_000_000;

/// The rows that meet a condition, as text that begins a sentence.
struct Rows {
    count: i64,
    oldest: Option<i64>,
}

impl Rows {
    async fn find(connection: &Connection, mapping: &Mapping, condition: &str) -> Result<Rows, SourceError> {
        let query = async |time: &str| {
            let sql = format!(
                "SELECT count(*), min(postbox_time), {} FROM (SELECT {time} AS postbox_time FROM {} WHERE {condition} LIMIT {ROWS_MAX}) head",
                mapping.dialect.now(),
                mapping.name
            );
            connection.query_one("count the rows", sql).await
        };
        let row = match query(&mapping.micros(mapping.fields.created_at.as_ref())).await {
            Err(error) if data_error_code(&error).is_some() => query("NULL").await?, // a row has an invalid time
            row => row?,
        };
        Ok(Rows { count: row.int(0), oldest: row.micros(1).map(|time| row.int(2).saturating_sub(time) / 1_000_000) })
    }
}

impl std::fmt::Display for Rows {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.count {
            1 => f.write_str("1 row")?,
            ROWS_MAX => write!(f, "{ROWS_MAX} or more rows")?,
            count => write!(f, "{count} rows")?,
        }
        let Some(seconds) = self.oldest else { return Ok(()) };
        let units = [(86_400, "days"), (3_600, "hours"), (60, "minutes")];
        let (length, unit) = units.into_iter().find(|(length, _)| seconds >= 2 * length).unwrap_or((1, "seconds"));
        write!(f, " (up to {} {unit} old)", seconds.max(0) / length)
    }
}

/// For a table whose rows have no marks: what a new stream starts with.
pub(crate) async fn of_new_stream(connection: &Connection, mapping: &Mapping) -> Result<Finding, SourceError> {
    let rows = Rows::find(connection, mapping, mapping.send_condition().unwrap_or("true")).await?;
    Ok(passed(format!(
        "backlog: a new stream would send {rows} of {}, unless begin is set",
        mapping.description.label()
    )))
}

pub(super) async fn of_outbox(
    connection: &Connection,
    mapping: &Mapping,
    marker: &Marker,
) -> Result<Vec<Finding>, SourceError> {
    let pending = Rows::find(connection, mapping, &marker.pending).await?;
    let mut findings = vec![passed(format!("backlog: {pending} would be sent"))];
    if let Some(unmarked) = &marker.unmarked {
        let excluded =
            Rows::find(connection, mapping, &format!("{unmarked} AND ({}) IS NOT TRUE", marker.pending)).await?;
        let filter = mapping.filter.as_ref().map(|filter| format!("the filter {}", filter.replace('\n', "")));
        let cause = join(marker.exclusions.iter().map(|field| field.label.clone()).chain(filter), " or ");
        findings
            .extend((excluded.count > 0).then(|| passed(format!("backlog: {excluded} would not, because of {cause}"))));
    }
    for (condition, problem, hint) in doubts(mapping, marker).into_iter().filter(|_| pending.count > 0) {
        let rows = Rows::find(connection, mapping, &format!("{} AND {condition}", marker.pending)).await?;
        findings.extend((rows.count > 0).then(|| warning(&format!("{rows} would be {problem}"), hint)));
    }
    Ok(findings)
}

/// The kinds of pending rows that an operator should know of: a condition, what happens to them, and a hint.
fn doubts(mapping: &Mapping, marker: &Marker) -> Vec<(String, String, String)> {
    let (options, fields, mut doubts) = (&mapping.table.options, &mapping.fields, Vec::new());
    let is_marker = |name: &str| marker.field.as_ref().is_some_and(|field| field.label == name);
    let is_doubtful = |name: &str| is_doubtful_exclusion(name) || is_done_marker(name) && !is_marker(name);
    let is_open = options.pending.is_none() && mapping.table.preset.is_none();
    for column in mapping.description.columns.iter().filter(|column| is_open && is_doubtful(&column.name)) {
        let (wanted, state) = match unset_condition(mapping.dialect, column) {
            Some(unset) => (unset, "is set"),
            None if column.kind == ColumnKind::Text => {
                let status = mapping.dialect.text(&mapping.dialect.identifier(&column.name), column.kind);
                (format!("lower(coalesce({status}, '')) <> 'failed'"), "is failed")
            }
            None => continue,
        };
        let filter = format!("{wanted}{}", mapping.and_filter());
        let hint = format!("only if such rows must never be sent, set filter = {filter:?} in [source.table]");
        doubts.push((format!("NOT ({wanted})"), format!("sent although {} {state}", column.name), hint));
    }
    let required = [("aggregate_type", &fields.aggregate_type), ("event_type", &fields.event_type)];
    for (key, field) in required {
        let Some(field) = field.as_ref().filter(|field| field.column.as_ref().is_some_and(|c| c.nullable)) else {
            continue;
        };
        let default =
            format!("coalesce({}, {})", mapping.text(Some(field)), mapping.dialect.literal(&mapping.description.name));
        let hint = format!("to send them under the table's name, set {key} = {default:?} in [source.table]");
        doubts.push((format!("{} IS NULL", field.sql), format!("dead, because {} is NULL", field.label), hint));
    }
    doubts
}
