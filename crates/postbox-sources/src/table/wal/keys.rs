//! Notices when the sequence of a table's keys starts over. If event ids are derived from those keys, new events would get
//! the ids of earlier ones, and consumers would drop them.
//!
//! A derived id depends on the key and on a namespace. `postbox rebase` resolves a restart by choosing a new namespace.
//! The stream's `Baseline`, its last state that was known to be safe, stores the sequence to compare with. It also
//! stores that the stream was refused, because the sequence looks normal again once the writers have caught up.

use super::Context;
use super::baseline::Baseline;
use super::decode::Change;
use crate::table::ids::Ids;
use crate::table::mapping::Mapping;
use crate::table::state::id_history::side_tables_id_sql;
use crate::table::state::lease::Stored;
use crate::table::writers;
use postbox_db::internal::refused;
use postbox_db::internal::sql::{ColumnKind, Connection};
use postbox_engine::SourceError;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use uuid::Uuid;

const ACTION: &str = "check the table's sequence";

/// The state of the sequence that generates a table's keys. This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Keys {
    /// The sequence's `oid`.
    sequence: u32,
    /// Each restart replaces the sequence's file. So does a change of its settings.
    file: u32,
    /// A hash of the sequence's row in `pg_sequence`.
    settings: String,
    start: i64,
    /// The last key drawn, if the relay may read the sequence. Otherwise the highest key in the table.
    highest: Option<i64>,
    /// Whether `highest` comes from the sequence.
    is_drawn: bool,
    /// The id of the side tables, which a restore of the whole database changes along with that of the sequence.
    #[serde(skip_serializing_if = "Option::is_none")]
    side_tables: Option<i64>,
}

impl Keys {
    /// `None` unless the event ids are derived from keys that a sequence generates.
    pub(super) async fn read(connection: &Connection, outbox: &Mapping) -> Result<Option<Keys>, SourceError> {
        let key = outbox.id_field();
        let Some(column) = &key.column else { return Ok(None) };
        if key.kind != ColumnKind::Integer {
            return Ok(None);
        }

        // Finds the ascending sequence that the column's default uses, or else the one that the column owns.
        // The column's default may have changed since the table was mapped.
        let read_sequence = format!(
            "SELECT seqrelid, pg_relation_filenode(seqrelid) AS sequence_file, md5(s::text) AS settings, seqstart,
               readable::int AS is_drawn,
               CASE WHEN readable THEN pg_sequence_last_value(seqrelid) ELSE (SELECT max({key}) FROM {table}) END AS highest,
               {side_tables} AS side_tables
             FROM pg_sequence s, has_sequence_privilege(seqrelid, 'SELECT') readable
             WHERE seqincrement > 0
               AND seqrelid = coalesce(
                 (SELECT min(refobjid)
                  FROM pg_attribute
                  JOIN pg_attrdef d ON (adrelid, adnum) = (attrelid, attnum)
                  JOIN pg_depend ON (classid, objid) = ('pg_attrdef'::regclass, d.oid) AND refobjid <> attrelid
                  WHERE attrelid = to_regclass({table_name})
                    AND attname = {column_name}
                    AND refclassid = 'pg_class'::regclass),
                 pg_get_serial_sequence({table_name}, {column_name})::regclass)",
            key = key.sql,
            side_tables = side_tables_id_sql(&outbox.table),
            table = outbox.name,
            table_name = outbox.dialect.literal(&outbox.name),
            column_name = outbox.dialect.literal(&column.name),
        );
        let Some(row) = connection.query(ACTION, read_sequence).await?.pop() else { return Ok(None) };

        Ok(Some(Keys {
            sequence: row.int("seqrelid")? as u32,
            file: row.int("sequence_file")? as u32,
            settings: row.text("settings"),
            start: row.int("seqstart")?,
            is_drawn: row.flag("is_drawn")?,
            highest: row.numbered_key("highest"),
            side_tables: row.optional_int("side_tables")?,
        }))
    }

    /// The state to store next, whose `highest` never falls. A restarted sequence can be judged only once it has given
    /// out a key, so the earlier state stays until then.
    fn advance(earlier: Option<&Keys>, now: Option<&Keys>) -> Option<Keys> {
        match (earlier, now) {
            (Some(earlier), Some(now)) if now.highest.is_none() => Some(earlier.clone()),
            (Some(earlier), Some(now)) => Some(Keys { highest: earlier.highest.max(now.highest), ..now.clone() }),
            (_, now) => now.cloned(),
        }
    }
}

/// What a stream stores about the keys of one table. This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct KeyState {
    #[serde(skip_serializing_if = "Option::is_none")]
    keys: Option<Keys>,
    /// The SQL condition for the rows that the next lease term sends again, after `postbox rebase`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) resend: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) earlier_ids: Option<EarlierIds>,
    /// Whether a relay has found that the sequence has started over since `keys`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_refused: bool,
}

