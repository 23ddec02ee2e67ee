//! What a stream relies on in a polled table, beyond its mapping: the relations that hold its rows, its sequence, and that
//! no key is handed out twice.
//!
//! The baseline is stored with the lease, and verified at the start of each lease term. During the term, a [`Watch`] adopts
//! the changes that are harmless in any case, and ends the term for all others.

mod keys;
mod left_behind;
mod swapped;

pub(in crate::table) use keys::Witness;

use super::checkpoint::Checkpoint;
use super::closed::ClosedGaps;
use super::positions;
use crate::db::sql::{Connection, Dialect, table_changed};
use crate::error::refused;
use crate::table::catalog;
use crate::table::mapping::{Mapping, Progress};
use crate::table::state::lease::Stored;
use keys::{Evidence, Keys};
use postbox_engine::SourceError;
use serde::{Deserialize, Serialize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

const ACTION: &str = "check the table";
/// How often a running relay checks the table, and how often it stores newer witnesses.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);

/// This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Baseline {
    structure: Structure,
    keys: Keys,
    pub(crate) closed: ClosedGaps,
    #[serde(skip_serializing_if = "swapped::LookAlikes::is_empty")]
    look_alikes: swapped::LookAlikes,
}

/// MySQL shows no ids of its tables to an ordinary user, so it has only `created`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Structure {
    /// The ids of the table and of its descendants, the table first.
    members: Vec<u32>,
    /// The id of the key's sequence, and that of its file, which each restart replaces.
    sequence: (u32, u32),
    /// Seconds since the Unix epoch. A swap changes it, but so can `ALTER TABLE`.
    #[serde(skip_serializing_if = "Option::is_none")]
    created: Option<i64>,
}

pub(crate) enum Verdict {
    /// The stream can continue with this baseline.
    Safe(Baseline),
    /// New rows have or will get the keys of earlier ones, which `postbox rebase` fixes.
    KeysReused(SourceError),
}

