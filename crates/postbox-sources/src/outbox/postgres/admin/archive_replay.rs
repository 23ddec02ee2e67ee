//! Replays archived events. The selected events are first loaded into a temporary table, so that they are replayed in
//! id order across all files. Each batch is then restored to `outbox_kept`, which no cursor reads, and gets `held` rows
//! in the target stream.

use super::batch::{Progress, ReplayEvent, begin_batch, commit_batch, queue_replays, replay_event};
use super::session::{AdminSession, Parameters, Rows};
use crate::admin::acts::{Act, Counts, Done, PIECE};
use crate::outbox::postgres::schema::layout::sequence_value_sql;
use crate::shared::archive::{Lines, files};
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, refused, with_timeout};
use postbox_postgres::internal::pooler::pooler_error;
use postbox_postgres::internal::values::literal;
use std::path::Path;

/// The size of one batch, which may be exceeded by one event. It is limited because each line is parsed once per
/// column.
const BATCH_BYTES: i64 = 8 << 20;

/// One replay from the archive into the stream `to`.
pub(super) struct ArchiveReplay<'a> {
    admin: AdminSession,
    act: &'a Act,
    to: String,
}

impl ArchiveReplay<'_> {
    /// Loads the selected events from the archive files of the months that the selection covers.
    pub(super) async fn load<'a>(
        admin: AdminSession,
        act: &'a Act,
        folder: &Path,
        progress: Progress<'_>,
    ) -> Result<ArchiveReplay<'a>, SourceError> {
        let (_, to) = crate::admin::acts::replay_streams(&admin.streams(None).await?, act).map_err(refused)?;
        if admin.session.is_pooled() {
            return Err(pooler_error("a replay from the archive")); // for its temporary table
        }
        let table = "CREATE TEMP TABLE recalled (event_id uuid PRIMARY KEY, id bigint, created_at timestamptz, line json); CREATE INDEX ON recalled (id)";
        with_timeout(STATEMENT_TIMEOUT, "prepare the archive replay", admin.session.batch_execute(table)).await?;
        let mut values = Parameters::default();
        let [since, until] = [act.selection.since, act.selection.until].map(|time| {
            let micros = values.add(time.map(|time| time.micros(admin.now)));
            format!("to_char(timestamp '1970-01-01' + {micros}::bigint * interval '1 microsecond', 'YYYY-MM')")
        });
        let sql = format!("SELECT current_database() || '.' || {}, {since}, {until}", values.add(admin.name.clone()));
        let row = admin.one("determine which archive months to read", &sql, &values).await?;
        let (file_prefix, since, until): (String, Option<String>, Option<String>) =
            (row.get(0), row.get(1), row.get(2));
        let (mut read, replay) = (0, ArchiveReplay { admin, act, to });
        let folder = folder.to_owned();
        for file in blocking(move || files(&folder, &file_prefix, since.as_deref(), until.as_deref())).await? {
            let mut lines = blocking(move || Lines::open(&file)).await?;
            loop {
                let (rest, chunk) = blocking(|| lines.next_chunk()).await?;
                if chunk.is_empty() {
                    break;
                }
                (lines, read) = (rest, read + chunk.len() as u64);
                replay.load_lines(chunk).await?;
                progress(read);
            }
        }
        replay.load_kept().await?;
        Ok(replay)
    }

    /// Loads the events that are not archived yet because another stream still holds them. They have left their
    /// partition, so for the target stream they count as archived.
    async fn load_kept(&self) -> Result<(), SourceError> {
        let (mut values, schema) = (Parameters::default(), &self.admin.schema);
        let conditions = self.admin.conditions(&self.act.selection, "o", Rows::Outbox, &mut values);
        let to = values.add(self.to.clone());
        let sql = format!(
            "INSERT INTO recalled SELECT o.event_id, o.id, o.created_at, json_build_object('aggregate_type', o.aggregate_type, 'aggregate_id', o.aggregate_id, \
             'discarded', CASE WHEN h.state = 'discarded' THEN json_build_array({to}) ELSE '[]' END) FROM {schema}.outbox_kept o \
             LEFT JOIN LATERAL (SELECT state FROM {schema}.held h WHERE h.stream = {to} AND h.id = o.id AND h.replay = 0 LIMIT 1) h ON true \
             WHERE {conditions} AND coalesce(h.state, 'done') IN ('done', 'discarded') ON CONFLICT DO NOTHING"
        );
        let insert = async { self.admin.session.execute(&sql, &values.all()).await };
        with_timeout(STATEMENT_TIMEOUT, "read events that another stream holds", insert).await.map(drop)
    }

    /// Inserts the selected events among `lines` into the temporary table. An event archived twice is inserted once.
    async fn load_lines(&self, lines: Vec<Vec<u8>>) -> Result<(), SourceError> {
        let mut values = Parameters::default();
        let lines = values.add(lines);
        let conditions = self.admin.conditions(&self.act.selection, "r", Rows::Outbox, &mut values);
        let sql = format!(
            "INSERT INTO recalled SELECT event_id, id, created_at, line FROM (SELECT line::json, (line::json->>'event_id')::uuid AS event_id, (line::json->>'id')::bigint AS id, \
             (line::json->>'headers')::jsonb AS headers, line::json->>'event_type' AS event_type, line::json->>'aggregate_type' AS aggregate_type, line::json->>'aggregate_id' AS aggregate_id, \
             (line::json->>'created_at')::timestamptz AS created_at FROM (SELECT convert_from(bytes, current_setting('client_encoding')) AS line FROM unnest({lines}::bytea[]) bytes OFFSET 0) l) r WHERE {conditions} ON CONFLICT DO NOTHING"
        );
        let insert = async { self.admin.session.execute(&sql, &values.all()).await };
        with_timeout(STATEMENT_TIMEOUT, "read archived events", insert).await.map(drop)
    }

    /// SQL condition: the archived event `r` still owns its id. It may not if the outbox was recreated or restored.
    fn owns_id_sql(&self) -> String {
        let schema = &self.admin.schema;
        format!(
            "r.id <= {} AND NOT EXISTS (SELECT FROM {schema}.outbox o WHERE o.id = r.id AND o.event_id <> r.event_id) \
             AND NOT EXISTS (SELECT FROM recalled x WHERE x.id = r.id AND (x.created_at, x.event_id) > (r.created_at, r.event_id))",
            sequence_value_sql(schema)
        )
    }

    /// SQL condition: the event `r` was discarded in the target stream, so it must not be sent there.
    fn discarded_sql(&self) -> String {
        format!("coalesce((r.line->'discarded')::jsonb ? {}, false)", literal(&self.to))
    }

    pub(super) async fn count(&self) -> Result<Counts, SourceError> {
        let sql = format!(
            "SELECT CASE WHEN {} THEN 'discarded' WHEN {} THEN 'published' ELSE 'of an earlier outbox' END, count(*) FROM recalled r GROUP BY 1",
            self.discarded_sql(),
            self.owns_id_sql()
        );
        let rows = self.admin.read("count archived events", &sql, &Parameters::default()).await?;
        Ok(rows.iter().map(|row| (row.get(0), row.get::<_, i64>(1).unsigned_abs())).collect())
    }

    pub(super) async fn send(&self, progress: Progress<'_>) -> Result<Done, SourceError> {
        let (admin, mut done, mut at) = (&self.admin, Done::default(), 0);
        let sql = format!(
            // A column may have been added after the event was archived.
            "SELECT string_agg(quote_ident(attname), ', ' ORDER BY attnum), string_agg(format(CASE WHEN attnotnull AND atthasdef THEN 'coalesce(%s, %s)' ELSE '%s' END, \
             format(CASE format_type(atttypid, NULL) WHEN 'bytea' THEN 'decode(r.line->>%L, ''base64'')' ELSE '(r.line->>%L)::%s' END, attname, format_type(atttypid, atttypmod)), \
             (SELECT pg_get_expr(adbin, adrelid) FROM pg_attrdef WHERE adrelid = attrelid AND adnum = attnum)), ', ' ORDER BY attnum) \
             FROM pg_attribute WHERE attrelid = '{}.outbox'::regclass AND attnum > 0 AND NOT attisdropped AND attgenerated = '' AND attname NOT IN ('txid', 'bin')",
            admin.schema.replace('\'', "''")
        );
        let row = admin.one("read the outbox's columns", &sql, &Parameters::default()).await?;
        let (names, values): (String, String) = (row.get(0), row.get(1));
        while let Some(last) = self.batch_end(at).await? {
            with_timeout(STATEMENT_TIMEOUT, "begin a transaction", admin.session.batch_execute("BEGIN")).await?;
            let sql = format!(
                "SELECT r.id, r.line->>'aggregate_type', r.line->>'aggregate_id', 'published' FROM recalled r WHERE r.id > $1 AND r.id <= $2 AND {} AND NOT {} ORDER BY r.id",
                self.owns_id_sql(),
                self.discarded_sql()
            );
            let query = async { admin.session.query(&sql, &[&at, &last]).await };
            let batch: Vec<ReplayEvent> = with_timeout(STATEMENT_TIMEOUT, "select archived events", query)
                .await?
                .iter()
                .map(replay_event)
                .collect();
            if batch.is_empty() {
                with_timeout(STATEMENT_TIMEOUT, "roll back", admin.session.batch_execute("ROLLBACK")).await?;
                at = last;
                continue;
            }
            // An event that is already in the outbox is sent from there. A concurrent replay may be restoring the same
            // events.
            let sql = format!(
                "INSERT INTO {0}.outbox_kept (txid, bin, {names}) OVERRIDING SYSTEM VALUE SELECT '0', -1, {values} FROM recalled r \
                 WHERE r.id > $1 AND r.id <= $2 AND {1} AND NOT {2} AND r.line->>'event_type' IS NOT NULL AND NOT EXISTS (SELECT FROM {0}.outbox o WHERE o.id = r.id) ON CONFLICT DO NOTHING",
                admin.schema,
                self.owns_id_sql(),
                self.discarded_sql()
            );
            let restore = async { admin.session.execute(&sql, &[&at, &last]).await };
            with_timeout(STATEMENT_TIMEOUT, "restore archived events", restore).await?;
            // A restored event stays discarded in the streams that had discarded it.
            let sql = format!(
                "INSERT INTO {0}.held (stream, id, shard, key, aggregate_type, aggregate_id, event_id, event_type, event_created_at, state) \
                 SELECT l.stream, o.id, l.shard, u.key, o.aggregate_type, o.aggregate_id, o.event_id, o.event_type, o.created_at, 'discarded' \
                 FROM unnest($1::bigint[], $2::bigint[]) u (id, key) JOIN recalled r ON r.id = u.id JOIN {0}.outbox_kept o ON o.id = u.id AND o.event_id = r.event_id \
                 JOIN {0}.lease l ON (r.line->'discarded')::jsonb ? l.stream AND {0}.slot(o.aggregate_type, o.aggregate_id) % l.shards = l.shard \
                 ON CONFLICT DO NOTHING",
                admin.schema
            );
            let (ids, keys): (Vec<i64>, Vec<i64>) = batch.iter().map(|event| (event.id, event.key())).unzip();
            let discard = async { admin.session.execute(&sql, &[&ids, &keys]).await };
            with_timeout(STATEMENT_TIMEOUT, "restore the state of discarded events", discard).await?;
            let act = begin_batch(admin, self.act, &self.to, &done).await?; // last, because it blocks relays
            let events = queue_replays(admin, self.act, &batch, &self.to, act, &done).await?;
            commit_batch(admin, &self.to, act, events, &mut done).await?;
            at = last;
            progress(done.events);
        }
        Ok(done)
    }

    /// The last id of the next batch, which is limited by the number of events and by their stored size.
    async fn batch_end(&self, at: i64) -> Result<Option<i64>, SourceError> {
        let sql = format!(
            "SELECT max(id) FROM (SELECT id, sum(pg_column_size(line)) OVER (ORDER BY id) - pg_column_size(line) AS before FROM recalled \
             WHERE id > $1 ORDER BY id LIMIT {PIECE}) p WHERE before < {BATCH_BYTES}"
        );
        let query = async { self.admin.session.query_one(&sql, &[&at]).await };
        Ok(with_timeout(STATEMENT_TIMEOUT, "find the next archived events", query).await?.get(0))
    }
}

/// Runs file access on the blocking thread pool.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("reading the archive does not panic")
}
