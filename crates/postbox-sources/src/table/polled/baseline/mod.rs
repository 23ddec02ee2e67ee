//! What a stream relies on in a polled table, beyond its mapping: the relations that hold its rows, its sequence, and that
//! no key is handed out twice.
//!
//! The baseline is stored with the lease, and verified at the start of each lease term. During the term, a [`Watch`] adopts
//! the changes that are harmless in any case, and ends the term for all others. A problem with the keys is stored, so
//! that it outlasts its signs; see `refusal`.
//!
//! A witness is the key and the digest of a published row; another digest under that key shows a reuse (see `keys`).
//! The counter is the last key that the sequence or `AUTO_INCREMENT` handed out. A mapping without a marker is that of
//! an event store, which has a checkpoint instead of marked rows.

mod keys;
mod left_behind;
mod refusal;
mod review;
mod swapped;

pub(in crate::table) use keys::Witness;
pub(in crate::table) use review::needs_review_sql;

use super::checkpoint::Checkpoint;
use super::closed::ClosedGaps;
use super::positions::Passed;
use crate::table::catalog;
use crate::table::horizon::Horizon;
use crate::table::mapping::Mapping;
use crate::table::state::id_history::side_tables_id_sql;
use crate::table::state::lease::{Lease, Stored};
use crate::table::state::restore;
use keys::Keys;
use postbox_db::internal::refused;
use postbox_db::internal::sql::{Connection, Dialect, table_changed};
use postbox_engine::SourceError;
use refusal::{Comparison, Problem, Refusal};
use serde::{Deserialize, Serialize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

const ACTION: &str = "check the table";
/// How often a running relay checks the table, and how often it stores newer witnesses.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);

/// Stored as JSON in `table_lease.baseline`, so the field names are a stored format.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Baseline {
    structure: Structure,
    keys: Keys,
    /// Event store only: the ranges of missing positions that were given up recently, and are still searched for rows.
    pub(crate) closed: ClosedGaps,
    /// Event store only: every row that the stream has passed was committed before this moment.
    #[serde(skip_serializing_if = "Option::is_none")]
    passed_at: Option<Horizon>,
    /// MySQL only: the other tables with the mapped columns, so that none is mistaken for a swapped-out table.
    #[serde(skip_serializing_if = "swapped::LookAlikes::is_empty")]
    look_alikes: swapped::LookAlikes,
    /// Why the stream has stopped. The other fields stay as they were until this is resolved.
    #[serde(skip_serializing_if = "Option::is_none")]
    refusal: Option<Refusal>,
}

/// MySQL shows no ids of its tables to an ordinary user, so it has only `created`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Structure {
    /// The ids of the table and of its descendants, the table first.
    members: Vec<u32>,
    /// The id of the key's sequence, and that of its file, which each restart replaces. Both are 0 if there is no
    /// sequence.
    sequence: (u32, u32),
    /// The table's creation time on MySQL, in seconds since the Unix epoch. A swap changes it, but so can
    /// `ALTER TABLE`.
    #[serde(skip_serializing_if = "Option::is_none")]
    created: Option<i64>,
    /// The id of the side tables on PostgreSQL, which a restore changes along with all other ids.
    #[serde(skip_serializing_if = "Option::is_none")]
    side_tables: Option<i64>,
}

/// The result of [`verify`].
pub(crate) enum Verdict {
    /// The stream can continue with this baseline.
    Safe(Baseline),
    /// New rows have or will get the keys of earlier ones, which `postbox rebase` fixes.
    KeysReused(Stop),
}

/// Why a stream must not start.
pub(crate) struct Stop {
    pub(crate) error: SourceError,
    /// The baseline that keeps the stream stopped. `None` if the stored one already does.
    pub(crate) to_store: Option<Baseline>,
    /// The SQL condition for an event store's new rows at passed positions, if they are known and the only problem.
    pub(crate) skipped_rows: Option<String>,
}

impl Verdict {
    pub(crate) fn require_safe(self) -> Result<Baseline, SourceError> {
        match self {
            Verdict::Safe(baseline) => Ok(baseline),
            Verdict::KeysReused(stop) => Err(stop.error),
        }
    }
}

