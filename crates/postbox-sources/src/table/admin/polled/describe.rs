//! The findings of `postbox check` that follow from a polled table's mapping alone: its columns, which order it guarantees
//! and which index it lacks. This module has no I/O. Its SQL is shown to the operator, so it stays on one line.
//!
//! An outbox has a marker: the SQL that finds its pending rows, and marks them as published. An event store has none. A
//! preset is the built-in mapping for the table of a library; see `table::presets`.

use crate::admin::Finding;
use crate::table::admin::check::{describe_columns, failed, passed, warning};
use crate::table::mapping::{Guarantee, Mapping, Marker, library};
use crate::table::polled::pending;
use crate::table::presets::Preset;
use postbox_db::internal::refused;
use postbox_db::internal::sql::{Dialect, join};

/// Describes how a table of the user's is mapped.
pub(super) fn mapping(mapping: &Mapping) -> Vec<Finding> {
    let mut findings = match mapping.table.preset {
        Some(preset) => selected_preset(preset),
        None => Vec::from_iter(proposed_preset(mapping)),
    };

    let table = mapping.description.label();
    let key = if mapping.marker().is_some() { "key" } else { "position" };
    findings.push(passed(format!("table {table}: {key} = {}", mapping.key.label)));
    findings.extend(describe_columns(mapping).into_iter().map(passed));
    findings.extend(progress(mapping).into_iter().map(passed));

    if mapping.fields.created_at.is_none() && mapping.fields.available_at.is_none() {
        let remedy = format!("set created_at in {}, or alert on the number of pending events", mapping.table.section());
        findings.push(warning("the table has no creation time, so the age of pending events is not measured", remedy));
    }
    findings.push(order(mapping));
    if let Some((problem, hint)) = mapping.unused_id_warning() {
        findings.push(warning(&problem, hint));
    }
    findings
}

/// Names the preset, with its notes.
fn selected_preset(preset: &Preset) -> Vec<Finding> {
    let mut findings = vec![passed(format!("preset {}: maps the table of {}", preset.name, preset.library))];
    for note in &preset.notes {
        findings.push(passed(format!("preset: {}", join(note.split_whitespace(), " "))));
    }
    findings
}

/// Warns if the table looks like a library's, but is mapped without its preset.
fn proposed_preset(mapping: &Mapping) -> Option<Finding> {
    let preset = library::unclaimed(&mapping.table, &mapping.description)?;
    // postbox cannot relay this library's table. `failed` only splits the message into its problem and its hint.
    if let Some(refusal) = preset.refusal() {
        let Finding { what, remedy, .. } = failed(&refused(refusal));
        return Some(warning(&what, remedy.unwrap_or_default()));
    }

    Some(warning(
        &format!("the table has the columns of {}, whose consumers may expect other messages", preset.library),
        format!("{}, which can change the event ids; preset = \"none\" keeps this mapping", preset.usage()),
    ))
}

/// Says which rows are sent, and what happens to them afterwards.
fn progress(mapping: &Mapping) -> Vec<String> {
    let Some(marker) = mapping.marker() else {
        let mut lines = Vec::new();
        if let Some(filter) = &mapping.filter {
            lines.push(format!("filter: only rows WHERE {}", one_line(filter)));
        }
        lines.push("progress: a checkpoint in postbox's own table; the event store is never written".into());
        return lines;
    };

    let pending = one_line(&marker.pending);
    let Some(assignments) = &marker.assignments else {
        return vec![format!("progress: rows WHERE {pending} are sent, and then deleted")];
    };

    let assignments = one_line(assignments);
    let retention = match mapping.table.options.delete_after {
        Some(_) => "retention: published rows are deleted after delete_after",
        None => "retention: off; postbox deletes no rows unless delete_after is set",
    };
    vec![format!("progress: rows WHERE {pending} are sent, and then marked with SET {assignments}"), retention.into()]
}

