//! What retention is about to remove goes into the archive first, by one relay at a time: it holds an advisory lock on a connection
//! of its own until the rows are gone. They are read in pages: a long statement would hold vacuum back.

use crate::archive::ArchiveBatch;
use crate::postgres::connection::error::{STATEMENT_TIMEOUT, with_timeout};
use crate::postgres::connection::session::{Role, Session, connect};
use crate::postgres::connection::values::raw_columns;
use crate::postgres::options::PostgresOptions;
use futures_util::TryStreamExt;
use postbox::schema::quote;
use postbox_engine::SourceError;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// 'pbar' in ASCII: the namespace of the advisory lock.
const LOCK_CLASS: i32 = 0x7062_6172;
/// Events in one page.
const PAGE: i64 = 1_000;
/// Bytes compressed at once. The server cuts longer lines into pieces of this size, so no event is in memory whole.
const BYTES_MAX: usize = 1 << 20;

/// The one who archives.
pub(super) struct Archiver {
    session: Session,
    folder: PathBuf,
    /// Quoted.
    schema: String,
    /// What the names of its files begin with.
    place: String,
    /// The table's columns as an archived event has them.
    columns: String,
    /// What was written of each bin, should its lock not be had at once: its newest event.
    written: BTreeMap<String, String>,
}

/// The newest event of a table, as text. No transaction that is over when it is the newest can add another.
pub(super) fn newest_event_sql(table: &str) -> String {
    format!("(SELECT format('%s %s', txid, id) FROM {table} ORDER BY txid DESC, id DESC LIMIT 1)")
}

impl Archiver {
    /// `None`: another relay archives.
    pub(super) async fn acquire(o: &PostgresOptions) -> Result<Option<Archiver>, SourceError> {
        let schema = quote(&o.schema);
        let folder = o.archive.clone().expect("asked where there is one");
        let session = connect(&o.url, Role::Admin, |_| ()).await?;
        // How long a page takes is the archive's to say.
        let settings = "SET TimeZone = 'UTC'; SET statement_timeout = 0; SET tcp_user_timeout = '5min'";
        with_timeout(STATEMENT_TIMEOUT, "set the session up", session.batch_execute(settings)).await?;
        // JSON and arrays as text and bytes as base64: each comes back as it was.
        let sql = format!(
            "SELECT pg_try_advisory_lock({LOCK_CLASS}, hashtext($1)), current_database() || '.' || $1, \
             (SELECT string_agg(format(CASE WHEN type = 'json' OR type LIKE '%[]' THEN 'o.%1$I::text AS %1$I' \
             WHEN type = 'bytea' THEN 'translate(encode(o.%1$I, ''base64''), E''\\n'', '''') AS %1$I' ELSE 'o.%1$I' END, attname), ', ' ORDER BY attnum) \
             FROM pg_attribute CROSS JOIN LATERAL format_type(atttypid, NULL) type WHERE attrelid = '{}.outbox'::regclass AND attnum > 0 AND NOT attisdropped AND attname <> 'bin')",
            schema.replace('\'', "''")
        );
        let asked = async { session.query_one(&sql, &[&o.schema]).await };
        let row = with_timeout(STATEMENT_TIMEOUT, "ask whether another relay archives", asked).await?;
        let (free, place, columns) = (row.get(0), row.get(1), row.get(2));
        Ok(if free {
            Some(Archiver { session, folder, schema, place, columns, written: BTreeMap::new() })
        } else {
            None
        })
    }

    /// Whether the connection, and with it the advisory lock, is lost.
    pub(super) fn is_closed(&self) -> bool {
        self.session.is_closed()
    }

    /// Archives a bin, all of it, if `ripe`. Returns its newest event.
    pub(super) async fn write_partition(&mut self, bin: &str, ripe: &str) -> Result<Option<String>, SourceError> {
        let sql = format!("SELECT {} WHERE {ripe}", newest_event_sql(bin));
        let row = with_timeout(STATEMENT_TIMEOUT, "look at a bin", self.session.query_opt(&sql, &[])).await?;
        let Some(newest) = row.and_then(|row| row.get::<_, Option<String>>(0)) else { return Ok(None) };
        if self.written.get(bin) != Some(&newest) {
            self.write(bin, "true").await?;
            self.written.insert(bin.into(), newest.clone());
        }
        Ok(Some(newest))
    }

    /// Archives the events `o` of a table for which the condition holds.
    pub(super) async fn write(&self, table: &str, which: &str) -> Result<(), SourceError> {
        let schema = &self.schema;
        let sql = format!("SELECT coalesce(min(id), 0), coalesce(max(id), 0) FROM {table} o WHERE {which}");
        let row = with_timeout(STATEMENT_TIMEOUT, "find what to archive", self.session.query_one(&sql, &[])).await?;
        let (first, last): (i64, i64) = (row.get(0), row.get(1));
        let sql = format!(
            "SELECT substring(line FROM piece FOR {BYTES_MAX}), month, id, piece = 1 FROM (\
             SELECT json_send(row_to_json(r)) || '\\x0a'::bytea AS line, to_char(o.created_at, 'YYYY-MM') AS month, o.id FROM {table} o CROSS JOIN LATERAL (SELECT {}, \
             (SELECT array_agg(h.stream) FROM {schema}.held h WHERE h.stream = ANY (ARRAY(SELECT DISTINCT stream FROM {schema}.lease)) \
             AND h.id = o.id AND h.replay = 0 AND h.state = 'discarded') AS discarded) r \
             WHERE o.id > $1 AND {which} ORDER BY o.id LIMIT {PAGE}) e CROSS JOIN LATERAL generate_series(1, length(line), {BYTES_MAX}) piece",
            self.columns
        );
        let mut portion = ArchiveBatch::begin(&self.folder, &format!("{}-{first:012}-{last:012}", self.place));
        let (mut at, mut events) = (first - 1, 0);
        while at < last {
            let doing = "read what to archive";
            let asked = self.session.query_raw(&sql, [&at]);
            let mut rows = Box::pin(with_timeout(STATEMENT_TIMEOUT, doing, asked).await?);
            let (mut lines, mut bytes, before) = (Vec::new(), 0, at);
            while let Some(row) = with_timeout(STATEMENT_TIMEOUT, doing, rows.try_next()).await? {
                let line = raw_columns(&row).next().flatten().expect("a row is not null").to_vec();
                bytes += line.len();
                lines.push((row.get(1), line));
                at = row.get(2);
                events += u64::from(row.get::<_, bool>(3));
                if bytes >= BYTES_MAX {
                    (portion, bytes) = (compress(portion, std::mem::take(&mut lines)).await?, 0);
                }
            }
            portion = compress(portion, lines).await?;
            if at == before {
                break; // somebody held the last ones meanwhile
            }
        }
        let ended = tokio::task::spawn_blocking(|| portion.end());
        ended.await.expect("writing does not panic")?;
        tracing::info!(events, folder = %self.folder.display(), "archived events whose time is over");
        Ok(())
    }
}

/// On a thread that may wait for the disk.
async fn compress(mut portion: ArchiveBatch, lines: Vec<(String, Vec<u8>)>) -> Result<ArchiveBatch, SourceError> {
    let writing = tokio::task::spawn_blocking(move || {
        lines.iter().try_for_each(|(month, line)| portion.append(month, line)).map(|()| portion)
    });
    writing.await.expect("writing does not panic")
}
