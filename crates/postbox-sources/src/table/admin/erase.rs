//! Erases one aggregate from what postbox owns: the outbox on MySQL, or a WAL source's copies. An existing table's rows
//! are not postbox's to erase, so only the stored errors of their events are cleared.
//!
//! A held row is a row of `table_held`, for an event that has failed, waits, is delayed or is replayed. Its `row_key`
//! is the key of the event's row in the mapped table.

use super::Session;
use super::filter::stream_list;
use crate::admin::acts::{Act, Selection, Verb};
use crate::table::state::operation::{self, BATCH, LogRecord};
use postbox_db::internal::admin::erasure::{Erased, Erasure, FINISHED_SQL, MARK};
use postbox_engine::SourceError;

const ACTION: &str = "erase the events";

/// What an erasure applies to.
struct Scope {
    /// All streams, as a SQL list.
    streams: String,
    /// The condition for the aggregate's rows in the mapped table, if that is postbox's own.
    owned_rows: Option<String>,
    /// The condition for the aggregate's held rows.
    held_rows: String,
}

impl Session {
    pub(super) async fn erase(&self, erasure: &Erasure) -> Result<Erased, SourceError> {
        let streams = self.stream_names(None)?;
        let scope = self.erasure_scope(erasure, &streams);
        let owns_rows = scope.owned_rows.is_some();

        let mut found = self.count_erasable(&scope).await?;
        // This fails if unpublished events would be lost without `--discard`. It is false for a preview, or if nothing
        // was found.
        erasure.require_consent(&found)?;
        if !erasure.has_work(&found) {
            return Ok(found);
        }
        if !owns_rows && found.unpublished > 0 {
            self.discard_held(erasure, &streams).await?;
        }

        // The first stream's log records the erasure. Reserving the record's id begins the transaction.
        let mut record = None;
        if let Some(stream) = streams.first() {
            let id = operation::begin(&self.connection, &self.mapping, stream).await?;
            record = Some((stream, id));
        }

        // Every stream's lease stays locked until the commit, so no relay can record anything meanwhile.
        let begin = if record.is_none() { "BEGIN;" } else { "" };
        let lock_leases = format!(
            "{begin} SELECT 1
             FROM {lease}
             WHERE stream IN {streams}
             ORDER BY stream
             FOR UPDATE",
            lease = self.mapping.table.side_table("lease"),
            streams = scope.streams,
        );
        self.connection.query(ACTION, lock_leases).await?;

        // Events may have arrived since the first count.
        let found_under_lock = self.count_erasable(&scope).await?;
        erasure.require_consent(&found_under_lock)?;

        let mut statements = self.erasing_statements(&scope);
        if owns_rows && found_under_lock.unpublished > 0 {
            statements.push(self.fence_relays_sql(&scope));
        }
        if let Some((stream, id)) = record {
            // This log accepts any verb, so the selection needs no mark.
            let words = erasure.words();
            let log = LogRecord {
                stream,
                id,
                request: id,
                verb: "erase",
                selection: words.trim_start_matches(MARK),
                events: found.events as usize,
                who: &erasure.who,
                why: erasure.why.as_deref(),
            };
            statements.extend(log.statements(&self.mapping));
            found.record = Some(id);
        }
        statements.push("COMMIT".into());
        self.connection.batch(ACTION, statements).await?;
        Ok(found)
    }

    fn erasure_scope(&self, erasure: &Erasure, streams: &[String]) -> Scope {
        let mapping = &*self.mapping;
        let owned_rows = self.backend.owned_rows(mapping, erasure, streams);
        let streams = stream_list(mapping.dialect, streams);

        // The names in a held row may be cut, so a stored event is found by its key too.
        let by_name = erasure.condition_in(mapping.dialect);
        let key = mapping.key_text();
        let table = &mapping.name;
        let or_by_key = match &owned_rows {
            Some(owned_rows) => format!(" OR row_key IN (SELECT {key} FROM {table} WHERE {owned_rows})"),
            None => String::new(),
        };
        let held_rows = format!("stream IN {streams} AND ({by_name}{or_by_key})");

        Scope { streams, owned_rows, held_rows }
    }

