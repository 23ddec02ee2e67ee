//! Notices when a table hands out a key for the second time. The new row would get an old event's id and state, and an
//! event store's reader would never see it.
//!
//! The counter shows a reset only until the writers have passed the old keys. So the stream also remembers a few
//! *witnesses*: the key and the digest of its first and its latest published rows.
//!
//! The counter is the last key that the sequence or `AUTO_INCREMENT` handed out. A digest is a hash of a few of a row's
//! columns. `mapping.marker()` is the SQL for an outbox's pending rows, and `None` for an event store.

use super::{ACTION, accept_sql};
use crate::table::mapping::Mapping;
use crate::table::state::FINISHED;
use postbox_db::internal::sql::{Connection, join};
use postbox_engine::SourceError;
use serde::{Deserialize, Serialize};

/// The witnesses at each end. Several, because a rollback can leave any one key unused.
const WITNESSES_PER_END: usize = 4;

/// A row's key and digest.
pub(crate) type Witness = (i64, String);

/// The row that has a witness's key now.
struct CurrentRow {
    witness: Witness,
    /// Whether its digest starts with its creation time.
    has_time: bool,
}

impl CurrentRow {
    /// Whether this is the row of `earlier`, after an operator has corrected its payload or its aggregate id. A new row has a
    /// creation time of its own. That time may be coarse, so a row in which everything else differs counts as new too.
    fn corrects(&self, (earlier_key, earlier_digest): &Witness) -> bool {
        let (key, digest) = &self.witness;
        let before = Vec::from_iter(earlier_digest.split('/').skip(1));
        let now = Vec::from_iter(digest.split('/').skip(1));

        let has_same_time = self.has_time && now.first() == before.first();
        let changed_parts = now.iter().filter(|part| !before.contains(part)).count();
        key == earlier_key && has_same_time && changed_parts <= 1
    }
}

/// This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Keys {
    /// A hash of the names and types of the digested columns. Digests are comparable only while it stays the same.
    basis: String,
    /// In the order of their keys.
    witnesses: Vec<Witness>,
    /// The highest key that the stream has passed. `None` before the first.
    pub(super) highest: Option<i64>,
    /// The highest value that the table's counter was seen at.
    counter: Option<i64>,
}

/// What is known about the table besides its rows.
#[derive(Clone, Copy)]
pub(super) struct Evidence {
    /// The highest position read. `None` for an outbox.
    pub(super) highest: Option<i64>,
    /// The counter's current value. `None` if the table has none, or the relay may not read it.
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

    /// Adds witnesses, and then keeps only those with the lowest and the highest keys.
    pub(super) fn add(&mut self, mapping: &Mapping, witnesses: impl Iterator<Item = Witness>, highest: Option<i64>) {
        for (key, digest) in witnesses {
            self.witnesses.retain(|(known, _)| *known != key);
            self.witnesses.push((key, digest));
            self.basis = mapping.digest_basis();
        }

        self.witnesses.sort_unstable();
        let middle_end = self.witnesses.len().saturating_sub(WITNESSES_PER_END);
        let middle_start = WITNESSES_PER_END.min(middle_end);
        self.witnesses.drain(middle_start..middle_end);

        let highest_witness = self.witnesses.last().map(|(key, _)| *key);
        self.highest = self.highest.max(highest).max(highest_witness);
    }

    /// Takes witnesses from the rows that a stream has passed, if it has none that can be compared.
    pub(super) async fn find_witnesses(
        &mut self,
        connection: &Connection,
        mapping: &Mapping,
        highest: Option<i64>,
    ) -> Result<(), SourceError> {
        // Only an event store has `highest`. If its digested columns have changed, its witnesses must be taken again.
        if highest.is_some() && self.basis != mapping.digest_basis() {
            self.witnesses.clear();
        }
        if !mapping.has_numbered_keys() || !self.witnesses.is_empty() {
            return Ok(());
        }

        let mut published = Vec::new();
        for row in connection.query(ACTION, both_ends_sql(mapping, highest)).await? {
            let key = row.numbered_key(0);
            let digest = row.text(1);
            let is_pending = row.flag(2)?;

            if !is_pending && let Some(key) = key {
                published.push((key, digest));
            }
        }
        self.add(mapping, published.into_iter(), None);
        Ok(())
    }

    /// Whether the table has a new row with a key that the stream has passed.
    pub(super) async fn are_reused(
        &self,
        connection: &Connection,
        mapping: &Mapping,
        evidence: Evidence,
    ) -> Result<bool, SourceError> {
        if !mapping.has_numbered_keys() {
            return Ok(false);
        }
        let Some(highest) = evidence.highest.or(self.highest) else { return Ok(false) };

        // A published row of an outbox may be changed at will. It matters only once its key is pending again.
        let pending = mapping.marker().map_or("true", |marker| &marker.pending);
        let found = self.read_witness_rows(connection, mapping, pending).await?;
        let may_be_corrected = mapping.marker().is_some() && !evidence.is_restarted;
        let is_earlier = |row: &CurrentRow| {
            self.witnesses.iter().any(|witness| *witness == row.witness || (may_be_corrected && row.corrects(witness)))
        };
        if !found.iter().all(is_earlier) {
            return Ok(true);
        }

        // No witness proves a reuse. But an outbox's counter may have gone back, or an event store may have restarted
        // and lost its witnesses.
        let is_doubtful = match mapping.marker() {
            Some(_) => evidence.counter.zip(self.counter).is_some_and(|(now, before)| now < before.min(highest)),
            None => evidence.is_restarted && found.is_empty(),
        };
        if !is_doubtful {
            return Ok(false);
        }

        let find_passed_key = format!(
            "SELECT 1
             FROM {table}
             WHERE {key} <= {highest} AND {pending}
             LIMIT 1",
            table = mapping.name,
            key = mapping.key.sql,
        );
        Ok(!connection.query(ACTION, find_passed_key).await?.is_empty())
    }