/// Compares the table with a stream's stored state. Changes nothing.
///
/// # Errors
/// Unsent rows are no longer in the table, or its sequence is unsuitable.
pub(crate) async fn verify(
    connection: &Connection,
    mapping: &Mapping,
    stored: &Stored,
) -> Result<Verdict, SourceError> {
    let earlier: Option<Baseline> = stored.baseline(mapping)?;
    let (structure, counter) = Structure::read(connection, mapping).await?;
    // Without a stored baseline, the table is accepted as it is now.
    let mut baseline = earlier.unwrap_or_else(|| Baseline { structure: structure.clone(), ..Baseline::default() });
    let checkpoint = match mapping.marker() {
        Some(_) => None,
        None => Some(Checkpoint::parse(stored.checkpoint.as_deref())?),
    };

    // The checks below vouch only for the rows that were committed before them.
    let mut verified_at = None;
    if checkpoint.is_some() {
        let snapshot = connection.query_one(ACTION, "SELECT pg_current_snapshot()".into()).await?;
        verified_at = Some(Horizon::of_snapshot(&snapshot.text(0)));
    }

    // On PostgreSQL, unsent rows may have stayed in a relation that has left the table.
    let former = left_behind::Former {
        ids: baseline.structure.without(&structure),
        keeps_keys: baseline.structure.sequence_id() == structure.sequence_id(),
    };
    let progress = checkpoint.as_ref().map(|checkpoint| (checkpoint, &baseline.closed));
    former.require_sent(connection, mapping, &stored.stream, progress).await?;

    // On MySQL, they may have stayed in a table that was swapped out.
    if let Some((before, now)) = baseline.structure.created.zip(structure.created)
        && before != now
    {
        swapped::require_sent(connection, mapping, &stored.stream, &baseline.look_alikes, before, now).await?;
    }

    // New rows may have the keys of earlier ones, or an event store's sequence may be about to hand those out.
    let checkpoint = checkpoint.as_ref();
    let comparison =
        Comparison { connection, mapping, baseline: &baseline, structure: &structure, counter, checkpoint };
    if let Some(problem) = Box::pin(comparison.find_problem()).await? {
        if let Some(stop) = Box::pin(stop(&comparison, problem, &stored.stream)).await? {
            return Ok(Verdict::KeysReused(stop));
        }
        // The reuse does no harm to this stream, so forget the old keys.
        baseline.keys = Keys::default();
    }

    if let Some(now) = structure.created {
        baseline.look_alikes = swapped::look_alikes(connection, mapping, now).await?;
    }
    baseline.refusal = None;
    baseline.passed_at = verified_at;
    baseline.structure = structure;
    baseline.keys.note_counter(counter);

    // Only a stream that has recorded progress, or has skipped rows at its start, has rows to take witnesses from.
    let has_passed_rows = stored.settled_at.is_some() || stored.start_position.is_some();
    if has_passed_rows {
        let highest = checkpoint.map(|checkpoint| checkpoint.highest);
        baseline.keys.find_witnesses(connection, mapping, highest).await?;
    }
    Ok(Verdict::Safe(baseline))
}

/// `None` if the problem does no harm to the stream.
async fn stop(comparison: &Comparison<'_>, problem: Problem, stream: &str) -> Result<Option<Stop>, SourceError> {
    let Comparison { connection, mapping, baseline, structure, .. } = *comparison;
    let Some(harm) = problem.harm(connection, mapping, stream).await? else { return Ok(None) };

    let table = mapping.description.label();
    let change = baseline.structure.describe_change(structure).unwrap_or_default();
    let error = refused(format!("table {table}{change}: {harm}"));

    // The first refusal stays, because a later one would take the rows written meanwhile for earlier ones.
    let to_store = match baseline.refusal {
        Some(_) => None,
        None => Some(Baseline { refusal: Some(comparison.refusal(&problem).await?), ..baseline.clone() }),
    };
    let skipped_rows = match problem {
        Problem::RowsSkipped(condition) => Some(condition),
        Problem::KeysReused | Problem::SequenceBehind(_) => None,
    };
    Ok(Some(Stop { error, to_store, skipped_rows }))
}

/// Stores a baseline in a transaction of its own, which fails if the lease was lost.
pub(super) async fn store(connection: &Connection, fence: &Lease, baseline: &Baseline) -> Result<(), SourceError> {
    let store_baseline = vec![fence.store_baseline(baseline)];
    // `epoch = epoch` changes nothing. It only locks the lease row.
    fence.write(connection, "store the table's baseline", "epoch = epoch", store_baseline).await
}

/// The highest key that a stream has recorded. [`verify`] reports a damaged state.
pub(in crate::table) fn highest_key(stored: &Stored, mapping: &Mapping) -> Option<i64> {
    // A new stream may have skipped rows of the copy itself.
    stored.settled_at?;

    let baseline: Option<Baseline> = stored.baseline(mapping).ok().flatten();
    let checkpoint = stored.checkpoint.as_deref().and_then(|text| Checkpoint::parse(Some(text)).ok());
    baseline.and_then(|baseline| baseline.keys.highest).max(checkpoint.map(|checkpoint| checkpoint.highest))
}

