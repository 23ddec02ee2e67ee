//! Replays archived events. The selected events are first loaded into the temporary table `recalled`, so that they are
//! replayed in id order across all files. Each batch is then restored to `outbox_kept`, which no cursor reads, and gets
//! `held` rows in the target stream.
//!
//! On a shared session, the table lasts only for one transaction. That transaction stays open, and a second connection
//! copies each batch into a table of its own.
//!
//! The archive is files of JSON lines, one per event, that retention writes before it removes events. `outbox_kept` is
//! the outbox's partition for events that must outlive their own. `Act` is the operator's request.

use super::batch::{ReplayEvent, begin_batch, commit_batch, queue_replays};
use super::conditions::Rows;
use super::pool::Pool;
use super::session::{AdminSession, IdRange, Parameters};
use crate::admin::Progress;
use crate::admin::acts::{Act, Counts, Done, Moment, PIECE, replay_streams};
use crate::outbox::postgres::schema::layout::sequence_value_sql;
use crate::shared::archive::{Lines, files};
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, refused, with_timeout};
use postbox_postgres::internal::values::literal;
use std::path::{Path, PathBuf};

/// The size of one batch, which may be exceeded by one event. It is limited because each line is parsed once per
/// column.
const BATCH_BYTES: i64 = 8 << 20;

/// One replay from the archive into the stream `to`.
pub(super) struct ArchiveReplay<'a> {
    admin: AdminSession,
    act: &'a Act,
    to: String,
}

/// The outbox columns that a restored event gets from its archived line, as two SQL lists in the same order.
struct RestoredColumns {
    names: String,
    /// Expressions that read the columns from `r.line`.
    values: String,
}

