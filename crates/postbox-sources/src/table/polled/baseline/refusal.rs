//! Keeps a stream stopped after its keys were found to be reused, or about to be. The checks compare moving numbers, so
//! they pass again once the writers have caught up, and the rows written meanwhile would be lost.
//!
//! So the relay stores a [`Refusal`] in the baseline. `postbox rebase` removes it. The relay removes it only if the
//! stored facts prove that the table has no new row with a passed key, as after a timely `setval`.

use super::keys::Evidence;
use super::{ACTION, Baseline, Structure, accept_sql, keys};
use crate::table::horizon::Horizon;
use crate::table::mapping::{Mapping, Progress};
use crate::table::polled::checkpoint::Checkpoint;
use crate::table::polled::positions::{self, Behind};
use crate::table::state::restore;
use crate::table::state::start::START;
use crate::table::writers;
use postbox_db::internal::sql::{Connection, Dialect};
use postbox_engine::SourceError;
use serde::{Deserialize, Serialize};

/// Transactions commit in another order than they draw positions, so the newest one is sought among this many rows.
const LATEST_ROWS: usize = 1_000;

/// The facts from the moment at which the stream stopped. This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Refusal {
    /// The highest key that the stream had passed.
    highest: i64,
    /// Outbox only: a hash of the pending rows with passed keys, if none of them was new.
    #[serde(skip_serializing_if = "Option::is_none")]
    earlier_rows: Option<String>,
    /// MySQL only: the last key that may have come with a restore of the table. The evidence for that is the table's
    /// creation time, which the `ALTER TABLE` that moves the counter renews.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) last_loaded: Option<i64>,
    /// Event store only, if no position was known to be reused yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    new_rows: Option<NewRows>,
}

/// Tells an event store's new rows from those that the stream has read. This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct NewRows {
    horizon: Horizon,
    /// If the table was restored, the last position in the dump.
    last_loaded: Option<i64>,
    /// The id of the side tables. A restore of the whole database changes it, and voids the horizon.
    side_tables: Option<i64>,
}

/// Why a stream must not continue.
pub(super) enum Problem {
    /// New rows have the keys of earlier ones.
    KeysReused,
    SequenceBehind(Behind),
    /// An event store has new rows at positions that the stream has passed. The text is the SQL condition for them.
    RowsSkipped(String),
}

impl Problem {
    /// What the problem would do to the stream, with a hint. `None` if it does no harm.
    pub(super) async fn harm(
        &self,
        connection: &Connection,
        mapping: &Mapping,
        stream: &str,
    ) -> Result<Option<String>, SourceError> {
        match self {
            Problem::KeysReused => keys::harm_of_reuse(connection, mapping, stream).await,
            Problem::SequenceBehind(behind) => Ok(Some(behind.message.clone())),
            Problem::RowsSkipped(_) => Ok(Some(format!(
                "rows were written while its sequence was behind, so they would never be sent; hint: run `postbox rebase`, \
                 which sends them; only if they were already sent, run {accept} instead",
                accept = accept_sql(mapping, stream),
            ))),
        }
    }
}

/// One comparison of a table's keys with a stream's baseline.
pub(super) struct Comparison<'a> {
    pub(super) connection: &'a Connection,
    pub(super) mapping: &'a Mapping,
    pub(super) baseline: &'a Baseline,
    /// The table as it is now.
    pub(super) structure: &'a Structure,
    /// The last key that was drawn, if the relay may read it.
    pub(super) counter: Option<i64>,
    /// `None` for an outbox.
    pub(super) checkpoint: Option<&'a Checkpoint>,
}

