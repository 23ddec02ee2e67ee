//! Chooses the column that identifies a row: the primary key of an outbox, or the position of an event store.

use super::columns::{Columns, Field};
use crate::db::sql::ColumnKind;
use crate::shared::field_names as names;
use crate::table::catalog::{Column, Index};
use crate::table::definition::TableKind;
use postbox_engine::SourceError;

/// The id of a row in the WAL. It needs no index, because the relay never looks a row up.
pub(super) fn choose_for_wal(columns: &Columns<'_>) -> Result<Field, SourceError> {
    let table = columns.description;
    if let Some(configured) = columns.table.options.event_id.as_deref().map(str::trim).filter(|id| !id.is_empty()) {
        return columns.configured("event_id", configured);
    }
    let primary = table.primary_key().filter(|index| index.columns.len() == 1);
    let column = match primary.and_then(|index| table.column(&index.columns[0])).or_else(|| table.column("id")) {
        Some(column) => Some(column),
        None => columns.only("event_id", |column| names::is_event_id(&column.name))?,
    };
    column.map(|column| columns.field(column)).ok_or_else(|| {
        let problem = format!("no id column was recognized among {}", columns.all());
        columns.refuse(&problem, "set event_id to a column or a SQL expression that is unique for each row")
    })
}

/// Returns the key and the index that finds rows by it. Only the positions of an event store may lack one.
pub(super) fn choose<'a>(columns: &'a Columns<'_>) -> Result<(Field, Option<&'a Index>), SourceError> {
    let (table, is_store) = (columns.description, columns.table.kind == TableKind::EventStore);
    let name = if is_store { "position" } else { "key" };
    let primary = table.primary_key().map_or(&[][..], |index| &index.columns);
    let column = match &columns.table.options.key {
        Some(configured) => columns.configured(name, configured.trim())?.column,
        None if is_store => {
            let usual = |column: &Column| names::POSITION.contains(&&*names::normalize(&column.name));
            match columns.only(name, |column| column.sequence.is_some())? {
                Some(serial) => Some(serial.clone()),
                None => columns.only(name, usual)?.cloned(),
            }
        }
        None if primary.len() == 1 => table.column(&primary[0]).cloned(),
        None => {
            let usual = |column: &Column| column.sequence.is_some() || names::normalize(&column.name) == "id";
            match columns.only(name, usual)? {
                Some(id) => Some(id.clone()),
                None => columns.only(name, |column| table.unique_index(column).is_some())?.cloned(),
            }
        }
    };
    let Some(column) = column else {
        let problem = format!("no {name} column was recognized among {}", columns.all());
        return Err(columns.refuse(&problem, &format!("set {name} to a column with a unique index")));
    };
    // A partitioned table has no unique index on its id alone, but generated ids are unique anyway.
    let is_generated = is_store
        || column.sequence.is_some()
        || primary.contains(&column.name)
            && matches!(column.kind, ColumnKind::Uuid | ColumnKind::BinaryUuid)
            && names::normalize(&column.name) == "id";
    let leading =
        table.indexes.iter().find(|index| index.condition.is_none() && index.columns.first() == Some(&column.name));
    let index = table.unique_index(&column).or(leading.filter(|_| is_generated));
    // Without any index, only a column that its own sequence fills is known not to repeat.
    if index.is_none() && !(is_store && column.sequence.is_some()) {
        let problem = format!("its {name} {} has no unique index", column.name);
        return Err(columns.refuse(&problem, &format!("set {name} to a unique column, or create the index")));
    }
    let has_exact_text = match column.kind {
        ColumnKind::Integer => true,
        ColumnKind::Text | ColumnKind::Uuid | ColumnKind::Binary | ColumnKind::BinaryUuid => !is_store,
        _ => false,
    };
    if column.nullable || !has_exact_text {
        let wanted = if is_store { "an integer" } else { "an integer, a UUID or text" };
        let problem = format!("its {name} {} ({}) must be {wanted}, and NOT NULL", column.name, column.type_name);
        return Err(columns.refuse(&problem, &format!("set {name} to another column")));
    }
    Ok((columns.field(&column), index))
}
