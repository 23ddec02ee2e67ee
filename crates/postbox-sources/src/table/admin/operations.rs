//! Counts, retries and discards held events, and reads the log of admin operations. A replay reads the application's rows,
//! so the backend carries it out.
//!
//! An `Act` is the requested operation: a verb and a selection of events. A held event has a row in `table_held`,
//! called `h` in the SQL, whose state is `done` once the event is published. Each `now` is the server's time in
//! microseconds.

use super::Session;
use super::filter::stream_list;
use crate::admin::Progress;
use crate::admin::acts::{Act, Counts, Done, Moment, NOT_DISCARDED_REPLAY, Record, Verb};
use crate::table::state::operation::{BATCH, Operation};
use postbox_db::internal::admin::rfc3339;
use postbox_db::internal::refused;
use postbox_db::internal::sql::Row;
use postbox_engine::SourceError;

impl Session {
    /// Counts the events that an operation selects or affects, by state.
    pub(super) async fn count(&self, act: &Act) -> Result<Counts, SourceError> {
        self.refuse_unsupported(act)?;
        let now = self.connection.now().await?;
        if act.verb == Verb::Replay {
            return self.backend.count_replay(self, act, now).await;
        }

        let streams = self.stream_names(act.selection.stream.as_deref())?;
        let affected = self.affected_sql(act, now);
        let select_states = format!(
            "SELECT {state} AS postbox_state
             FROM {held} h
             WHERE h.stream IN {streams}
               AND h.state <> 'done'
               AND {NOT_DISCARDED_REPLAY}
               AND ({affected} OR {in_selection})",
            state = act.counted_state(&affected),
            held = self.mapping.table.side_table("held"),
            streams = stream_list(self.mapping.dialect, &streams),
            in_selection = self.held_filter(&act.selection, now),
        );
        self.count_states(&select_states).await
    }

    /// Counts the rows of a query by its column `postbox_state`.
    pub(super) async fn count_states(&self, select_states: &str) -> Result<Counts, SourceError> {
        let count_by_state = format!(
            "SELECT postbox_state, count(*)
             FROM ({select_states}) states
             GROUP BY postbox_state"
        );
        let rows = self.connection.query("count the events", count_by_state).await?;
        rows.iter().map(|row| Ok((row.text(0), row.int(1)?.unsigned_abs()))).collect()
    }

    /// Carries out an operation, one stream and one batch at a time. The result names the first record in the log.
    pub(super) async fn apply(&self, act: &Act, progress: Progress<'_>) -> Result<Done, SourceError> {
        self.refuse_unsupported(act)?;
        let now = self.connection.now().await?;
        if act.verb == Verb::Replay {
            return self.backend.replay(self, act, now, progress).await;
        }

        let affected = self.affected_sql(act, now);
        // The relay may change a row after it was selected, so each batch tests its rows again.
        let selected = self.selected_sql(act, now);
        // A retry does not repeat the subquery of `affected`: an earlier batch may already have retried the aggregate's
        // dead event.
        let still_affected = match act.verb {
            Verb::Retry => format!("({selected} OR h.state IN {})", act.sibling_states()),
            _ => selected,
        };

        let mut total = Done::default();
        for stream in self.stream_names(act.selection.stream.as_deref())? {
            let mut operation = self.operation(&stream, act);
            let targets = operation.select(&format!("{affected} ORDER BY h.id, h.replay")).await?;
            for batch in targets.chunks(BATCH) {
                operation.apply(batch, &still_affected).await?;
                progress(total.events + operation.done.events);
            }

            total.events += operation.done.events;
            // Record ids start at 1. Zero means that no stream has changed an event yet.
            if total.record == 0 {
                total.record = operation.done.record;
            }
        }
        Ok(total)
    }

    pub(crate) fn operation<'a>(&'a self, stream: &'a str, act: &'a Act) -> Operation<'a> {
        Operation { connection: &self.connection, mapping: &self.mapping, stream, act, done: Done::default() }
    }

    fn refuse_unsupported(&self, act: &Act) -> Result<(), SourceError> {
        if act.archive.is_some() {
            return Err(refused("this source has no archive; hint: omit --archive"));
        }

        let retries_discarded = act.verb == Verb::Retry && act.states().contains(&"discarded".into());
        let needs_finished_rows = act.verb == Verb::Replay || retries_discarded;
        if needs_finished_rows && self.mapping.deletes() {
            return Err(refused(
                "with done = \"delete\", published and discarded rows are gone and cannot be sent again; hint: insert the \
                 rows again, or give the table a done column",
            ));
        }
        Ok(())
    }

    /// The condition for the held rows `h` that the operator has selected.
    fn selected_sql(&self, act: &Act, now: i64) -> String {
        let state = act.state();
        let states = self.mapping.dialect.literals(act.states());
        let in_selection = self.held_filter(&act.selection, now);
        let and_unchanged = match act.unchanged {
            Some(age) => format!(" AND h.changed_at <= {cutoff}", cutoff = Moment::Ago(age).micros(now)),
            None => String::new(),
        };

        format!(
            "({state} IN {states}
              AND {in_selection}
              AND {NOT_DISCARDED_REPLAY}{and_unchanged})"
        )
    }

    /// The condition for the held rows `h` that change. Retrying a dead event retries all dead and failed events of its
    /// aggregate, which would otherwise block it.
    fn affected_sql(&self, act: &Act, now: i64) -> String {
        let selected = self.selected_sql(act, now);
        if act.verb != Verb::Retry {
            return selected;
        }

        let held = self.mapping.table.side_table("held");
        let siblings = act.sibling_states();
        format!(
            "({selected}
              OR h.state IN {siblings} AND (h.stream, h.order_key) IN (
                SELECT h.stream, h.order_key
                FROM {held} h
                WHERE h.state = 'dead' AND {selected}))"
        )
    }

    /// The newest operations. The log has a row for each batch. The batches of one command share `request`, which is
    /// the id of the first, and are added up.
    pub(super) async fn records(&self, limit: usize) -> Result<Vec<Record>, SourceError> {
        let operation = self.mapping.table.side_table("operation");
        let streams = stream_list(self.mapping.dialect, &self.stream_names(None)?);

        let select_requests = format!(
            "SELECT request AS id, min(recorded_at) AS recorded_at, verb, stream, selection, sum(events) AS events, who, why
             FROM {operation}
             WHERE stream IN {streams}
             GROUP BY stream, request, verb, selection, who, why
             ORDER BY 2 DESC
             LIMIT {limit}"
        );
        let rows = self.connection.query("read the log of admin operations", select_requests).await?;
        rows.iter().map(record_from_row).collect()
    }
}

/// Reads a row with the columns of `table_operation`.
pub(super) fn record_from_row(row: &Row) -> Result<Record, SourceError> {
    Ok(Record {
        id: row.int("id")?,
        at: rfc3339(row.int("recorded_at")?),
        verb: row.text("verb"),
        stream: row.text("stream"),
        selection: row.text("selection"),
        events: row.int("events")?,
        who: row.text("who"),
        why: row.optional_string("why"),
    })
}
