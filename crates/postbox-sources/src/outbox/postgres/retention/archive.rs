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
use tokio_postgres::Row;

/// Events in one page.
const PAGE: i64 = 1_000;
/// Bytes compressed at once. The server cuts longer lines into pieces of this size, so no event is in memory whole.
const BYTES_MAX: usize = 1 << 20;

/// Holds the advisory lock and writes archive files.
pub(super) struct Archiver {
    session: Session,
    /// On a shared session, the connection whose open transaction holds the lock. `session` cannot do
    /// that, because its reads would then block the truncation.
    lock_holder: Option<Session>,
    folder: PathBuf,
    /// The schema name, quoted.
    schema: String,
    /// The start of each file name: `database.schema`.
    file_prefix: String,
    /// The select list that converts the outbox's columns to their archived form.
    columns: String,
    /// The newest archived event of each partition, and the files. If the partition is in use, retention retries its truncation later,
    /// and this entry keeps that retry from archiving the same events again.
    written: BTreeMap<String, (String, Vec<String>)>,
}

/// SQL for the `txid` and `id` of a table's newest event, as text. Once all earlier transactions have ended, any insert
/// changes this value.
pub(super) fn newest_event_sql(table: &str) -> String {
    format!("(SELECT format('%s %s', txid, id) FROM {table} ORDER BY txid DESC, id DESC LIMIT 1)")
}

impl Archiver {
    /// Connects and takes the advisory lock. Returns `None` if another relay holds it.
    pub(super) async fn acquire(options: &PostgresOptions) -> Result<Option<Archiver>, SourceError> {
        let schema = quote(&options.schema);
        let folder = options.archive.clone().expect("an archive is configured");
        let session = connect(&options.url, Role::Admin).await?;

        // The archive's disk determines how long a page takes, so the server must not time out.
        let settings = ["TimeZone = 'UTC'", "statement_timeout = 0", "tcp_user_timeout = '5min'"];
        with_timeout(STATEMENT_TIMEOUT, "configure the session", session.set(&settings)).await?;

        let lock_holder = if session.is_shared() { Some(connect(&options.url, Role::Admin).await?) } else { None };
        let locking = try_lock(lock_holder.as_ref().unwrap_or(&session), &options.schema);
        if !with_timeout(STATEMENT_TIMEOUT, "check whether another relay archives", locking).await? {
            return Ok(None);
        }

        let describe = describe_sql(&schema);
        let action = "list the outbox's columns";
        let row = with_timeout(STATEMENT_TIMEOUT, action, session.query_one(&describe, &[&options.schema])).await?;
        let file_prefix = row.get(0);
        let columns = row.get(1);

        Ok(Some(Archiver { session, lock_holder, folder, schema, file_prefix, columns, written: BTreeMap::new() }))
    }

    /// Whether a connection, and with it the advisory lock, is lost.
    pub(super) fn is_closed(&self) -> bool {
        self.session.is_closed() || self.lock_holder.as_ref().is_some_and(|holder| holder.is_closed())
    }

    /// Archives a whole partition if the SQL condition `expired` holds. Returns its newest event, and the files.
    ///
    /// `bin` is the partition's quoted table name. The event has the form of `newest_event_sql`. The result is `None` if the
    /// partition is empty or has not expired.
    pub(super) async fn write_partition(
        &mut self,
        bin: &str,
        expired: &str,
    ) -> Result<Option<(String, Vec<String>)>, SourceError> {
        let newest_event = newest_event_sql(bin);
        let newest_if_expired = format!("SELECT {newest_event} WHERE {expired}");
        let query = self.session.query_opt(&newest_if_expired, &[]);
        let row = with_timeout(STATEMENT_TIMEOUT, "inspect a partition", query).await?;
        let Some(newest) = row.and_then(|row| row.get::<_, Option<String>>(0)) else { return Ok(None) };

        if self.written.get(bin).is_none_or(|(written, _)| *written != newest) {
            let files = self.write(bin, "true").await?;
            self.written.insert(bin.into(), (newest, files));
        }
        Ok(self.written.get(bin).cloned())
    }

    /// Archives the events `o` of a table for which the condition holds, and returns the files.
    pub(super) async fn write(&self, table: &str, condition: &str) -> Result<Vec<String>, SourceError> {
        let id_range = format!(
            "SELECT coalesce(min(id), 0), coalesce(max(id), 0)
             FROM {table} o
             WHERE {condition}"
        );
        let query = self.session.query_one(&id_range, &[]);
        let row = with_timeout(STATEMENT_TIMEOUT, "find the events to archive", query).await?;
        let first: i64 = row.get(0);
        let last: i64 = row.get(1);

        let read_page = self.page_sql(table, condition);
        let prefix = &self.file_prefix;
        let mut batch = ArchiveBatch::begin(&self.folder, &format!("{prefix}-{first:012}-{last:012}"));
        let mut read_to = first - 1;
        let mut events = 0;

        while read_to < last {
            let page_start = read_to;
            let doing = "read the events to archive";
            let query = self.session.query_raw(&read_page, [&page_start]);
            let mut rows = Box::pin(with_timeout(STATEMENT_TIMEOUT, doing, query).await?);

            let mut pieces = Vec::new();
            let mut bytes = 0;
            while let Some(row) = with_timeout(STATEMENT_TIMEOUT, doing, rows.try_next()).await? {
                let piece = Piece::read(&row);
                read_to = piece.id;
                events += u64::from(piece.is_first);
                bytes += piece.bytes.len();
                pieces.push(piece);

                if bytes >= BYTES_MAX {
                    batch = compress(batch, std::mem::take(&mut pieces)).await?;
                    bytes = 0;
                }
            }
            batch = compress(batch, pieces).await?;

            if read_to == page_start {
                break; // the remaining events were held and moved in the meantime
            }
        }

        let ended = tokio::task::spawn_blocking(|| batch.end());
        let files = ended.await.expect("writing the archive does not panic")?;
        tracing::info!(events, folder = %self.folder.display(), "archived expired events");
        Ok(files)
    }