impl ArchiveReplay<'_> {
    /// Loads the selected events from the archive files of the months that the selection covers.
    pub(super) async fn load<'a>(
        admin: AdminSession,
        act: &'a Act,
        folder: &Path,
        progress: Progress<'_>,
    ) -> Result<ArchiveReplay<'a>, SourceError> {
        let (_, to) = replay_streams(&admin.streams(None).await?, act).map_err(refused)?;

        if admin.session.is_shared() {
            // The transaction is idle while a file is read or a batch is sent.
            admin.begin().await?;
            let wait = admin.session.set(&["idle_in_transaction_session_timeout = '30min'"]);
            with_timeout(STATEMENT_TIMEOUT, "prepare the archive replay", wait).await?;
        }
        create_recalled(&admin).await?;

        let replay = ArchiveReplay { admin, act, to };
        let mut lines_read = 0;
        for file in replay.selected_files(folder).await? {
            let mut lines = blocking(move || Lines::open(&file)).await?;
            loop {
                // The reader moves to the blocking thread, and comes back as `rest`.
                let (rest, chunk) = blocking(|| lines.next_chunk()).await?;
                if chunk.is_empty() {
                    break;
                }
                lines = rest;
                lines_read += chunk.len() as u64;
                replay.load_lines(chunk).await?;
                progress(lines_read);
            }
        }

        replay.load_kept().await?;
        Ok(replay)
    }

    /// This outbox's archive files of the months that the selection covers.
    async fn selected_files(&self, folder: &Path) -> Result<Vec<PathBuf>, SourceError> {
        let mut values = Parameters::default();
        let since = self.month_sql(self.act.selection.since, &mut values);
        let until = self.month_sql(self.act.selection.until, &mut values);
        let schema_name = values.add(self.admin.name.clone());
        let describe_files = format!("SELECT current_database() || '.' || {schema_name}, {since}, {until}");

        let row = self.admin.one("determine which archive months to read", &describe_files, &values).await?;
        let file_prefix: String = row.get(0);
        let first_month: Option<String> = row.get(1);
        let last_month: Option<String> = row.get(2);

        let folder = folder.to_owned();
        blocking(move || files(&folder, &file_prefix, first_month.as_deref(), last_month.as_deref())).await
    }

    /// SQL for the month of a time as `YYYY-MM`, or `NULL` without a time.
    fn month_sql(&self, time: Option<Moment>, values: &mut Parameters) -> String {
        let micros = values.add(time.map(|time| time.micros(self.admin.now)));
        format!("to_char(timestamp '1970-01-01' + {micros}::bigint * interval '1 microsecond', 'YYYY-MM')")
    }

    /// Inserts the selected events among `lines` into the temporary table. An event archived twice is inserted once.
    async fn load_lines(&self, lines: Vec<Vec<u8>>) -> Result<(), SourceError> {
        let mut values = Parameters::default();
        let lines = values.add(lines);
        let selected = self.admin.conditions(&self.act.selection, "r", Rows::Outbox, &mut values);
        let insert_selected = format!(
            "INSERT INTO recalled
             SELECT event_id, id, created_at, line
             FROM (
               SELECT line::json,
                 (line::json->>'event_id')::uuid AS event_id,
                 (line::json->>'id')::bigint AS id,
                 (line::json->>'headers')::jsonb AS headers,
                 line::json->>'event_type' AS event_type,
                 line::json->>'aggregate_type' AS aggregate_type,
                 line::json->>'aggregate_id' AS aggregate_id,
                 (line::json->>'created_at')::timestamptz AS created_at
               FROM (
                 SELECT convert_from(bytes, current_setting('client_encoding')) AS line
                 FROM unnest({lines}::bytea[]) bytes
                 OFFSET 0
               ) l
             ) r
             WHERE {selected}
             ON CONFLICT DO NOTHING"
        );
        self.admin.execute("read archived events", &insert_selected, &values).await.map(drop)
    }

    /// Loads the events that are not archived yet because another stream still holds them. They have left their
    /// partition, so for the target stream they count as archived.
    ///
    /// Their `line` is a stub, because the full row is still in the outbox. `replay = 0` selects the held row of the
    /// first delivery, and the state `done` means published.
    async fn load_kept(&self) -> Result<(), SourceError> {
        let schema = &self.admin.schema;
        let mut values = Parameters::default();
        let selected = self.admin.conditions(&self.act.selection, "o", Rows::Outbox, &mut values);
        let to = values.add(self.to.clone());
        let insert_kept = format!(
            "INSERT INTO recalled
             SELECT o.event_id, o.id, o.created_at, json_build_object(
               'aggregate_type', o.aggregate_type,
               'aggregate_id', o.aggregate_id,
               'discarded', CASE WHEN h.state = 'discarded' THEN json_build_array({to}) ELSE '[]' END)
             FROM {schema}.outbox_kept o
             LEFT JOIN LATERAL (
               SELECT state
               FROM {schema}.held h
               WHERE h.stream = {to} AND h.id = o.id AND h.replay = 0
               LIMIT 1
             ) h ON true
             WHERE {selected} AND coalesce(h.state, 'done') IN ('done', 'discarded')
             ON CONFLICT DO NOTHING"
        );
        self.admin.execute("read events that another stream holds", &insert_kept, &values).await.map(drop)
    }

    /// SQL condition: the archived event `r` still owns its id. It may not if the outbox was recreated or restored.
    /// The sequence must have reached the id, no other event in the outbox may have it, and among the loaded events
    /// with that id only the newest counts.
    fn owns_id_sql(&self) -> String {
        let schema = &self.admin.schema;
        let sequence_value = sequence_value_sql(schema);
        format!(
            "r.id <= {sequence_value}
             AND NOT EXISTS (SELECT FROM {schema}.outbox o WHERE o.id = r.id AND o.event_id <> r.event_id)
             AND NOT EXISTS (
               SELECT
               FROM recalled x
               WHERE x.id = r.id AND (x.created_at, x.event_id) > (r.created_at, r.event_id))"
        )
    }

    /// SQL condition: the event `r` was discarded in the target stream, so it must not be sent there.
    /// An archived line lists the streams that discarded its event under the key `discarded`.
    fn discarded_sql(&self) -> String {
        let to = literal(&self.to);
        format!("coalesce((r.line->'discarded')::jsonb ? {to}, false)")
    }

    /// Counts the loaded events by state. `send` replays those in state `published`.
    pub(super) async fn count(&self) -> Result<Counts, SourceError> {
        let discarded = self.discarded_sql();
        let owns_id = self.owns_id_sql();
        let count_by_state = format!(
            "SELECT
               CASE WHEN {discarded} THEN 'discarded' WHEN {owns_id} THEN 'published' ELSE 'of an earlier outbox' END,
               count(*)
             FROM recalled r
             GROUP BY 1"
        );

        let rows = self.admin.read("count archived events", &count_by_state, &Parameters::default()).await?;
        Ok(rows.iter().map(|row| (row.get(0), row.get::<_, i64>(1).unsigned_abs())).collect())
    }

    /// Restores the loaded events and queues their replays, in one transaction per batch.
    pub(super) async fn send(&self, pool: &Pool, progress: Progress<'_>) -> Result<Done, SourceError> {
        let second = if self.admin.session.is_shared() {
            Some(AdminSession::open(pool, &self.act.selection, &self.admin.filter, false).await?)
        } else {
            None
        };
        let admin = second.as_ref().unwrap_or(&self.admin);

        let columns = self.restored_columns().await?;
        let mut done = Done::default();

        // The greatest outbox id of the batches so far.
        let mut position = 0;
        while let Some(batch) = self.next_batch(position).await? {
            position = batch.up_to;

            admin.begin().await?;
            if second.is_some() {
                self.copy_batch(admin, batch).await?;
            }

            let events = self.replayable_events(admin, batch).await?;
            if events.is_empty() {
                admin.roll_back().await?;
                continue;
            }
            self.restore_events(admin, batch, &columns).await?;
            self.restore_discards(admin, &events).await?;

            // The leases are locked last, because that blocks relays.
            let act_id = begin_batch(admin, self.act, &self.to, &done).await?;
            let queued = queue_replays(admin, self.act, &events, &self.to, act_id, &done).await?;
            commit_batch(admin, &self.to, act_id, queued, &mut done).await?;
            progress(done.events);
        }
        Ok(done)
    }

    /// Builds one expression per column, such as `(r.line->>'id')::bigint`, or a base64 `decode` for `bytea`. A column
    /// may have been added after the event was archived, so a required column falls back to its default.
    async fn restored_columns(&self) -> Result<RestoredColumns, SourceError> {
        let escaped_schema = self.admin.schema.replace('\'', "''");
        let list_columns = format!(
            "SELECT
               string_agg(quote_ident(attname), ', ' ORDER BY attnum),
               string_agg(
                 format(
                   CASE WHEN attnotnull AND atthasdef THEN 'coalesce(%s, %s)' ELSE '%s' END,
                   format(
                     CASE format_type(atttypid, NULL)
                       WHEN 'bytea' THEN 'decode(r.line->>%L, ''base64'')'
                       ELSE '(r.line->>%L)::%s'
                     END,
                     attname,
                     format_type(atttypid, atttypmod)),
                   (SELECT pg_get_expr(adbin, adrelid) FROM pg_attrdef WHERE adrelid = attrelid AND adnum = attnum)),
                 ', ' ORDER BY attnum)
             FROM pg_attribute
             WHERE attrelid = '{escaped_schema}.outbox'::regclass
               AND attnum > 0
               AND NOT attisdropped
               AND attgenerated = ''
               AND attname NOT IN ('txid', 'bin')"
        );

        let row = self.admin.one("read the outbox's columns", &list_columns, &Parameters::default()).await?;
        Ok(RestoredColumns { names: row.get(0), values: row.get(1) })
    }

    /// The batch of ids after `above`, which is limited by the number of events and by their stored size.
    async fn next_batch(&self, above: i64) -> Result<Option<IdRange>, SourceError> {
        let find_end = format!(
            "SELECT max(id)
             FROM (
               SELECT id, sum(pg_column_size(line)) OVER (ORDER BY id) - pg_column_size(line) AS before
               FROM recalled
               WHERE id > $1
               ORDER BY id
               LIMIT {PIECE}
             ) p
             WHERE before < {BATCH_BYTES}"
        );

        let query = async { self.admin.session.query_one(&find_end, &[&above]).await };
        let end: Option<i64> = with_timeout(STATEMENT_TIMEOUT, "find the next archived events", query).await?.get(0);
        Ok(end.map(|up_to| IdRange { above, up_to }))
    }

    /// Gives the open transaction of `to` a table `recalled` with the batch's rows.
    async fn copy_batch(&self, to: &AdminSession, batch: IdRange) -> Result<(), SourceError> {
        const ACTION: &str = "copy archived events";

        let IdRange { above, up_to } = batch;
        let read_rows = format!(
            "SELECT convert_to(r::text, current_setting('client_encoding'))
             FROM recalled r
             WHERE id > {above} AND id <= {up_to}"
        );
        let rows = self.admin.rows(ACTION, &read_rows, &Parameters::default()).await?;

        let mut values = Parameters::default();
        let rows = values.add(Vec::from_iter(rows.iter().map(|row| row.get::<_, Vec<u8>>(0))));
        let insert_rows = format!(
            "INSERT INTO recalled
             SELECT (copied.r).*
             FROM (
               SELECT convert_from(bytes, current_setting('client_encoding'))::recalled AS r
               FROM unnest({rows}::bytea[]) bytes
               OFFSET 0
             ) copied"
        );

        create_recalled(to).await?;
        to.execute(ACTION, &insert_rows, &values).await.map(drop)
    }

    /// The events of the batch that the target stream may send.
    async fn replayable_events(&self, admin: &AdminSession, batch: IdRange) -> Result<Vec<ReplayEvent>, SourceError> {
        let owns_id = self.owns_id_sql();
        let discarded = self.discarded_sql();
        let select_events = format!(
            "SELECT r.id,
               r.line->>'aggregate_type' AS aggregate_type,
               r.line->>'aggregate_id' AS aggregate_id,
               'published' AS state
             FROM recalled r
             WHERE r.id > $1 AND r.id <= $2
               AND {owns_id}
               AND NOT {discarded}
             ORDER BY r.id"
        );

        let query = async { admin.session.query(&select_events, &[&batch.above, &batch.up_to]).await };
        let rows = with_timeout(STATEMENT_TIMEOUT, "select archived events", query).await?;
        Ok(rows.iter().map(ReplayEvent::from_row).collect())
    }

    /// Copies the batch's events to `outbox_kept`. An event that is already in the outbox is sent from there. A
    /// concurrent replay may be restoring the same events.
    ///
    /// Bin -1 is `outbox_kept`, and txid 0 marks a restored event, which the trigger `guard` accepts. A line without an
    /// `event_type` is a stub from `load_kept`, which has nothing to restore.
    async fn restore_events(
        &self,
        admin: &AdminSession,
        batch: IdRange,
        columns: &RestoredColumns,
    ) -> Result<(), SourceError> {
        let schema = &self.admin.schema;
        let RestoredColumns { names, values } = columns;
        let owns_id = self.owns_id_sql();
        let discarded = self.discarded_sql();
        let insert_events = format!(
            "INSERT INTO {schema}.outbox_kept (txid, bin, {names}) OVERRIDING SYSTEM VALUE
             SELECT '0', -1, {values}
             FROM recalled r
             WHERE r.id > $1 AND r.id <= $2
               AND {owns_id}
               AND NOT {discarded}
               AND r.line->>'event_type' IS NOT NULL
               AND NOT EXISTS (SELECT FROM {schema}.outbox o WHERE o.id = r.id)
             ON CONFLICT DO NOTHING"
        );

        let insert = async { admin.session.execute(&insert_events, &[&batch.above, &batch.up_to]).await };
        with_timeout(STATEMENT_TIMEOUT, "restore archived events", insert).await.map(drop)
    }

    /// A restored event stays discarded in the streams that had discarded it.
    async fn restore_discards(&self, admin: &AdminSession, events: &[ReplayEvent]) -> Result<(), SourceError> {
        let schema = &self.admin.schema;
        let insert_discards = format!(
            "INSERT INTO {schema}.held (
               stream, id, shard, key, aggregate_type, aggregate_id, event_id, event_type, event_created_at, state)
             SELECT l.stream, o.id, l.shard, u.key, o.aggregate_type, o.aggregate_id, o.event_id, o.event_type,
               o.created_at, 'discarded'
             FROM unnest($1::bigint[], $2::bigint[]) u (id, key)
             JOIN recalled r ON r.id = u.id
             JOIN {schema}.outbox_kept o ON o.id = u.id AND o.event_id = r.event_id
             JOIN {schema}.lease l
               ON (r.line->'discarded')::jsonb ? l.stream
               AND {schema}.slot(o.aggregate_type, o.aggregate_id) % l.shards = l.shard
             ON CONFLICT DO NOTHING"
        );
        let ids: Vec<i64> = events.iter().map(|event| event.id).collect();
        let keys: Vec<i64> = events.iter().map(ReplayEvent::key).collect();

        let insert = async { admin.session.execute(&insert_discards, &[&ids, &keys]).await };
        with_timeout(STATEMENT_TIMEOUT, "restore the state of discarded events", insert).await.map(drop)
    }
}

/// On a shared session, the caller must have begun a transaction, with which the table ends.
async fn create_recalled(admin: &AdminSession) -> Result<(), SourceError> {
    let on_commit = if admin.session.is_shared() { "DROP" } else { "PRESERVE ROWS" };
    let create_table = format!(
        "CREATE TEMP TABLE recalled (event_id uuid PRIMARY KEY, id bigint, created_at timestamptz, line json)
         ON COMMIT {on_commit};
         CREATE INDEX ON recalled (id)"
    );
    with_timeout(STATEMENT_TIMEOUT, "prepare the archive replay", admin.session.batch_execute(&create_table)).await
}

/// Runs file access on the blocking thread pool.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("reading the archive does not panic")
}
