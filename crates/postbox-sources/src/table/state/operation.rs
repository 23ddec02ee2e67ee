//! Changes held rows for an operator or for the relay's own maintenance, and writes the log of those operations.
//!
//! Each batch is one transaction that locks the lease row, so it never interleaves with a relay's write. The relay
//! notices the change at its next renewal. The transaction spans several calls, so the caller must have the connection
//! to itself, and must drop it after an error.
//!
//! A held row, in `table_held`, tracks an event's delivery. Its id is `(id, replay)`, where `replay` is 0 for the first
//! delivery. Each batch that changes events adds one record to `table_operation`, and is known by that record's id.

use super::FINISHED;
use super::held::{HeldRows, with_ids};
use super::record::HeldWriter;
use crate::admin::acts::{self, Act, Done, Verb};
use crate::table::mapping::Mapping;
use postbox_db::internal::refused;
use postbox_db::internal::sql::{Connection, Row};
use postbox_engine::{Event, EventParts, HeldChange, HeldId, HeldState, PageBuilder, SourceError};
use std::collections::HashMap;

const ACTION: &str = "change held events";
/// Held rows per transaction, so that the lease row is locked for only a fraction of a second.
pub(crate) const BATCH: usize = 2_000;

/// One admin operation on one stream. `done` counts what its batches have changed so far.
pub(crate) struct Operation<'a> {
    pub(crate) connection: &'a Connection,
    pub(crate) mapping: &'a Mapping,
    pub(crate) stream: &'a str,
    /// What was requested, by whom and why.
    pub(crate) act: &'a Act,
    pub(crate) done: Done,
}

/// A held row that an operation may change.
pub(crate) struct Target {
    pub(crate) id: HeldId,
    /// The key of the event's row in the source table.
    pub(crate) row_key: String,
    /// The row in the source table was marked when the event was discarded.
    pub(crate) is_marked: bool,
}

impl Target {
    fn is_first_delivery(&self) -> bool {
        self.id.1 == 0
    }
}

/// Begins a transaction that locks the stream's lease row. Returns the id of the next log record.
pub(crate) async fn begin(connection: &Connection, mapping: &Mapping, stream: &str) -> Result<i64, SourceError> {
    let lock_lease = format!(
        "BEGIN;
         SELECT 1 FROM {leases} WHERE stream = {stream} FOR UPDATE;
         SELECT max(id) FROM {operations} WHERE stream = {stream}",
        leases = mapping.table.side_table("lease"),
        operations = mapping.table.side_table("operation"),
        stream = mapping.dialect.literal(stream),
    );

    // Without a lease row, only the second query returns a row.
    match &connection.query(ACTION, lock_lease).await?[..] {
        [_, newest] => Ok(newest.int(0)? + 1),
        _ => Err(refused(format!("stream {stream} does not exist; hint: `postbox status` lists the streams"))),
    }
}

/// A row of the log of admin operations.
pub(crate) struct LogRecord<'a> {
    pub(crate) stream: &'a str,
    pub(crate) id: i64,
    /// The id of the first record of the same operation.
    pub(crate) request: i64,
    pub(crate) verb: &'static str,
    /// The selection of events, in words.
    pub(crate) selection: &'a str,
    pub(crate) events: usize,
    pub(crate) who: &'a str,
    pub(crate) why: Option<&'a str>,
}

impl LogRecord<'_> {
    /// The statements that store the record and announce it to the relay.
    pub(crate) fn statements(&self, mapping: &Mapping) -> [String; 2] {
        let LogRecord { id, request, verb, events, .. } = self;
        let stream = mapping.dialect.literal(self.stream);

        let insert_record = format!(
            "INSERT INTO {operations} (stream, id, request, verb, selection, events, who, why, recorded_at)
             VALUES ({stream}, {id}, {request}, '{verb}', {selection}, {events}, {who}, {why}, {now})",
            operations = mapping.table.side_table("operation"),
            selection = mapping.stored(self.selection),
            who = mapping.stored(self.who),
            why = mapping.stored_optional(self.why),
            now = mapping.dialect.now(),
        );
        let announce_record = format!(
            "UPDATE {leases}
             SET last_operation = {id}
             WHERE stream = {stream}",
            leases = mapping.table.side_table("lease"),
        );
        [insert_record, announce_record]
    }
}