impl KeyState {
    /// The state to store once [`reuse`] has found nothing.
    pub(super) fn advance(&self, now: Option<&Keys>) -> KeyState {
        let keys = Keys::advance(self.keys.as_ref(), now);
        KeyState { keys, resend: None, earlier_ids: self.earlier_ids.clone(), is_refused: false }
    }

    /// Prepares for derived ids in a new namespace, in which only the restarted sequence's keys have been used.
    pub(super) fn rebase(&mut self, reuse: Option<&Reuse>) {
        self.is_refused = false;
        self.keys = reuse.map(|reuse| reuse.now.clone());
        if let Some(Reuse { rows, earlier_ids, .. }) = reuse {
            self.resend = Some(rows.clone());
            self.earlier_ids = Some(earlier_ids.clone());
        }
    }
}

/// The key is the name of a table in `other_tables`, or `None` for the source's first table.
pub(crate) type EarlierIdsByTable = BTreeMap<Option<String>, EarlierIds>;

/// The events that keep the ids from before a rebase: those of the former sequence that were still in the WAL. With new
/// ids, they would collide with the rows to which the restarted sequence gives their keys later. This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct EarlierIds {
    /// The namespace of derived ids before the rebase.
    namespace: String,
    /// The highest key that the restarted sequence had given out.
    above: i64,
    /// The time of the rebase, in microseconds since the Unix epoch.
    before: i64,
    /// The lowest key and the oldest transaction among the table's rows from the restarted sequence.
    first_row: Option<(i64, u32)>,
}

impl EarlierIds {
    /// The id to use instead of `id`, if any. A key is from the former sequence if the restarted one had not yet reached it.
    pub(super) fn of(&self, outbox: &Mapping, id: Uuid, change: &Change) -> Option<Uuid> {
        if change.committed_at >= self.before {
            return None;
        }

        // Transaction ids wrap around.
        let precedes = |other: u32| change.xid.is_some_and(|xid| (xid.wrapping_sub(other) as i32) < 0);
        // The highest key that the restarted sequence can have given out when the change was written. A transaction
        // that is older than all of that sequence's rows came before the lowest of their keys.
        let reached = match self.first_row {
            Some((lowest_key, oldest_xid)) if precedes(oldest_xid) => lowest_key.saturating_sub(1),
            _ => self.above,
        };

        let key = outbox.ids.integer(id).filter(|key| *key > reached)?;
        Some(Ids::new(&self.namespace, &outbox.description.label()).uuid(&key.to_string()))
    }
}

/// The highest key that a stream has seen the table's sequence at.
pub(in crate::table) fn highest_key(stored: &Stored, table: &Mapping) -> Option<i64> {
    let baseline: Baseline = stored.baseline(table).ok()??;
    baseline.key_state(table)?.keys.as_ref()?.highest
}

/// Keys that were given out for the second time.
pub(crate) struct Reuse {
    /// The SQL condition for the rows that have them.
    pub(crate) rows: String,
    pub(crate) earlier_ids: EarlierIds,
    pub(crate) error: SourceError,
    now: Keys,
}

/// Compares the table's sequence with the one that a stream has relied on.
/// Returns `None` if no key was reused, or if there is no sequence to compare.
pub(crate) async fn reuse(
    connection: &Connection,
    outbox: &Mapping,
    baseline: &Baseline,
) -> Result<Option<Reuse>, SourceError> {
    let Some(state) = baseline.key_state(outbox) else { return Ok(None) };
    let Some(earlier) = &state.keys else { return Ok(None) };
    let now = match Keys::read(connection, outbox).await? {
        Some(now) => now,
        // Dropping the sequence does not undo what it has given out.
        None if state.is_refused && outbox.id_field().kind == ColumnKind::Integer => earlier.clone(),
        None => return Ok(None),
    };

    // The keys up to `passed` count as used. `is_new` is SQL for the rows written since the baseline.
    let passed = earlier.highest.map_or(now.start, |highest| highest.max(now.start));
    let is_new = baseline.written_since_sql();

    let has_moved_back = now.is_drawn && now.highest.zip(earlier.highest).is_some_and(|(now, before)| now < before);
    if !has_moved_back && state.is_refused {
        writers::wait_for_current(connection, &now.sequence.to_string()).await?;

        let test_rows = no_key_reused_sql(outbox, &is_new, passed);
        if connection.query_one(ACTION, test_rows).await?.flag(0)? {
            return Ok(None);
        }
    } else if !has_moved_back {
        let is_restarted = earlier.sequence != now.sequence || earlier.file != now.file;
        // `state::restore` gives the new rows of a restored database their namespace.
        let is_restored = earlier.side_tables.is_some() && earlier.side_tables != now.side_tables;
        if !is_restarted || is_restored {
            return Ok(None);
        }

        let has_new_settings = earlier.sequence == now.sequence && earlier.settings != now.settings;
        let test_restart = harmless_restart_sql(outbox, &is_new, passed, has_new_settings);
        let is_harmless = connection.query_one(ACTION, test_restart).await?.flag(0)?;
        if is_harmless {
            return Ok(None);
        }
    }

    // The stream may have sent higher keys than it has recorded, so every key of the restarted sequence counts as reused.
    let above = if now.is_drawn { now.highest.unwrap_or(now.start - 1) } else { now.highest.unwrap_or(0).max(passed) };
    let key = &outbox.id_field().sql;
    let rows = format!("{is_new} AND {key} <= {above}");

    let find_first_row = format!(
        "SELECT min({key}) OVER (), xmin
         FROM {table}
         WHERE {rows}
         ORDER BY age(xmin) DESC
         LIMIT 1",
        table = outbox.name
    );
    let first_row = connection.query(ACTION, find_first_row).await?.pop();
    let first_row = match first_row {
        Some(row) => {
            let lowest_key = row.int(0)?;
            let oldest_xid = row.int(1)? as u32;
            Some((lowest_key, oldest_xid))
        }
        None => None,
    };

    let before = connection.now().await?;
    let earlier_ids = EarlierIds { namespace: outbox.ids.newest_namespace().into(), above, before, first_row };
    Ok(Some(Reuse { rows, earlier_ids, error: started_over(outbox), now }))
}