impl Comparison<'_> {
    /// The problem that the table shows now, or else what remains of the stored refusal.
    pub(super) async fn find_problem(&self) -> Result<Option<Problem>, SourceError> {
        let Comparison { connection, mapping, baseline, structure, counter, .. } = *self;
        let passed = self.passed();

        let evidence = Evidence {
            highest: passed.as_ref().map(|passed| passed.highest),
            counter,
            is_restarted: baseline.structure.describe_change(structure).is_some(),
        };
        if baseline.keys.are_reused(connection, mapping, evidence).await? {
            return Ok(Some(Problem::KeysReused));
        }

        if let (Progress::Position(sequence), Some(passed)) = (&mapping.progress, &passed)
            && let Some(behind) = positions::verify_sequence(connection, mapping, sequence, passed).await?
        {
            return Ok(Some(Problem::SequenceBehind(behind)));
        }

        match &baseline.refusal {
            Some(refusal) if mapping.has_numbered_keys() => self.review(refusal, passed.as_ref()).await,
            _ => Ok(None),
        }
    }

    /// An event store's checkpoint. The relay that stored a refusal may have sent more than it has recorded.
    fn passed(&self) -> Option<Checkpoint> {
        let mut passed = self.checkpoint?.clone();
        if let Some(refusal) = &self.baseline.refusal {
            passed.highest = passed.highest.max(refusal.highest);
        }
        Some(passed)
    }

    /// Returns `None` only if no new row has a key that the stream had passed.
    async fn review(&self, refusal: &Refusal, passed: Option<&Checkpoint>) -> Result<Option<Problem>, SourceError> {
        let Comparison { connection, mapping, baseline, structure, .. } = *self;
        // On MySQL, the `ALTER TABLE` that moves the counter has waited for the writers.
        if mapping.dialect == Dialect::Postgres
            && let Some(sequence) = mapping.key_sequence()
        {
            writers::wait_for_current(connection, &sequence.name).await?;
        }

        let Some(passed) = passed else {
            let pending = self.read_pending_rows(refusal.highest).await?;
            let has_new_row = pending.is_some_and(|pending| Some(pending.hash) != refusal.earlier_rows);
            return Ok(has_new_row.then_some(Problem::KeysReused));
        };

        let position = &mapping.key.sql;
        let is_passed = format!("{position} <= {} AND NOT {}", passed.highest, passed.unread_sql(position));
        let new_rows = refusal.new_rows.as_ref().filter(|new_rows| new_rows.side_tables == structure.side_tables);
        let Some(new_rows) = new_rows else {
            return Ok(self.has_row(&is_passed).await?.then_some(Problem::KeysReused));
        };

        let is_skipped = format!("{is_passed} AND {}", new_rows.condition_sql(position));
        // The reader finds a row in a recently closed gap by itself.
        let is_lost = format!("{is_skipped} AND NOT {}", baseline.closed.contains_sql(position));
        Ok(self.has_row(&is_lost).await?.then_some(Problem::RowsSkipped(is_skipped)))
    }

    /// Collects the facts by which a later lease term can tell whether `problem` has cost any row.
    pub(super) async fn refusal(&self, problem: &Problem) -> Result<Refusal, SourceError> {
        let read = self.checkpoint.map(|checkpoint| checkpoint.highest);
        let highest = read.or(self.baseline.keys.highest).unwrap_or(START);
        let mut refusal = Refusal { highest, ..Refusal::default() };

        if let Problem::SequenceBehind(behind) = problem {
            refusal.new_rows = Some(self.describe_new_rows(behind.drawn, highest).await?);
        } else if self.checkpoint.is_none() {
            // A row is an earlier one, such as that of a held event, if the counter has not reached its key again.
            let are_earlier = |rows: &PendingRows| self.counter.is_some_and(|counter| counter < rows.lowest_key);
            let pending = self.read_pending_rows(highest).await?;
            refusal.earlier_rows = pending.filter(are_earlier).map(|rows| rows.hash);
        }

        if self.mapping.dialect == Dialect::MySql {
            refusal.last_loaded = restore::last_loaded_id(self.connection, self.mapping).await?;
        }
        Ok(refusal)
    }

    /// The writers may have used the sequence before the relay noticed that it is behind. So the horizon is placed as
    /// early as the table allows: after the rows above `drawn`, which the sequence has not reached again. If
    /// those were deleted, it is the moment at which the stream last read a row.
    async fn describe_new_rows(&self, drawn: i64, highest: i64) -> Result<NewRows, SourceError> {
        let Comparison { connection, mapping, baseline, structure, .. } = *self;
        let read_transactions = format!(
            "SELECT pg_current_snapshot(),
               (SELECT writer
                FROM (
                  SELECT xmin AS writer
                  FROM {table}
                  WHERE {position} > {drawn} AND {position} <= {highest}
                  ORDER BY {position} DESC
                  LIMIT {LATEST_ROWS}
                ) latest
                WHERE age(writer) > 0
                ORDER BY age(writer)
                LIMIT 1)",
            table = mapping.name,
            position = mapping.key.sql,
        );
        let row = connection.query_one(ACTION, read_transactions).await?;
        let horizon = Horizon::of_snapshot(&row.text(0));
        let newest_earlier_writer = row.optional_int(1)?;

        let mut new_rows = NewRows { horizon, last_loaded: None, side_tables: structure.side_tables };
        if let Some(writer) = newest_earlier_writer {
            new_rows.horizon.first_later = (writer as u32).wrapping_add(1);
        } else if baseline.structure.is_replaced_by(structure) {
            new_rows.last_loaded = restore::last_loaded_id(connection, mapping).await?;
        } else if let Some(horizon) = self.last_read_at().await? {
            new_rows.horizon = horizon;
        }
        Ok(new_rows)
    }

    /// The stored moment before which all passed rows were committed. `None` if it is not in this server's past.
    async fn last_read_at(&self) -> Result<Option<Horizon>, SourceError> {
        let Comparison { connection, mapping, baseline, .. } = *self;
        let Some(mut horizon) = baseline.passed_at.clone() else { return Ok(None) };

        // The witnesses are known to be earlier rows. If they were written since, the table was reloaded or rewritten.
        let find_rewrite = format!(
            "SELECT (age('{first_later}'::xid) >= 0)::int,
               (SELECT xmin
                FROM {witnesses}
                  AND {is_written_since}
                ORDER BY age(xmin)
                LIMIT 1)",
            first_later = horizon.first_later,
            witnesses = baseline.keys.witness_rows(mapping),
            is_written_since = horizon.written_since_sql(),
        );
        let row = connection.query_one(ACTION, find_rewrite).await?;
        let is_past = row.flag(0)?;

        if let Some(rewriter) = row.optional_int(1)? {
            horizon = Horizon::after(rewriter as u32);
        }
        Ok(is_past.then_some(horizon))
    }

    /// An outbox's pending rows with keys up to `highest`. `None` if there is none.
    async fn read_pending_rows(&self, highest: i64) -> Result<Option<PendingRows>, SourceError> {
        let mapping = self.mapping;
        let key = &mapping.key.sql;
        let row_text = format!("concat({key}, {digest})", digest = mapping.digest_sql());
        let row_hash = match mapping.dialect {
            Dialect::Postgres => format!("hashtextextended({row_text}, 0)"),
            Dialect::MySql => format!("crc32({row_text})"),
        };
        let summarize = format!(
            "SELECT min({key}), sum({row_hash})
             FROM {table}
             WHERE {key} <= {highest} AND {pending}",
            table = mapping.name,
            pending = mapping.marker().map_or("true", |marker| &marker.pending),
        );

        let row = self.connection.query_one(ACTION, summarize).await?;
        Ok(row.optional_int(0)?.map(|lowest_key| PendingRows { lowest_key, hash: row.text(1) }))
    }

    async fn has_row(&self, condition: &str) -> Result<bool, SourceError> {
        let find_row = format!(
            "SELECT 1
             FROM {table}
             WHERE {condition}
             LIMIT 1",
            table = self.mapping.name,
        );
        Ok(!self.connection.query(ACTION, find_row).await?.is_empty())
    }
}

/// A summary of some pending rows.
struct PendingRows {
    lowest_key: i64,
    /// Changes if a row is added, removed or replaced.
    hash: String,
}

impl NewRows {
    fn condition_sql(&self, position: &str) -> String {
        let is_written_since = self.horizon.written_since_sql();
        match self.last_loaded {
            Some(last) => format!("({is_written_since} OR {position} > {last})"),
            None => is_written_since,
        }
    }
}