    async fn count_erasable(&self, scope: &Scope) -> Result<Erased, SourceError> {
        let counts = self.connection.query_one(ACTION, self.count_erasable_sql(scope)).await?;
        Ok(Erased {
            events: counts.int(0)?.unsigned_abs(),
            unpublished: counts.int(1)?.unsigned_abs(),
            out_of_reach: self.backend.out_of_reach(&self.mapping.table),
            ..Erased::default()
        })
    }

    /// Counts the events of which postbox stores something, and those among them that are still to be published.
    fn count_erasable_sql(&self, scope: &Scope) -> String {
        let mapping = &*self.mapping;
        let held =
            format!("{held} WHERE {condition}", held = mapping.table.side_table("held"), condition = scope.held_rows);
        let unfinished = format!("{held} AND state NOT IN {FINISHED_SQL}");

        if let Some(owned_rows) = &scope.owned_rows {
            let key = mapping.key_text();
            let table = &mapping.name;
            // An owned event is still to be published if its row is neither marked nor discarded, or if it has an
            // unfinished held row, such as a replay.
            let discarded = format!("SELECT row_key FROM {held} AND state = 'discarded'");
            format!(
                "SELECT count(*),
                   sum(CASE WHEN published_at IS NULL AND {key} NOT IN ({discarded})
                         OR {key} IN (SELECT row_key FROM {unfinished})
                       THEN 1 ELSE 0 END)
                 FROM {table}
                 WHERE {owned_rows}"
            )
        } else {
            // Of an existing table, an event counts if it is unfinished or has a stored error.
            format!(
                "SELECT count(DISTINCT row_key),
                   (SELECT count(DISTINCT row_key) FROM {unfinished})
                 FROM {held}
                   AND (state NOT IN {FINISHED_SQL} OR coalesce(error, history) IS NOT NULL)"
            )
        }
    }

    /// An erasure does not delete the rows of an existing table, so their held events are discarded as by
    /// `postbox events discard`. That commits in batches, and in an outbox marks each row as published, or deletes it
    /// with `done = "delete"`.
    async fn discard_held(&self, erasure: &Erasure, streams: &[String]) -> Result<(), SourceError> {
        let act = Act {
            verb: Verb::Discard,
            selection: Selection::default(),
            words: format!("--aggregate {}", erasure.aggregate),
            to: None,
            rate: None,
            archive: None,
            unchanged: None,
            spares_dead: false,
            who: erasure.who.clone(),
            why: erasure.why.clone(),
        };
        let of_aggregate = erasure.condition_in(self.mapping.dialect);
        let unfinished = format!("{of_aggregate} AND state NOT IN {FINISHED_SQL}");

        for stream in streams {
            let mut operation = self.operation(stream, &act);
            let targets = operation.select(&format!("{unfinished} ORDER BY h.id, h.replay")).await?;
            for batch in targets.chunks(BATCH) {
                operation.apply(batch, &unfinished).await?;
            }
        }
        Ok(())
    }

    /// Deletes the events that postbox owns. Of other events, only clears the errors.
    fn erasing_statements(&self, scope: &Scope) -> Vec<String> {
        let held = self.mapping.table.side_table("held");
        let held_rows = &scope.held_rows;

        if let Some(owned_rows) = &scope.owned_rows {
            let table = &self.mapping.name;
            vec![format!("DELETE FROM {held} WHERE {held_rows}"), format!("DELETE FROM {table} WHERE {owned_rows}")]
        } else {
            vec![format!("UPDATE {held} SET error = NULL, history = NULL WHERE {held_rows}")]
        }
    }

    /// Raises the epoch of each lease that has an owner. A relay can write only under the epoch that it acquired, so it
    /// drops the events that it has already read.
    fn fence_relays_sql(&self, scope: &Scope) -> String {
        let lease = self.mapping.table.side_table("lease");
        let streams = &scope.streams;
        format!(
            "UPDATE {lease}
             SET epoch = epoch + 1
             WHERE stream IN {streams} AND owner IS NOT NULL"
        )
    }
}