/// If the table has returned to a dump without its side tables, the highest key in that dump. The witnesses must
/// confirm that the rows up to it are the stream's earlier ones.
pub(crate) async fn last_restored_key(
    connection: &Connection,
    mapping: &Mapping,
    stored: &Stored,
) -> Result<Option<i64>, SourceError> {
    if !mapping.has_numbered_keys() || mapping.fields.event_id.is_some() {
        return Ok(None);
    }
    let Some(baseline) = stored.baseline::<Baseline>(mapping)? else { return Ok(None) };

    let mut last = restore::last_loaded_id(connection, mapping).await?;
    if mapping.dialect == Dialect::MySql
        && let Some(refusal) = &baseline.refusal
    {
        last = last.min(refusal.last_loaded);
    }
    let Some(last) = last else { return Ok(None) };

    let (_, counter) = Structure::read(connection, mapping).await?;
    let is_confirmed = counter >= Some(last) && baseline.keys.are_intact_through(connection, mapping, last).await?;
    Ok(is_confirmed.then_some(last))
}

/// The statement with which an operator accepts the table as it is.
fn accept_sql(mapping: &Mapping, stream: &str) -> String {
    let leases = mapping.table.side_table("lease");
    let stream = mapping.dialect.literal(stream);
    format!("UPDATE {leases} SET baseline = NULL WHERE stream = {stream}")
}

impl Structure {
    /// Also returns the last key that was drawn, if the relay may read it. Fails if the mapping is out of date.
    async fn read(connection: &Connection, mapping: &Mapping) -> Result<(Structure, Option<i64>), SourceError> {
        let row = connection.query(ACTION, structure_sql(mapping)).await?.pop().ok_or_else(table_changed)?;
        let is_unchanged = row.flag("is_unchanged")?;
        let last_drawn = row.numbered_key("last_drawn");
        let members = row.text("member_ids");
        let sequence_id = row.int("sequence_id")? as u32;
        let sequence_file = row.int("sequence_file")? as u32;
        let created = row.optional_int("created_at")?;
        let side_tables = row.optional_int("side_tables")?;

        if !is_unchanged {
            return Err(table_changed());
        }

        let members = members.split(' ').filter_map(|id| id.parse().ok()).collect();
        let structure = Structure { members, sequence: (sequence_id, sequence_file), created, side_tables };
        let counter = if mapping.key_sequence().is_some() { last_drawn } else { None };
        Ok((structure, counter))
    }

    fn sequence_id(&self) -> u32 {
        self.sequence.0
    }

    /// The members that `now` no longer has.
    fn without(&self, now: &Structure) -> Vec<u32> {
        // After a restore, the ids may belong to any relation.
        if self.side_tables.is_some() && self.side_tables != now.side_tables {
            return Vec::new();
        }
        self.members.iter().copied().filter(|id| !now.members.contains(id)).collect()
    }

    fn is_replaced_by(&self, now: &Structure) -> bool {
        self.members.first() != now.members.first()
    }

    /// Completes "table NAME", if something has happened that can restart the keys.
    fn describe_change(&self, now: &Structure) -> Option<&'static str> {
        if self.is_replaced_by(now) {
            Some(" was replaced by another table")
        } else if self.sequence_id() != now.sequence_id() {
            Some(" has another sequence")
        } else if self.sequence != now.sequence {
            Some(" had its sequence restarted or altered")
        } else {
            None
        }
    }
}

/// The query of [`Structure::read`]. Both servers return the same columns, with constants for what they do not show.
fn structure_sql(mapping: &Mapping) -> String {
    let dialect = mapping.dialect;
    let is_unchanged = dialect.flag(&mapping.is_unchanged_sql());

    match dialect {
        Dialect::Postgres => format!(
            "{with_members}
             SELECT {is_unchanged} AS is_unchanged,
               CASE WHEN has_sequence_privilege(s, 'SELECT') THEN pg_sequence_last_value(s) END AS last_drawn,
               (SELECT string_agg(id::text, ' ' ORDER BY depth, id) FROM members) AS member_ids,
               s AS sequence_id,
               pg_relation_filenode(s) AS sequence_file,
               NULL AS created_at,
               {side_tables} AS side_tables
             FROM (SELECT {sequence}::oid) sequence (s)",
            side_tables = side_tables_id_sql(&mapping.table),
            with_members = catalog::members_sql(&dialect.literal(&mapping.name)),
            sequence = mapping.key_sequence().map_or("NULL".into(), |sequence| sequence.id.to_string()),
        ),
        Dialect::MySql => format!(
            "SELECT {is_unchanged} AS is_unchanged,
               auto_increment - 1 AS last_drawn,
               '' AS member_ids,
               0 AS sequence_id,
               0 AS sequence_file,
               unix_timestamp(create_time) AS created_at,
               NULL AS side_tables
             FROM information_schema.tables
             WHERE table_schema = {schema} AND table_name = {table}",
            schema = dialect.literal(&mapping.description.schema),
            table = dialect.literal(&mapping.description.name),
        ),
    }
}

