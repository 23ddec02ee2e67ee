//! Chooses the order in which pending rows are read, and says what that order guarantees.

use super::columns::{Columns, Field};
use crate::db::sql::{ColumnKind, Dialect};
use crate::table::catalog::Sequence;
use postbox_engine::SourceError;

#[derive(Clone, Debug)]
pub(crate) struct Order {
    pub(crate) guarantee: Guarantee,
    /// The `ORDER BY` list that puts the oldest rows first.
    pub(crate) oldest_first: String,
    /// The first column of that list, which an index should cover.
    pub(crate) leading: Option<Field>,
    /// The column or expression that decides the order, for messages.
    pub(crate) label: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Guarantee {
    /// By a number that the database draws at the INSERT.
    Serial,
    /// By the number that each event has within its aggregate.
    Sequence,
    /// By a timestamp, or by an id that the application chose.
    Approximate,
    /// By the configured expression.
    Configured,
}

/// The fields that the order depends on.
pub(super) struct Candidates<'a> {
    pub(super) key: &'a Field,
    /// `None` if the table lacks either the sequence number or the aggregate id.
    pub(super) aggregate_seq: Option<&'a Field>,
    pub(super) created_at: Option<&'a Field>,
}

pub(super) fn choose(columns: &Columns<'_>, fields: &Candidates<'_>) -> Result<Order, SourceError> {
    let is_serial = |field: &Field| {
        field.column.as_ref().and_then(|column| column.sequence.as_ref()).is_some_and(Sequence::is_monotonic)
    };
    let by = |guarantee, field: &Field, oldest_first| Order {
        guarantee,
        oldest_first,
        leading: Some(field.clone()),
        label: field.label.clone(),
    };
    let configured = columns.table.options.order.as_deref().map(str::trim).filter(|text| !text.is_empty());
    let configured = match configured {
        Some(text) if columns.description.column(text).is_none() => {
            let oldest_first = format!("{text}\n");
            return Ok(Order { guarantee: Guarantee::Configured, oldest_first, leading: None, label: text.into() });
        }
        Some(name) => Some(columns.configured("order", name)?),
        None => None,
    };
    let others = columns.description.columns.iter().map(|column| columns.field(column));
    let serial = std::iter::once(fields.key.clone()).chain(others).find(is_serial);
    let is_chosen = |field: &Field| configured.as_ref().is_none_or(|chosen| chosen.sql == field.sql);
    if let Some(serial) = serial.filter(is_chosen) {
        return Ok(by(Guarantee::Serial, &serial, serial.sql.clone()));
    }
    // Rows of one PostgreSQL transaction share their now(). The command id and the row's address tell them apart.
    let ties = match columns.table.dialect() {
        Dialect::Postgres if fields.key.kind != ColumnKind::Integer => "cmin::text::bigint, ctid",
        _ => &fields.key.sql,
    };
    let oldest = |field: &Field| match field.sql == fields.key.sql {
        true => by(Guarantee::Approximate, field, field.sql.clone()),
        false => by(Guarantee::Approximate, field, format!("{}, {ties}", field.sql)),
    };
    let by_age = oldest(fields.created_at.unwrap_or(fields.key));
    Ok(match (fields.aggregate_seq.filter(|seq| is_chosen(seq)), &configured) {
        (Some(seq), _) => Order { guarantee: Guarantee::Sequence, label: seq.label.clone(), ..by_age },
        (None, Some(chosen)) => Order { guarantee: Guarantee::Configured, ..oldest(chosen) },
        (None, None) => by_age,
    })
}