/// Selects 1 if a restart is harmless: the table has rows with keys up to `passed`, and none of them is new. New
/// settings explain the sequence's new file, so the restart is then also harmless if the table has no such row.
fn harmless_restart_sql(outbox: &Mapping, is_new: &str, passed: i64, has_new_settings: bool) -> String {
    let test = if has_new_settings { "IS NOT FALSE" } else { "IS TRUE" };
    format!(
        "SELECT (bool_and(NOT {is_new}) {test})::int
         FROM {table}
         WHERE {key} <= {passed}",
        table = outbox.name,
        key = outbox.id_field().sql,
    )
}

/// Selects 1 if the sequence has caught up without a new row, as by `setval`: no row up to the key `passed` is new. That
/// proves nothing if the writers delete their rows, so the table must still have the row with that key.
fn no_key_reused_sql(outbox: &Mapping, is_new: &str, passed: i64) -> String {
    format!(
        "SELECT ((max({key}) = {passed} AND bool_and(NOT {is_new})) IS TRUE)::int
         FROM {table}
         WHERE {key} <= {passed}",
        table = outbox.name,
        key = outbox.id_field().sql,
    )
}

/// The error that stops a stream whose keys are reused.
fn started_over(outbox: &Mapping) -> SourceError {
    // The `jsonb` operator, with its operand, that removes this table's `keys` from the stored baseline.
    let without_keys = match outbox.other_name() {
        Some(name) => format!("#- ARRAY['others', {name}, 'sequence', 'keys']", name = outbox.dialect.literal(&name)),
        None => "- 'keys'".into(),
    };
    refused(format!(
        "table {table}: its sequence has started over, so new rows have the {key} of earlier ones, and consumers would \
         drop them as duplicates; hint: run `postbox rebase`, which sends them with new ids; only if they are the \
         earlier rows, run UPDATE {lease} SET baseline = baseline::jsonb {without_keys} WHERE stream IN (SELECT stream \
         FROM {wal_slot}) instead",
        table = outbox.description.label(),
        key = outbox.id_field().label,
        lease = outbox.table.side_table("lease"),
        wal_slot = outbox.table.wal_table("slot"),
    ))
}

/// Like [`require_unique`], but first stores the refusal in the stream's baseline. `problem` is the tracker's. It is
/// stored too, because `baseline` has advanced beyond the change that shows it.
pub(super) async fn stop_unless_unique(
    context: &Context,
    tables: &[Arc<Mapping>],
    baseline: &Baseline,
    problem: Option<&str>,
) -> Result<(), SourceError> {
    let mut first_error = None;
    let mut refused = baseline.clone();
    for table in tables {
        let Some(reuse) = reuse(&context.reading, table, baseline).await? else { continue };
        first_error.get_or_insert(reuse.error);
        if let Some(state) = refused.key_state_mut(table) {
            state.is_refused = true;
        }
    }
    let Some(error) = first_error else { return Ok(()) };

    // A second write could undo the `UPDATE` in the hint.
    if refused != *baseline {
        let mut statements = vec![context.lease.store_baseline(&refused)];
        statements.extend(problem.map(|problem| context.store_problem(problem)));
        context.write("stop the stream", None, statements).await?;
    }
    Err(error)
}

/// Checks the sequence of each table, and changes nothing.
///
/// # Errors
/// Besides those of the database: [`reuse`] has found something.
pub(crate) async fn require_unique(
    connection: &Connection,
    tables: &[Arc<Mapping>],
    baseline: Option<&Baseline>,
) -> Result<(), SourceError> {
    let Some(baseline) = baseline else { return Ok(()) };
    for table in tables {
        if let Some(reuse) = reuse(connection, table, baseline).await? {
            return Err(reuse.error);
        }
    }
    Ok(())
}