    /// Selects the page of events after the id $1 as [`Piece`]s of JSON lines. A line also lists the streams that have
    /// discarded its event. The byte `0a` is the line's newline. `replay = 0` selects the held row of the original
    /// delivery.
    fn page_sql(&self, table: &str, condition: &str) -> String {
        let Archiver { schema, columns, .. } = self;

        format!(
            "SELECT substring(line FROM piece FOR {BYTES_MAX}), month, id, piece = 1
             FROM (
               SELECT json_send(row_to_json(r)) || '\\x0a'::bytea AS line,
                 to_char(o.created_at, 'YYYY-MM') AS month,
                 o.id
               FROM {table} o
               CROSS JOIN LATERAL (
                 SELECT {columns}, (
                   SELECT array_agg(h.stream)
                   FROM {schema}.held h
                   WHERE h.stream = ANY (ARRAY(SELECT DISTINCT stream FROM {schema}.lease))
                     AND h.id = o.id AND h.replay = 0 AND h.state = 'discarded'
                 ) AS discarded
               ) r
               WHERE o.id > $1 AND {condition}
               ORDER BY o.id
               LIMIT {PAGE}
             ) e
             CROSS JOIN LATERAL generate_series(1, length(line), {BYTES_MAX}) piece"
        )
    }
}

/// Up to `BYTES_MAX` bytes of an event's line in the archive.
struct Piece {
    bytes: Vec<u8>,
    /// The month in which the event was created, as `YYYY-MM`.
    month: String,
    id: i64,
    /// Whether the line starts with this piece.
    is_first: bool,
}

impl Piece {
    fn read(row: &Row) -> Piece {
        Piece {
            bytes: raw_columns(row).next().flatten().expect("a row is not null").to_vec(),
            month: row.get(1),
            id: row.get(2),
            is_first: row.get(3),
        }
    }
}

/// Tries to take the advisory lock for the unquoted `schema`, until the connection closes.
async fn try_lock(session: &Session, schema: &str) -> Result<bool, tokio_postgres::Error> {
    let key = format!("{LOCK_CLASS}, hashtext($1)");
    if !session.is_shared() {
        return Ok(session.query_one(&format!("SELECT pg_try_advisory_lock({key})"), &[&schema]).await?.get(0));
    }

    session.batch_execute("BEGIN").await?;
    let has_lock = session.query_one(&format!("SELECT pg_try_advisory_xact_lock({key})"), &[&schema]).await?.get(0);

    // A further statement also releases the query's snapshot, which would hold back vacuum.
    let next = if has_lock { "SET LOCAL idle_in_transaction_session_timeout = 0" } else { "ROLLBACK" };
    session.batch_execute(next).await?;
    Ok(has_lock)
}

/// Selects an [`Archiver`]'s `file_prefix` and `columns`. $1 is the unquoted schema.
///
/// JSON and arrays are stored as text and bytes as base64, so that a replay restores them exactly.
///
/// The subquery returns SQL text, such as `o.id, o.payload::text AS payload`, with one entry for each column except the
/// partition key `bin`. `%1$I` is the column's quoted name. `translate` removes the line breaks from base64.
fn describe_sql(schema: &str) -> String {
    let escaped_schema = schema.replace('\'', "''");

    format!(
        "SELECT current_database() || '.' || $1, (
           SELECT string_agg(format(
             CASE
               WHEN type = 'json' OR type LIKE '%[]' THEN 'o.%1$I::text AS %1$I'
               WHEN type = 'bytea' THEN 'translate(encode(o.%1$I, ''base64''), E''\\n'', '''') AS %1$I'
               ELSE 'o.%1$I'
             END,
             attname
           ), ', ' ORDER BY attnum)
           FROM pg_attribute
           CROSS JOIN LATERAL format_type(atttypid, NULL) type
           WHERE attrelid = '{escaped_schema}.outbox'::regclass
             AND attnum > 0 AND NOT attisdropped AND attname <> 'bin'
         )"
    )
}

/// Compresses and writes the pieces on the blocking thread pool.
async fn compress(mut batch: ArchiveBatch, pieces: Vec<Piece>) -> Result<ArchiveBatch, SourceError> {
    let writing = tokio::task::spawn_blocking(move || {
        for piece in &pieces {
            batch.append(&piece.month, &piece.bytes)?;
        }
        Ok(batch)
    });
    writing.await.expect("writing the archive does not panic")
}
