//! Changes held rows for an operator or for the relay's own maintenance, and writes the log of those operations.
//!
//! Each batch is one transaction that locks the lease row, so it never interleaves with a relay's write. The relay
//! notices the change at its next renewal. The transaction spans several calls, so the caller must have the connection
//! to itself, and must drop it after an error.

use super::FINISHED;
use super::held::{HeldRows, with_ids};
use super::record::HeldWriter;
use crate::admin::acts::{self, Act, Done, Verb};
use crate::db::sql::{Connection, Row};
use crate::error::refused;
use crate::table::mapping::Mapping;
use postbox_engine::{Event, EventParts, HeldChange, HeldId, HeldState, PageBuilder, SourceError};
use std::collections::HashMap;

const ACTION: &str = "change held events";
/// Held rows per transaction, so that the lease row is locked for only a fraction of a second.
pub(crate) const BATCH: usize = 2_000;

pub(crate) struct Operation<'a> {
    pub(crate) connection: &'a Connection,
    pub(crate) mapping: &'a Mapping,
    pub(crate) stream: &'a str,
    pub(crate) act: &'a Act,
    pub(crate) done: Done,
}

/// A held row that an operation may change.
pub(crate) struct Target {
    pub(crate) id: HeldId,
    pub(crate) row_key: String,
    /// The row in the source table was marked when the event was discarded.
    pub(crate) is_marked: bool,
}

/// Begins a transaction that locks the stream's lease row. Returns the id of the next log record.
pub(crate) async fn begin(connection: &Connection, mapping: &Mapping, stream: &str) -> Result<i64, SourceError> {
    let (table, name) = (&mapping.table, mapping.dialect.literal(stream));
    let sql = format!(
        "BEGIN; SELECT 1 FROM {} WHERE stream = {name} FOR UPDATE; SELECT max(id) FROM {} WHERE stream = {name}",
        table.side_table("lease"),
        table.side_table("operation")
    );
    match &connection.query(ACTION, sql).await?[..] {
        [_, newest] => Ok(newest.int(0) + 1),
        _ => Err(refused(format!("stream {stream} does not exist; hint: `postbox status` lists the streams"))),
    }
}

/// A row of the log of admin operations.
pub(crate) struct LogRecord<'a> {
    pub(crate) stream: &'a str,
    pub(crate) id: i64,
    pub(crate) request: i64,
    pub(crate) verb: &'static str,
    pub(crate) selection: &'a str,
    pub(crate) events: usize,
    pub(crate) who: &'a str,
    pub(crate) why: Option<&'a str>,
}

impl LogRecord<'_> {
    /// The statements that store the record and announce it to the relay.
    pub(crate) fn statements(&self, mapping: &Mapping) -> [String; 2] {
        let LogRecord { id, request, verb, events, .. } = self;
        let (table, stream) = (&mapping.table, mapping.dialect.literal(self.stream));
        let insert = format!(
            "INSERT INTO {} (stream, id, request, verb, selection, events, who, why, recorded_at)
             VALUES ({stream}, {id}, {request}, '{verb}', {}, {events}, {}, {}, {})",
            table.side_table("operation"),
            mapping.stored(self.selection),
            mapping.stored(self.who),
            mapping.stored_optional(self.why),
            mapping.dialect.now(),
        );
        [insert, format!("UPDATE {} SET last_operation = {id} WHERE stream = {stream}", table.side_table("lease"))]
    }
}