/// Says how reliably the events of one aggregate stay in order.
fn order(mapping: &Mapping) -> Finding {
    if mapping.fields.aggregate_id.is_none() {
        return warning(
            "order: none, because each row is its own aggregate",
            format!("if events must stay in order, set aggregate_id in {}", mapping.table.section()),
        );
    }

    let by = &mapping.order.label;
    match mapping.order.guarantee {
        Guarantee::Serial | Guarantee::Sequence => {
            passed(format!("order: exact per aggregate, by {by}, provided that the writers of an aggregate take turns"))
        }
        Guarantee::Configured => {
            passed(format!("order: by {by}, as configured; exact if that rises with each commit of an aggregate"))
        }
        Guarantee::Approximate => warning(
            &format!("order: approximate, by {by}; events of one aggregate that are written close together can swap"),
            "for an exact order, add an auto-incrementing column (on PostgreSQL with CACHE 1), or set aggregate_seq"
                .into(),
        ),
    }
}

/// Names the index that finds an outbox's pending rows, or proposes one.
pub(super) fn pending_index(mapping: &Mapping, marker: &Marker) -> Finding {
    if let Some(index) = pending::pending_index(mapping, marker) {
        return passed(format!("index {}: finds the oldest pending rows", index.name));
    }

    let create = create_index(mapping);
    let name = mapping.dialect.identifier(&format!("{}_postbox_pending", mapping.description.name));
    let table = &mapping.name;
    let leading_column = mapping.order.leading.as_ref().filter(|field| field.column.is_some());
    let leading = &leading_column.unwrap_or(&mapping.key).sql;

    // MySQL has no partial indexes, so there the marker's column comes first instead.
    let statement = match (mapping.dialect, &marker.field) {
        (Dialect::Postgres, _) => {
            format!("{create} {name} ON {table} ({leading}) WHERE {pending}", pending = one_line(&marker.pending))
        }
        (Dialect::MySql, Some(done)) => format!("{create} {name} ON {table} ({done}, {leading})", done = done.sql),
        (Dialect::MySql, None) => format!("{create} {name} ON {table} ({leading})"),
    };
    warning("no index finds the pending rows in order, so each poll may scan or sort the table", statement)
}

/// Warns if postbox's own outbox has lost its index of due events.
pub(super) fn due_index(mapping: &Mapping) -> Option<Finding> {
    let what = "without the index outbox_due, each poll reads all delayed events";
    let hint = "run `postbox repair`, and restart the relay";
    (mapping.table.is_own && !pending::has_due_index(mapping)).then(|| warning(what, hint.into()))
}

/// Warns of an event store whose positions may commit late, or have no index.
pub(super) fn position_warnings(mapping: &Mapping) -> Vec<Finding> {
    let mut warnings = Vec::new();

    let has_default = mapping.key.column.as_ref().is_some_and(|column| column.sequence.is_some());
    if mapping.table.options.sequence.is_some() || !has_default {
        warnings.push(warning(
            "sequence is set by hand, so writers may draw a position before the transaction that inserts its row; such a row \
             is sent late, and is missed after 10 minutes",
            "draw each position in the transaction that inserts it, or add a done marker and use type = \"table\"".into(),
        ));
    }

    if mapping.key_index.is_none() {
        let create = create_index(mapping);
        let statement = format!("{create} ON {table} ({position})", table = mapping.name, position = mapping.key.sql);
        warnings.push(warning("no index finds the positions, so each poll scans the table", statement));
    }
    warnings
}

/// Only PostgreSQL has `CONCURRENTLY`, and not for a partitioned table.
fn create_index(mapping: &Mapping) -> &'static str {
    let is_concurrent = mapping.dialect == Dialect::Postgres && !mapping.description.is_partitioned;
    if is_concurrent { "CREATE INDEX CONCURRENTLY" } else { "CREATE INDEX" }
}

/// Removes the line break with which the mapping ends each configured expression.
fn one_line(sql: &str) -> String {
    sql.replace('\n', "")
}
