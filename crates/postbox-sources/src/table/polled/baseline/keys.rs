//! Notices when a table hands out a key for the second time. The new row would get an old event's id and state, and an
//! event store's reader would never see it.
//!
//! The counter shows a reset only until the writers have passed the old keys. So the stream also remembers a few
//! *witnesses*: the key and the digest of its first and its latest published rows.

use super::{ACTION, accept_sql};
use crate::db::sql::{Connection, join};
use crate::table::mapping::Mapping;
use crate::table::state::FINISHED;
use postbox_engine::SourceError;
use serde::{Deserialize, Serialize};

/// The witnesses at each end. Several, because a rollback can leave any one key unused.
const WITNESSES_PER_END: usize = 4;

/// A row's key and digest.
pub(crate) type Witness = (i64, String);

/// This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Keys {
    /// See [`Mapping::digest_basis`].
    basis: String,
    /// In the order of their keys.
    witnesses: Vec<Witness>,
    pub(super) highest: Option<i64>,
    /// The highest value that the table's counter was seen at.
    counter: Option<i64>,
}

/// What is known about the table besides its rows.
#[derive(Clone, Copy)]
pub(super) struct Evidence {
    /// The highest position read. `None` for an outbox.
    pub(super) highest: Option<i64>,
    pub(super) counter: Option<i64>,
    /// Whether the table or its sequence was replaced, or the sequence may have been restarted.
    pub(super) is_restarted: bool,
}

impl Keys {
    pub(super) fn is_complete(&self) -> bool {
        self.witnesses.len() == 2 * WITNESSES_PER_END
    }

    pub(super) fn note_counter(&mut self, counter: Option<i64>) {
        self.counter = self.counter.max(counter);
    }

    pub(super) fn add(&mut self, mapping: &Mapping, witnesses: impl Iterator<Item = Witness>, highest: Option<i64>) {
        for witness in witnesses {
            self.witnesses.retain(|known| known.0 != witness.0);
            self.witnesses.push(witness);
            self.basis = mapping.digest_basis();
        }
        self.witnesses.sort_unstable();
        let middle_end = self.witnesses.len().saturating_sub(WITNESSES_PER_END);
        self.witnesses.drain(WITNESSES_PER_END.min(middle_end)..middle_end);
        self.highest = self.highest.max(highest).max(self.witnesses.last().map(|witness| witness.0));
    }

    /// Takes witnesses from the rows that a stream has passed, if it has none that can be compared.
    pub(super) async fn find_witnesses(
        &mut self,
        connection: &Connection,
        mapping: &Mapping,
        highest: Option<i64>,
    ) -> Result<(), SourceError> {
        if highest.is_some() && self.basis != mapping.digest_basis() {
            self.witnesses.clear();
        }
        if !mapping.has_numbered_keys() || !self.witnesses.is_empty() {
            return Ok(());
        }
        let (key, digest) = (&mapping.key.sql, mapping.digest_sql());
        let is_pending = mapping.dialect.flag(mapping.marker().map_or("false", |marker| &marker.pending));
        let passed = highest.map_or("true".into(), |highest| format!("{key} <= {highest}"));
        let ends = ["ASC", "DESC"].map(|direction| {
            let rows = format!("{} WHERE {passed} ORDER BY {key} {direction} LIMIT {WITNESSES_PER_END}", mapping.name);
            format!("(SELECT {key}, {digest} AS postbox_digest, {is_pending} AS postbox_pending FROM {rows})")
        });
        let rows = connection.query(ACTION, ends.join(" UNION ALL ")).await?;
        let published = rows.iter().filter(|row| !row.flag(2));
        self.add(mapping, published.filter_map(|row| Some((row.optional_int(0)?, row.text(1)))), None);
        Ok(())
    }

    /// Whether the table has a new row with a key that the stream has passed.
    pub(super) async fn are_reused(
        &self,
        connection: &Connection,
        mapping: &Mapping,
        evidence: Evidence,
    ) -> Result<bool, SourceError> {
        let Some(highest) = evidence.highest.or(self.highest).filter(|_| mapping.has_numbered_keys()) else {
            return Ok(false);
        };
        // A published row of an outbox may be changed at will. It matters only once its key is pending again.
        let pending = mapping.marker().map_or("true", |marker| &marker.pending);
        let mut found = Vec::new();
        if !self.witnesses.is_empty() && (mapping.marker().is_some() || self.basis == mapping.digest_basis()) {
            let keys = Vec::from_iter(self.witnesses.iter().map(|witness| witness.0.to_string()));
            let sql = format!(
                "SELECT {}, {} FROM {} AND {pending}",
                mapping.key.sql,
                mapping.digest_sql(),
                mapping.rows_with(&keys)
            );
            found.extend(
                connection.query(ACTION, mapping.guarded(sql)).await?.iter().map(|row| (row.int(0), row.text(1))),
            );
        }
        if found.iter().any(|row| !self.witnesses.contains(row)) {
            return Ok(true);
        }
        let is_doubtful = match mapping.marker() {
            Some(_) => evidence.counter.zip(self.counter).is_some_and(|(now, before)| now < before.min(highest)),
            None => evidence.is_restarted && found.is_empty(),
        };
        let passed =
            format!("SELECT 1 FROM {} WHERE {} <= {highest} AND {pending} LIMIT 1", mapping.name, mapping.key.sql);
        Ok(is_doubtful && !connection.query(ACTION, passed).await?.is_empty())
    }
}

/// What reused keys would do to the stream, with a hint. `None` if its events have ids of their own, and none is held. postbox's
/// own outbox tells held events apart by those ids.
pub(super) async fn harm_of_reuse(
    connection: &Connection,
    mapping: &Mapping,
    stream: &str,
) -> Result<Option<String>, SourceError> {
    let held = format!(
        "SELECT 1 FROM {} WHERE stream = {} AND state NOT IN {FINISHED} LIMIT 1",
        mapping.table.side_table("held"),
        mapping.dialect.literal(stream)
    );
    let harm = match mapping.marker() {
        None => "they would never be sent",
        Some(_) if mapping.fields.event_id.is_none() => "consumers would drop them as duplicates",
        Some(_) if mapping.table.is_own || connection.query(ACTION, held).await?.is_empty() => return Ok(None),
        Some(_) => "they would get the state of held events",
    };
    let steps = (!mapping.has_baseline).then_some("run `postbox migrate`").into_iter().chain(["run `postbox rebase`"]);
    Ok(Some(format!(
        "new rows have the {} of earlier ones, so {harm}; hint: {}, which sends them with new ids; only if they are the \
         earlier rows, run {} instead",
        mapping.key.label,
        join(steps, ", then "),
        accept_sql(mapping, stream)
    )))
}