impl Verdict {
    pub(crate) fn require_safe(self) -> Result<Baseline, SourceError> {
        match self {
            Verdict::Safe(baseline) => Ok(baseline),
            Verdict::KeysReused(error) => Err(error),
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
    let mut baseline = earlier.unwrap_or_else(|| Baseline { structure: structure.clone(), ..Baseline::default() });
    let checkpoint = mapping.marker().is_none().then(|| Checkpoint::parse(stored.checkpoint.as_deref())).transpose()?;
    let former = left_behind::Former {
        ids: baseline.structure.without(&structure),
        keeps_keys: baseline.structure.sequence.0 == structure.sequence.0,
    };
    former
        .require_sent(connection, mapping, &stored.stream, checkpoint.as_ref().map(|at| (at, &baseline.closed)))
        .await?;

    if let Some(now) = structure.created {
        if let Some(before) = baseline.structure.created.filter(|before| *before != now) {
            swapped::require_sent(connection, mapping, &stored.stream, &baseline.look_alikes, before, now).await?;
        }
        baseline.look_alikes = swapped::look_alikes(connection, mapping, now).await?;
    }

    let change = baseline.structure.describe_change(&structure);
    let evidence =
        Evidence { highest: checkpoint.as_ref().map(|at| at.highest), counter, is_restarted: change.is_some() };
    let table = format!("table {}{}", mapping.description.label(), change.unwrap_or_default());
    if baseline.keys.are_reused(connection, mapping, evidence).await? {
        if let Some(problem) = keys::harm_of_reuse(connection, mapping, &stored.stream).await? {
            return Ok(Verdict::KeysReused(refused(format!("{table}: {problem}"))));
        }
        baseline.keys = Keys::default();
    }
    if let (Progress::Position(sequence), Some(checkpoint)) = (&mapping.progress, &checkpoint)
        && let Some(problem) = positions::verify_sequence(connection, mapping, sequence, checkpoint).await?
    {
        return Ok(Verdict::KeysReused(refused(format!("{table}: {problem}"))));
    }
    baseline.structure = structure;
    baseline.keys.note_counter(counter);
    if stored.settled_at.is_some() || stored.start_position.is_some() {
        baseline.keys.find_witnesses(connection, mapping, evidence.highest).await?;
    }
    Ok(Verdict::Safe(baseline))
}

/// The statement with which an operator accepts the table as it is.
fn accept_sql(mapping: &Mapping, stream: &str) -> String {
    let (leases, stream) = (mapping.table.side_table("lease"), mapping.dialect.literal(stream));
    format!("UPDATE {leases} SET baseline = NULL WHERE stream = {stream}")
}

impl Structure {
    /// Also returns the last key that was drawn, if the relay may read it. Fails if the mapping is out of date.
    async fn read(connection: &Connection, mapping: &Mapping) -> Result<(Structure, Option<i64>), SourceError> {
        let (table, dialect) = (&mapping.description, mapping.dialect);
        let is_unchanged = dialect.flag(&mapping.is_unchanged_sql());
        let sql = match dialect {
            Dialect::Postgres => {
                let sequence = mapping.key_sequence().map_or("NULL".into(), |sequence| sequence.id.to_string());
                format!(
                    "{} SELECT {is_unchanged}, CASE WHEN has_sequence_privilege(s, 'SELECT') THEN pg_sequence_last_value(s) END,
                       (SELECT string_agg(id::text, ' ' ORDER BY depth, id) FROM members), s, pg_relation_filenode(s), NULL
                     FROM (SELECT {sequence}::oid) sequence (s)",
                    catalog::members_sql(&dialect.literal(&mapping.name))
                )
            }
            Dialect::MySql => format!(
                "SELECT {is_unchanged}, auto_increment - 1, '', 0, 0, unix_timestamp(create_time)
                 FROM information_schema.tables
                 WHERE table_schema = {} AND table_name = {}",
                dialect.literal(&table.schema),
                dialect.literal(&table.name)
            ),
        };
        let row = connection.query(ACTION, sql).await?.pop().filter(|row| row.flag(0)).ok_or_else(table_changed)?;
        let members = row.text(2).split(' ').filter_map(|id| id.parse().ok()).collect();
        let counter = row.optional_int(1).filter(|_| mapping.key_sequence().is_some());
        Ok((
            Structure { members, sequence: (row.int(3) as u32, row.int(4) as u32), created: row.optional_int(5) },
            counter,
        ))
    }

    /// The members that `now` no longer has.
    fn without(&self, now: &Structure) -> Vec<u32> {
        self.members.iter().copied().filter(|id| !now.members.contains(id)).collect()
    }

    /// Completes "table NAME", if something has happened that can restart the keys.
    fn describe_change(&self, now: &Structure) -> Option<&'static str> {
        match () {
            () if self.members.first() != now.members.first() => Some(" was replaced by another table"),
            () if self.sequence.0 != now.sequence.0 => Some(" has another sequence"),
            () if self.sequence != now.sequence => Some(" had its sequence restarted or altered"),
            () => None,
        }
    }
}

/// The baseline of a running lease term, which its reader checks and its writes store.
pub(crate) struct Watch {
    mapping: Arc<Mapping>,
    state: Mutex<State>,
}

struct State {
    baseline: Baseline,
    /// Whether the baseline has a change that the next write must store.
    is_due: bool,
    stored_at: Instant,
}

impl Watch {
    pub(crate) fn new(mapping: Arc<Mapping>, baseline: Baseline) -> Watch {
        Watch { mapping, state: Mutex::new(State { baseline, is_due: false, stored_at: Instant::now() }) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The highest key of an outbox that the stream has recorded.
    pub(super) fn highest_key(&self) -> Option<i64> {
        self.state().baseline.keys.highest
    }

    /// Fails unless the table has changed only in harmless ways. `highest` is that of an event store's checkpoint.
    /// Returns whether there is a change to store.
    pub(super) async fn check(&self, connection: &Connection, highest: Option<i64>) -> Result<bool, SourceError> {
        let (structure, counter) = Structure::read(connection, &self.mapping).await?;
        let (earlier, keys) = {
            let baseline = &self.state().baseline;
            (baseline.structure.clone(), baseline.keys.clone())
        };
        let evidence = Evidence { highest, counter, is_restarted: earlier.describe_change(&structure).is_some() };
        let former = left_behind::Former { ids: earlier.without(&structure), keeps_keys: true };
        if earlier.created != structure.created
            || former.any_exists(connection).await?
            || keys.are_reused(connection, &self.mapping, evidence).await?
        {
            return Err(table_changed());
        }
        let mut state = self.state();
        let has_changed = earlier != structure;
        state.is_due |= has_changed;
        state.baseline.structure = structure;
        state.baseline.keys.note_counter(counter);
        Ok(has_changed)
    }

    /// Adds what a write is about to record: the published rows that have a digest, the highest key, and an event store's
    /// closed gaps. Returns the baseline if that write should store it.
    pub(crate) fn record(
        &self,
        published: impl Iterator<Item = Witness>,
        highest: Option<i64>,
        closed: Option<&ClosedGaps>,
    ) -> Option<Baseline> {
        let state = &mut *self.state();
        let baseline = &mut state.baseline;
        let (was_complete, before) = (baseline.keys.is_complete(), baseline.keys.clone());
        baseline.keys.add(&self.mapping, published, highest);
        state.is_due |= baseline.keys != before && (!was_complete || state.stored_at.elapsed() >= INTERVAL);
        if let Some(closed) = closed.filter(|closed| **closed != baseline.closed) {
            baseline.closed = closed.clone();
            state.is_due = true;
        }
        std::mem::take(&mut state.is_due).then(|| {
            state.stored_at = Instant::now();
            baseline.clone()
        })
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