impl Operation<'_> {
    /// Begins a batch. Returns the id of its log record.
    pub(crate) async fn begin(&self) -> Result<i64, SourceError> {
        begin(self.connection, self.mapping, self.stream).await
    }

    /// The id of the operation's first log record, given the id of the current batch. `done.record` is 0 until a batch
    /// has changed something.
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
        let request = self.request(id);
        if events > 0 {
            let record = LogRecord {
                stream: self.stream,
                id,
                request,
                verb: self.act.verb.name(),
                selection: &self.act.words,
                events,
                who: &self.act.who,
                why: self.act.why.as_deref(),
            };
            statements.extend(record.statements(self.mapping));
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
        let select_targets = format!(
            "SELECT id, replay, row_key, marked
             FROM {held} h
             WHERE h.stream = {stream}
               AND {condition}",
            held = self.mapping.table.side_table("held"),
            stream = self.mapping.dialect.literal(self.stream),
        );
        let target = |row: &Row| {
            let id = (row.int("id")?, row.int("replay")?);
            Ok(Target { id, row_key: row.text("row_key"), is_marked: row.flag("marked")? })
        };

        self.connection.query(ACTION, select_targets).await?.iter().map(target).collect()
    }

    /// Retries or discards those of `candidates` that still meet `condition`, in one batch.
    pub(crate) async fn apply(&mut self, candidates: &[Target], condition: &str) -> Result<(), SourceError> {
        let id = self.begin().await?;
        let is_candidate = ids_of(candidates);
        let held = HeldRows { connection: self.connection, mapping: self.mapping, stream: self.stream };
        // After a `TRUNCATE` of postbox's own outbox, a candidate's key may belong to a new row, which must be left
        // alone.
        held.release_reused_keys(&is_candidate).await?;

        let targets = self.select(&format!("{is_candidate} AND {condition}")).await?;
        let statements = match self.act.verb {
            Verb::Retry => self.retry(id, &targets).await?,
            _ => self.mark_and_discard(id, &targets),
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

        // A replay numbers its events from 1, across its batches. Its `replay` number is the id of its first record.
        // The rows keep only metadata and the origin, the key by which the relay fetches each event when it is due.
        let mut page = PageBuilder::default();
        let mut due_times = HashMap::new();
        for (index, event) in (self.done.events..).zip(events) {
            let number = index.cast_signed() + 1;
            due_times.insert(number, now + acts::due(index, self.act.rate));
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
        let writer = HeldWriter { mapping: self.mapping, stream: self.stream, relay: None };
        statements.extend(writer.upsert(&changes, &due_times));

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
        let is_suspect = ids_of(&suspects);
        let unfinished = self.select(&format!("{is_suspect} AND h.state NOT IN {FINISHED}")).await?;
        let orphans = self.orphans(unfinished).await?;

        self.commit(id, orphans.len(), vec![self.discard(id, &orphans)]).await?;
        Ok(orphans.into_iter().map(|orphan| orphan.row_key).collect())
    }

    /// Keeps the targets whose row is missing, or should be pending and is not.
    async fn orphans(&self, mut targets: Vec<Target>) -> Result<Vec<Target>, SourceError> {
        if targets.is_empty() {
            return Ok(targets);
        }

        let pending = self.mapping.dialect.flag(self.mapping.marker().map_or("true", |marker| &marker.pending));
        let is_pending = self.source_values(&targets, &pending, Row::flag).await?;

        // Only a first delivery needs a pending row, and not if an earlier discard has marked that row.
        targets.retain(|target| match is_pending.get(&target.row_key) {
            Some(is_pending) => target.is_first_delivery() && !target.is_marked && !is_pending,
            None => true,
        });
        Ok(targets)
    }

    /// Selects the expression `value` from each target's row in the source table, and returns the results by key.
    async fn source_values<T>(
        &self,
        targets: &[Target],
        value: &str,
        decode: fn(&Row, usize) -> Result<T, SourceError>,
    ) -> Result<HashMap<String, T>, SourceError> {
        let keys: Vec<&str> = targets.iter().map(|target| &*target.row_key).collect();
        let select_values = format!(
            "SELECT {key}, {value}
             FROM {rows}",
            key = self.mapping.key_text(),
            rows = self.mapping.rows_with(&keys),
        );

        let rows = self.connection.query(ACTION, self.mapping.guarded(select_values)).await?;
        rows.iter().map(|row| Ok((row.text(0), decode(row, 1)?))).collect()
    }

    /// The statements that discard events. The rows of first deliveries are marked, or they would be read again.
    fn mark_and_discard(&self, id: i64, targets: &[Target]) -> Vec<String> {
        let first_deliveries = targets.iter().filter(|target| target.is_first_delivery());
        let keys: Vec<&str> = first_deliveries.map(|target| &*target.row_key).collect();

        let mut statements = self.mapping.mark_published(&keys);
        statements.push(self.discard(id, targets));
        statements
    }

    fn discard(&self, id: i64, targets: &[Target]) -> String {
        self.update(id, targets, "state = 'discarded', due_at = NULL, marked = 1")
    }

    /// The statements that queue events again, with no attempts.
    async fn retry(&self, id: i64, targets: &[Target]) -> Result<Vec<String>, SourceError> {
        let reset = self.update(id, targets, "state = 'waiting', due_at = NULL, attempts = 0, failing = 0");
        let mut statements = vec![reset];

        // An event may have been discarded before it was due. If its `available_at` is still ahead, it is delayed
        // again.
        let Some(available_at) = &self.mapping.fields.available_at else { return Ok(statements) };
        let due_times = self.source_values(targets, &self.mapping.micros(Some(available_at)), Row::micros).await?;
        let now = self.connection.now().await?;
        for target in targets {
            if let Some(&Some(due)) = due_times.get(&target.row_key)
                && due > now
            {
                let assignments = format!("state = 'delayed', due_at = {due}");
                statements.push(self.update(id, std::slice::from_ref(target), &assignments));
            }
        }
        Ok(statements)
    }

    /// The statement that changes held rows, and notes that the batch `id` has changed them.
    fn update(&self, id: i64, targets: &[Target], assignments: &str) -> String {
        let dialect = self.mapping.dialect;
        format!(
            "UPDATE {held}{force_index}
             SET {assignments}, operation = {id}, changed_at = {now}
             WHERE stream = {stream} AND {is_target}",
            held = self.mapping.table.side_table("held"),
            force_index = dialect.force_index("PRIMARY"),
            now = dialect.now(),
            stream = dialect.literal(self.stream),
            is_target = ids_of(targets),
        )
    }
}

/// The SQL condition for these held rows.
fn ids_of(targets: &[Target]) -> String {
    with_ids(targets.iter().map(|target| target.id))
}