impl Operation<'_> {
    /// Begins a batch. Returns the id of its log record.
    pub(crate) async fn begin(&self) -> Result<i64, SourceError> {
        begin(self.connection, self.mapping, self.stream).await
    }

    /// The id of the operation's first log record, given the id of the current batch.
    pub(crate) fn request(&self, id: i64) -> i64 {
        if self.done.record == 0 { id } else { self.done.record }
    }

    /// Runs `statements`, which change `events` events, writes the log record and commits.
    pub(crate) async fn commit(
        &mut self,
        id: i64,
        events: usize,
        mut statements: Vec<String>,
    ) -> Result<(), SourceError> {
        let (stream, request, Act { verb, words, who, why, .. }) = (self.stream, self.request(id), self.act);
        if events > 0 {
            let (verb, why) = (verb.name(), why.as_deref());
            statements.extend(
                LogRecord { stream, id, request, verb, selection: words, events, who, why }.statements(self.mapping),
            );
        }
        statements.push("COMMIT".into());
        self.connection.batch(ACTION, statements).await?;
        if events > 0 {
            self.done = Done { record: request, events: self.done.events + events as u64 };
        }
        Ok(())
    }

    /// The stream's held rows `h` that meet `condition`, which may end with `ORDER BY` or `LIMIT`.
    pub(crate) async fn select(&self, condition: &str) -> Result<Vec<Target>, SourceError> {
        let sql = format!(
            "SELECT id, replay, row_key, marked FROM {} h WHERE h.stream = {} AND {condition}",
            self.mapping.table.side_table("held"),
            self.mapping.dialect.literal(self.stream)
        );
        let target = |row: &Row| Target { id: (row.int(0), row.int(1)), row_key: row.text(2), is_marked: row.flag(3) };
        Ok(self.connection.query(ACTION, sql).await?.iter().map(target).collect())
    }

    /// Retries or discards those of `candidates` that still meet `condition`, in one batch.
    pub(crate) async fn apply(&mut self, candidates: &[Target], condition: &str) -> Result<(), SourceError> {
        let id = self.begin().await?;
        let held = HeldRows { connection: self.connection, mapping: self.mapping, stream: self.stream };
        held.release_reused_keys(&ids_of(candidates)).await?;

        let targets = self.select(&format!("{} AND {condition}", ids_of(candidates))).await?;
        let statements = match self.act.verb {
            Verb::Retry => self.retry(id, &targets).await?,
            _ => {
                let first_deliveries = targets.iter().filter(|target| target.id.1 == 0);
                let keys: Vec<&str> = first_deliveries.map(|target| &*target.row_key).collect();
                [self.mapping.mark_published(&keys), vec![self.discard(id, &targets)]].concat()
            }
        };
        self.commit(id, targets.len(), statements).await
    }

    /// Queues the next events of a replay that began at `now`, in one batch together with `statements`.
    pub(crate) async fn replay(
        &mut self,
        events: &[Event],
        now: i64,
        mut statements: Vec<String>,
    ) -> Result<(), SourceError> {
        let id = self.begin().await?;
        let (mut page, mut due_times) = (PageBuilder::default(), HashMap::new());
        for (n, event) in (self.done.events..).zip(events) {
            let number = n.cast_signed() + 1;
            due_times.insert(number, now + acts::due(n, self.act.rate));
            page.push(&EventParts {
                id: number,
                replay: self.request(id),
                event_id: event.event_id(),
                aggregate_type: event.aggregate_type(),
                aggregate_id: event.aggregate_id(),
                event_type: event.event_type(),
                created_at: event.created_at(),
                ..EventParts::default()
            });
            page.set_last_origin(event.origin().unwrap_or_default());
        }
        let change = |event| HeldChange { act: id, ..HeldChange::new(event, HeldState::Replay) };
        let changes: Vec<HeldChange> = page.finish().into_iter().map(change).collect();
        statements.extend(
            HeldWriter { mapping: self.mapping, stream: self.stream, relay: None }.upsert(&changes, &due_times),
        );
        self.commit(id, changes.len(), statements).await
    }

    /// Discards those of `candidates` whose row was deleted, or was marked as published by someone else. Returns the
    /// keys of those rows.
    pub(crate) async fn discard_orphans(&mut self, candidates: Vec<Target>) -> Result<Vec<String>, SourceError> {
        let suspects = self.orphans(candidates).await?;
        if suspects.is_empty() {
            return Ok(Vec::new());
        }
        // The relay may just have published them, so look again while it cannot write.
        let id = self.begin().await?;
        let unfinished = self.select(&format!("{} AND h.state NOT IN {FINISHED}", ids_of(&suspects))).await?;
        let orphans = self.orphans(unfinished).await?;
        self.commit(id, orphans.len(), vec![self.discard(id, &orphans)]).await?;
        Ok(orphans.into_iter().map(|orphan| orphan.row_key).collect())
    }

    async fn orphans(&self, mut targets: Vec<Target>) -> Result<Vec<Target>, SourceError> {
        if !targets.is_empty() {
            let pending = self.mapping.dialect.flag(self.mapping.marker().map_or("true", |marker| &marker.pending));
            let rows = self.source_rows(&targets, &pending).await?;
            let is_wanted = |target: &Target, row: &Row| target.id.1 != 0 || target.is_marked || row.flag(1);
            targets.retain(|target| !rows.get(&target.row_key).is_some_and(|row| is_wanted(target, row)));
        }
        Ok(targets)
    }

    /// The key and `value` of each target's row in the source table, by key.
    async fn source_rows(&self, targets: &[Target], value: &str) -> Result<HashMap<String, Row>, SourceError> {
        let keys: Vec<&str> = targets.iter().map(|target| &*target.row_key).collect();
        let sql = format!("SELECT {}, {value} FROM {}", self.mapping.key_text(), self.mapping.rows_with(&keys));
        let rows = self.connection.query(ACTION, self.mapping.guarded(sql)).await?;
        Ok(rows.into_iter().map(|row| (row.text(0), row)).collect())
    }

    fn discard(&self, id: i64, targets: &[Target]) -> String {
        self.update(id, targets, "state = 'discarded', due_at = NULL, marked = 1")
    }

    async fn retry(&self, id: i64, targets: &[Target]) -> Result<Vec<String>, SourceError> {
        let mut statements =
            vec![self.update(id, targets, "state = 'waiting', due_at = NULL, attempts = 0, failing = 0")];
        // An event may have been discarded before it was due.
        if let Some(available_at) = &self.mapping.fields.available_at {
            let rows = self.source_rows(targets, &self.mapping.micros(Some(available_at))).await?;
            let now = self.connection.now().await?;
            for target in targets {
                if let Some(due) = rows.get(&target.row_key).and_then(|row| row.micros(1)).filter(|due| *due > now) {
                    let assignments = format!("state = 'delayed', due_at = {due}");
                    statements.push(self.update(id, std::slice::from_ref(target), &assignments));
                }
            }
        }
        Ok(statements)
    }

    fn update(&self, id: i64, targets: &[Target], assignments: &str) -> String {
        let dialect = self.mapping.dialect;
        format!(
            "UPDATE {}{} SET {assignments}, operation = {id}, changed_at = {} WHERE stream = {} AND {}",
            self.mapping.table.side_table("held"),
            dialect.force_index("PRIMARY"),
            dialect.now(),
            dialect.literal(self.stream),
            ids_of(targets),
        )
    }
}

fn ids_of(targets: &[Target]) -> String {
    with_ids(targets.iter().map(|target| target.id))
}