/// The baseline of a running lease term, which its reader checks and its writes store.
pub(crate) struct Watch {
    mapping: Arc<Mapping>,
    stream: String,
    fence: Arc<Lease>,
    state: Mutex<State>,
    /// Held from copying the baseline until the copy is stored, so that an older copy never overwrites a refusal.
    pub(super) storing: tokio::sync::Mutex<()>,
}

struct State {
    baseline: Baseline,
    /// Whether the baseline has a change that the next write must store.
    is_due: bool,
    stored_at: Instant,
}

impl Watch {
    pub(crate) fn new(mapping: Arc<Mapping>, stream: String, fence: Arc<Lease>, baseline: Baseline) -> Watch {
        let state = Mutex::new(State { baseline, is_due: false, stored_at: Instant::now() });
        Watch { mapping, stream, fence, state, storing: tokio::sync::Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The highest key of an outbox that the stream has recorded.
    pub(super) fn highest_key(&self) -> Option<i64> {
        self.state().baseline.keys.highest
    }

    /// Fails unless the table has changed only in harmless ways. `checkpoint` is that of an event store.
    /// Returns whether there is a change to store.
    pub(super) async fn check(
        &self,
        connection: &Connection,
        checkpoint: Option<&Checkpoint>,
    ) -> Result<bool, SourceError> {
        let mapping = &*self.mapping;
        let (structure, counter) = Structure::read(connection, mapping).await?;
        // This is a copy, because the lock cannot be held during the queries.
        let earlier = self.state().baseline.clone();

        // Each error below ends the lease term, and `verify` decides at the start of the next. `former` has the
        // relations that have left the table. One that still exists may have unsent rows.
        let former = left_behind::Former { ids: earlier.structure.without(&structure), keeps_keys: true };
        if earlier.structure.created != structure.created || former.any_exists(connection).await? {
            return Err(table_changed());
        }

        let comparison =
            Comparison { connection, mapping, baseline: &earlier, structure: &structure, counter, checkpoint };
        if let Some(problem) = Box::pin(comparison.find_problem()).await? {
            Box::pin(self.store_refusal(&comparison, problem)).await?;
            return Err(table_changed());
        }

        let mut state = self.state();
        let has_changed = earlier.structure != structure;
        state.is_due |= has_changed;
        state.baseline.structure = structure;
        state.baseline.keys.note_counter(counter);
        Ok(has_changed)
    }

    /// The writers may catch up before the next lease term looks, so this term must store what it has seen.
    async fn store_refusal(&self, comparison: &Comparison<'_>, problem: Problem) -> Result<(), SourceError> {
        let stop = stop(comparison, problem, &self.stream).await?;
        let Some(refused) = stop.and_then(|stop| stop.to_store) else { return Ok(()) };

        let _storing = self.storing.lock().await;
        let baseline = {
            let baseline = &mut self.state().baseline;
            baseline.refusal = refused.refusal;
            baseline.clone()
        };
        store(comparison.connection, &self.fence, &baseline).await
    }

    /// Adds what a write is about to record: the published rows that have a digest, the highest key, and an event store's
    /// progress. Returns the baseline if that write should store it.
    pub(crate) fn record(
        &self,
        published: impl Iterator<Item = Witness>,
        highest: Option<i64>,
        passed: Option<&Passed>,
    ) -> Option<Baseline> {
        let state = &mut *self.state();
        let baseline = &mut state.baseline;

        // Until the baseline has its full number of witnesses, each change is stored at once. Then once per interval.
        let before = baseline.keys.clone();
        baseline.keys.add(&self.mapping, published, highest);
        if baseline.keys != before && (!before.is_complete() || state.stored_at.elapsed() >= INTERVAL) {
            state.is_due = true;
        }

        if let Some(Passed { closed, listed_at, .. }) = passed {
            let passed_at = listed_at.as_deref().or(baseline.passed_at.as_ref());
            if **closed != baseline.closed || passed_at != baseline.passed_at.as_ref() {
                baseline.passed_at = passed_at.cloned();
                baseline.closed = ClosedGaps::clone(closed);
                state.is_due = true;
            }
        }

        if !state.is_due {
            return None;
        }
        state.is_due = false;
        state.stored_at = Instant::now();
        Some(baseline.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::Baseline;

    #[test]
    fn the_stored_form_is_stable() {
        let stored = r#"{"structure":{"members":[16384,16390],"sequence":[16383,16383]},"keys":{"basis":"5b","witnesses":[[1,"d/7"]],"highest":9,"counter":12},"closed":[[4,5,1798000000000000]]}"#;
        assert_eq!(serde_json::to_string(&serde_json::from_str::<Baseline>(stored).unwrap()).unwrap(), stored);
    }
}
