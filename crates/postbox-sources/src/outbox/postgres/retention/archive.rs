//! Copies expired events to the archive before retention removes them. One relay archives at a time: it holds an
//! advisory lock on a dedicated connection until the rows are removed. It reads in pages, because a long statement
//! would hold back vacuum.

use crate::outbox::postgres::options::PostgresOptions;
use crate::shared::archive::{ArchiveBatch, LOCK_CLASS};
use futures_util::TryStreamExt;
use postbox::schema::quote;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, with_timeout};
use postbox_postgres::internal::session::{Role, Session, connect};
use postbox_postgres::internal::values::raw_columns;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// Events in one page.
const PAGE: i64 = 1_000;
/// Bytes compressed at once. The server cuts longer lines into pieces of this size, so no event is in memory whole.
const BYTES_MAX: usize = 1 << 20;

/// Holds the advisory lock and writes archive files.
pub(super) struct Archiver {
    session: Session,
    folder: PathBuf,
    /// The schema name, quoted.
    schema: String,
    /// The start of each file name: `database.schema`.
    file_prefix: String,
    /// The select list that converts the outbox's columns to their archived form.
    columns: String,
    /// The newest archived event of each partition. It avoids archiving twice if the table lock has to be retried.
    written: BTreeMap<String, String>,
}

/// SQL for the `txid` and `id` of a table's newest event, as text. Once all earlier transactions have ended, any insert
/// changes this value.
pub(super) fn newest_event_sql(table: &str) -> String {
    format!("(SELECT format('%s %s', txid, id) FROM {table} ORDER BY txid DESC, id DESC LIMIT 1)")
}

impl Archiver {
    /// Connects and takes the advisory lock. Returns `None` if another relay holds it.
    pub(super) async fn acquire(o: &PostgresOptions) -> Result<Option<Archiver>, SourceError> {
        let schema = quote(&o.schema);
        let folder = o.archive.clone().expect("an archive is configured");
        let session = connect(&o.url, Role::Admin).await?;
        // The archive's disk determines how long a page takes, so the server must not time out.
        let settings = "SET TimeZone = 'UTC'; SET statement_timeout = 0; SET tcp_user_timeout = '5min'";
        with_timeout(STATEMENT_TIMEOUT, "configure the session", session.batch_execute(settings)).await?;
        // JSON and arrays are stored as text and bytes as base64, so that a replay restores them exactly.
        let sql = format!(
            "SELECT pg_try_advisory_lock({LOCK_CLASS}, hashtext($1)), current_database() || '.' || $1, \
             (SELECT string_agg(format(CASE WHEN type = 'json' OR type LIKE '%[]' THEN 'o.%1$I::text AS %1$I' \
             WHEN type = 'bytea' THEN 'translate(encode(o.%1$I, ''base64''), E''\\n'', '''') AS %1$I' ELSE 'o.%1$I' END, attname), ', ' ORDER BY attnum) \
             FROM pg_attribute CROSS JOIN LATERAL format_type(atttypid, NULL) type WHERE attrelid = '{}.outbox'::regclass AND attnum > 0 AND NOT attisdropped AND attname <> 'bin')",
            schema.replace('\'', "''")
        );
        let query = async { session.query_one(&sql, &[&o.schema]).await };
        let row = with_timeout(STATEMENT_TIMEOUT, "check whether another relay archives", query).await?;
        let (free, file_prefix, columns) = (row.get(0), row.get(1), row.get(2));
        Ok(if free {
            Some(Archiver { session, folder, schema, file_prefix, columns, written: BTreeMap::new() })
        } else {
            None
        })
    }

    /// Whether the connection, and with it the advisory lock, is lost.
    pub(super) fn is_closed(&self) -> bool {
        self.session.is_closed()
    }

    /// Archives a whole partition if the SQL condition `expired` holds. Returns its newest event.
    pub(super) async fn write_partition(&mut self, bin: &str, expired: &str) -> Result<Option<String>, SourceError> {
        let sql = format!("SELECT {} WHERE {expired}", newest_event_sql(bin));
        let row = with_timeout(STATEMENT_TIMEOUT, "inspect a partition", self.session.query_opt(&sql, &[])).await?;
        let Some(newest) = row.and_then(|row| row.get::<_, Option<String>>(0)) else { return Ok(None) };
        if self.written.get(bin) != Some(&newest) {
            self.write(bin, "true").await?;
            self.written.insert(bin.into(), newest.clone());
        }
        Ok(Some(newest))
    }

    /// Archives the events `o` of a table for which the condition holds.
    pub(super) async fn write(&self, table: &str, condition: &str) -> Result<(), SourceError> {
        let schema = &self.schema;
        let sql = format!("SELECT coalesce(min(id), 0), coalesce(max(id), 0) FROM {table} o WHERE {condition}");
        let row =
            with_timeout(STATEMENT_TIMEOUT, "find the events to archive", self.session.query_one(&sql, &[])).await?;
        let (first, last): (i64, i64) = (row.get(0), row.get(1));
        let sql = format!(
            "SELECT substring(line FROM piece FOR {BYTES_MAX}), month, id, piece = 1 FROM (\
             SELECT json_send(row_to_json(r)) || '\\x0a'::bytea AS line, to_char(o.created_at, 'YYYY-MM') AS month, o.id FROM {table} o CROSS JOIN LATERAL (SELECT {}, \
             (SELECT array_agg(h.stream) FROM {schema}.held h WHERE h.stream = ANY (ARRAY(SELECT DISTINCT stream FROM {schema}.lease)) \
             AND h.id = o.id AND h.replay = 0 AND h.state = 'discarded') AS discarded) r \
             WHERE o.id > $1 AND {condition} ORDER BY o.id LIMIT {PAGE}) e CROSS JOIN LATERAL generate_series(1, length(line), {BYTES_MAX}) piece",
            self.columns
        );
        let mut batch = ArchiveBatch::begin(&self.folder, &format!("{}-{first:012}-{last:012}", self.file_prefix));
        let (mut at, mut events) = (first - 1, 0);
        while at < last {
            let doing = "read the events to archive";
            let query = self.session.query_raw(&sql, [&at]);
            let mut rows = Box::pin(with_timeout(STATEMENT_TIMEOUT, doing, query).await?);
            let (mut lines, mut bytes, before) = (Vec::new(), 0, at);
            while let Some(row) = with_timeout(STATEMENT_TIMEOUT, doing, rows.try_next()).await? {
                let line = raw_columns(&row).next().flatten().expect("a row is not null").to_vec();
                bytes += line.len();
                lines.push((row.get(1), line));
                at = row.get(2);
                events += u64::from(row.get::<_, bool>(3));
                if bytes >= BYTES_MAX {
                    (batch, bytes) = (compress(batch, std::mem::take(&mut lines)).await?, 0);
                }
            }
            batch = compress(batch, lines).await?;
            if at == before {
                break; // the remaining events were held and moved in the meantime
            }
        }
        let ended = tokio::task::spawn_blocking(|| batch.end());
        ended.await.expect("writing the archive does not panic")?;
        tracing::info!(events, folder = %self.folder.display(), "archived expired events");
        Ok(())
    }
}

/// Compresses and writes the lines on the blocking thread pool.
async fn compress(mut batch: ArchiveBatch, lines: Vec<(String, Vec<u8>)>) -> Result<ArchiveBatch, SourceError> {
    let writing = tokio::task::spawn_blocking(move || {
        lines.iter().try_for_each(|(month, line)| batch.append(month, line)).map(|()| batch)
    });
    writing.await.expect("writing the archive does not panic")
}