    /// Whether the table has a witness up to the key `last`, and all of those are unchanged.
    pub(super) async fn are_intact_through(
        &self,
        connection: &Connection,
        mapping: &Mapping,
        last: i64,
    ) -> Result<bool, SourceError> {
        let found = self.read_witness_rows(connection, mapping, &format!("{} <= {last}", mapping.key.sql)).await?;
        Ok(!found.is_empty() && found.iter().all(|row| self.witnesses.contains(&row.witness)))
    }

    /// `TABLE WHERE ..` for the rows of an event store that have the witnesses' keys, if those can be compared.
    pub(super) fn witness_rows(&self, mapping: &Mapping) -> String {
        let comparable = self.witnesses.iter().filter(|_| self.basis == mapping.digest_basis());
        mapping.rows_with(&Vec::from_iter(comparable.map(|(key, _)| key.to_string())))
    }

    /// The condition that another row has taken the position of an event store's witness.
    pub(super) fn has_replaced_witness_sql(&self, mapping: &Mapping) -> Option<String> {
        if self.witnesses.is_empty() || self.basis != mapping.digest_basis() {
            return None;
        }

        let keys = Vec::from_iter(self.witnesses.iter().map(|(key, _)| key.to_string()));
        let known = self.witnesses.iter().map(|(key, digest)| format!("({key}, {})", mapping.dialect.literal(digest)));
        Some(format!(
            "EXISTS (SELECT 1 FROM {rows} AND ({key}, {digest}) NOT IN ({known}))",
            rows = mapping.rows_with(&keys),
            key = mapping.key.sql,
            digest = mapping.digest_sql(),
            known = join(known, ", "),
        ))
    }

    /// The rows that have the witnesses' keys now and meet `pending`. Empty if the digests of an event store cannot be
    /// compared.
    async fn read_witness_rows(
        &self,
        connection: &Connection,
        mapping: &Mapping,
        pending: &str,
    ) -> Result<Vec<CurrentRow>, SourceError> {
        if self.witnesses.is_empty() {
            return Ok(Vec::new());
        }
        if mapping.marker().is_none() && self.basis != mapping.digest_basis() {
            return Ok(Vec::new());
        }

        let keys = Vec::from_iter(self.witnesses.iter().map(|(key, _)| key.to_string()));
        let read_digests = format!(
            "SELECT {key}, {digest}, {has_time}
             FROM {rows}
               AND {pending}",
            key = mapping.key.sql,
            digest = mapping.digest_sql(),
            has_time = mapping.dialect.flag(&mapping.has_digested_time_sql()),
            rows = mapping.rows_with(&keys),
        );
        let rows = connection.query(ACTION, mapping.guarded(read_digests)).await?;
        rows.iter().map(|row| Ok(CurrentRow { witness: (row.int(0)?, row.text(1)), has_time: row.flag(2)? })).collect()
    }
}

/// The query for the rows with the lowest and the highest keys up to `highest`, which may become witnesses.
fn both_ends_sql(mapping: &Mapping, highest: Option<i64>) -> String {
    let table = &mapping.name;
    let key = &mapping.key.sql;
    let digest = mapping.digest_sql();
    let is_pending = mapping.dialect.flag(mapping.marker().map_or("false", |marker| &marker.pending));
    let is_passed = highest.map_or("true".into(), |highest| format!("{key} <= {highest}"));

    let ends = ["ASC", "DESC"].map(|direction| {
        format!(
            "(SELECT {key}, {digest} AS postbox_digest, {is_pending} AS postbox_pending
              FROM {table}
              WHERE {is_passed}
              ORDER BY {key} {direction}
              LIMIT {WITNESSES_PER_END})"
        )
    });
    ends.join(" UNION ALL ")
}

/// What reused keys would do to the stream, with a hint. `None` if they do no harm: the table is an outbox whose events
/// have ids of their own, and either no event is held or it is postbox's own outbox, which matches held events by id.
pub(super) async fn harm_of_reuse(
    connection: &Connection,
    mapping: &Mapping,
    stream: &str,
) -> Result<Option<String>, SourceError> {
    let harm = if mapping.marker().is_none() {
        "they would never be sent"
    } else if mapping.fields.event_id.is_none() {
        "consumers would drop them as duplicates"
    } else if !mapping.table.is_own && has_held_event(connection, mapping, stream).await? {
        "they would get the state of held events"
    } else {
        return Ok(None);
    };

    Ok(Some(format!(
        "new rows have the {key} of earlier ones, so {harm}; hint: run `postbox rebase`, which sends them with new ids; \
         only if they are the earlier rows, run {accept} instead",
        key = mapping.key.label,
        accept = accept_sql(mapping, stream),
    )))
}

async fn has_held_event(connection: &Connection, mapping: &Mapping, stream: &str) -> Result<bool, SourceError> {
    let find_unfinished = format!(
        "SELECT 1
         FROM {held}
         WHERE stream = {stream} AND state NOT IN {FINISHED}
         LIMIT 1",
        held = mapping.table.side_table("held"),
        stream = mapping.dialect.literal(stream),
    );
    Ok(!connection.query(ACTION, find_unfinished).await?.is_empty())
}
