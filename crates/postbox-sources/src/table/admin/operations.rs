//! Counts, retries, discards and replays the events of a table, and reads the log of those operations.

use super::{Session, rfc3339};
use crate::admin::Progress;
use crate::admin::acts::{self, Act, Counts, Done, FINISHED_STATES, NOT_DISCARDED_REPLAY, Record, Verb};
use crate::db::sql::Row;
use crate::error::refused;
use crate::table::rows::Detail;
use crate::table::state::operation::{BATCH, Operation};
use postbox_engine::SourceError;

/// A replay lists all of its keys first, so that its order does not depend on a unique sort key.
const REPLAY_MAX: usize = 1_000_000;

impl Session {
    pub(super) async fn count(&self, act: &Act) -> Result<Counts, SourceError> {
        self.refuse_unsupported(act)?;
        let (mapping, now) = (&*self.mapping, self.connection.now().await?);
        if act.verb == Verb::Replay {
            return self.backend.count_replay(self, act, now).await;
        }
        let (streams, affected) = (self.stream_names(act.selection.stream.as_deref())?, self.affected(act, now));
        let states = format!(
            "SELECT {} AS postbox_state FROM {} h WHERE h.stream IN {} AND h.state <> 'done' AND {NOT_DISCARDED_REPLAY} AND ({affected} OR {})",
            act.counted_state(&affected),
            mapping.table.side_table("held"),
            mapping.dialect.literals(streams.iter().map(String::as_str).chain([""])),
            self.held_filter(&act.selection, now),
        );
        self.count_states(&states).await
    }

    pub(super) async fn count_replay(&self, act: &Act, now: i64) -> Result<Counts, SourceError> {
        let (state, filter) = (self.replay_state(act)?.0, self.table_filter(&act.selection, now)?);
        self.count_states(&format!("SELECT {state} AS postbox_state FROM {} WHERE {filter}", self.mapping.name)).await
    }

    async fn count_states(&self, states: &str) -> Result<Counts, SourceError> {
        let sql = format!("SELECT postbox_state, count(*) FROM ({states}) states GROUP BY postbox_state");
        let rows = self.connection.query("count the events", sql).await?;
        Ok(rows.iter().map(|row| (row.text(0), row.int(1).unsigned_abs())).collect())
    }

    pub(super) async fn apply(&self, act: &Act, progress: Progress<'_>) -> Result<Done, SourceError> {
        self.refuse_unsupported(act)?;
        let now = self.connection.now().await?;
        if act.verb == Verb::Replay {
            return self.backend.replay(self, act, now, progress).await;
        }
        let mut total = Done::default();
        for stream in self.stream_names(act.selection.stream.as_deref())? {
            let mut operation = self.operation(&stream, act);
            let targets = operation.select(&format!("{} ORDER BY h.id, h.replay", self.affected(act, now))).await?;
            // The relay may have changed a row since it was selected.
            let still = match act.verb {
                Verb::Retry => format!("({} OR h.state IN ('dead', 'retry'))", self.selected(act, now)),
                _ => self.selected(act, now),
            };
            for batch in targets.chunks(BATCH) {
                operation.apply(batch, &still).await?;
                progress(total.events + operation.done.events);
            }
            let record = if total.record == 0 { operation.done.record } else { total.record };
            total = Done { record, events: total.events + operation.done.events };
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
        let needs_row =
            act.verb == Verb::Replay || act.verb == Verb::Retry && act.states().contains(&"discarded".into());
        if needs_row && self.mapping.deletes() {
            return Err(refused(
                "with done = \"delete\", published and discarded rows are gone and cannot be sent again; hint: insert the \
                 rows again, or give the table a done column",
            ));
        }
        Ok(())
    }

    fn selected(&self, act: &Act, now: i64) -> String {
        let (states, filter) = (self.mapping.dialect.literals(act.states()), self.held_filter(&act.selection, now));
        let unchanged = act.unchanged.map(|age| format!(" AND h.changed_at <= {}", acts::Moment::Ago(age).micros(now)));
        format!(
            "({} IN {states} AND {filter} AND {NOT_DISCARDED_REPLAY}{})",
            act.state(),
            unchanged.unwrap_or_default()
        )
    }

    /// Retrying a dead event retries all dead and failed events of its aggregate, which would otherwise block it.
    fn affected(&self, act: &Act, now: i64) -> String {
        let (selected, table) = (self.selected(act, now), self.mapping.table.side_table("held"));
        match act.verb {
            Verb::Retry => format!(
                "({selected} OR h.state IN ('dead', 'retry') AND (h.stream, h.order_key) IN (
                   SELECT h.stream, h.order_key FROM {table} h WHERE h.state = 'dead' AND {selected}))"
            ),
            _ => selected,
        }
    }

    /// SQL for a row's state in the origin stream, and the target stream. If only the target has not finished with the
    /// event, its state there counts instead, which excludes the event from the replay.
    fn replay_state(&self, act: &Act) -> Result<(String, String), SourceError> {
        let (origin, target) = acts::replay_streams(&self.stream_names(None)?, act).map_err(refused)?;
        let (from, to) = (self.state_sql(&origin)?, self.state_sql(&target)?);
        if origin == target {
            return Ok((from, target));
        }
        let finished = self.mapping.dialect.literals(FINISHED_STATES);
        Ok((format!("CASE WHEN {from} IN {finished} AND {to} NOT IN {finished} THEN {to} ELSE {from} END"), target))
    }

    pub(super) async fn replay(&self, act: &Act, now: i64, progress: Progress<'_>) -> Result<Done, SourceError> {
        let (mapping, (state, stream)) = (&*self.mapping, self.replay_state(act)?);
        let sql = format!(
            "SELECT {} AS postbox_key FROM {} WHERE {} AND {state} IN {} ORDER BY {} LIMIT {}",
            mapping.key_text(),
            mapping.name,
            self.table_filter(&act.selection, now)?,
            mapping.dialect.literals(act.states()),
            mapping.replay_order(),
            REPLAY_MAX + 1,
        );
        let keys: Vec<String> =
            self.connection.query("list events", sql).await?.iter().map(|row| row.text(0)).collect();
        if keys.len() > REPLAY_MAX {
            return Err(refused(format!(
                "a replay from this source is limited to {REPLAY_MAX} events, and nothing was changed; hint: narrow it with \
                 --since and --until"
            )));
        }
        let mut operation = self.operation(&stream, act);
        for keys in keys.chunks(BATCH) {
            let events = self.events(keys, Detail::Names).await?;
            operation.replay(&events, now, Vec::new()).await?;
            progress(operation.done.events);
        }
        Ok(operation.done)
    }

    pub(super) async fn records(&self, limit: usize) -> Result<Vec<Record>, SourceError> {
        let sql = format!(
            "SELECT request, min(recorded_at), verb, stream, selection, sum(events), who, why FROM {} WHERE stream IN {}
             GROUP BY stream, request, verb, selection, who, why ORDER BY 2 DESC LIMIT {limit}",
            self.mapping.table.side_table("operation"),
            self.mapping.dialect.literals(self.stream_names(None)?.iter().map(String::as_str).chain([""])),
        );
        Ok(self.connection.query("read the log of admin operations", sql).await?.iter().map(record).collect())
    }
}

pub(super) fn record(row: &Row) -> Record {
    Record {
        id: row.int(0),
        at: rfc3339(row.int(1)),
        verb: row.text(2),
        stream: row.text(3),
        selection: row.text(4),
        events: row.int(5),
        who: row.text(6),
        why: row.optional_string(7),
    }
}
