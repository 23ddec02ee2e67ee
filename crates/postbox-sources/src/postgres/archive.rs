//! What retention is about to remove goes into the archive first, by one relay at a time: it holds an advisory lock on a connection
//! of its own until the rows are gone. They are read in pages: a long statement would hold vacuum back.

use super::connect::{Role, Session, connect};
use super::error::{STATEMENT_TIMEOUT, within};
use super::migrate::literal;
use super::retention::Keeper;
use super::row::columns;
use crate::archive::Portion;
use futures_util::TryStreamExt;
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
pub(super) struct Archivist {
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
fn newest(table: &str) -> String {
    format!("(SELECT format('%s %s', txid, id) FROM {table} ORDER BY txid DESC, id DESC LIMIT 1)")
}

impl Keeper {
    /// Has a bin archived, where that is wanted. Returns the condition under which all of it is; `None`: another relay does it, or
    /// the bin is not ripe any more.
    pub(super) async fn archived(&mut self, bin: &str, ripe: &str) -> Result<Option<String>, SourceError> {
        if self.options.archive.is_none() {
            return Ok((!self.others_archive().await?).then(|| "true".into()));
        }
        let Some(archivist) = self.archivist().await? else { return Ok(None) };
        let seen = archivist.bin(bin, ripe).await?;
        Ok(seen.map(|seen| format!("{} = {}", newest(bin), literal(&seen))))
    }

    /// The same for kept events; those that came from the archive are there. False: another relay archives.
    pub(super) async fn archived_kept(&mut self, ids: &str) -> Result<bool, SourceError> {
        if self.options.archive.is_none() {
            return Ok(!self.others_archive().await?);
        }
        let kept = format!("{}.outbox_kept", self.schema);
        let Some(archivist) = self.archivist().await? else { return Ok(false) };
        archivist.write(&kept, &format!("o.id = ANY ('{ids}'::bigint[]) AND o.txid <> '0'")).await?;
        Ok(true)
    }

    /// A relay at work for another stream or shard was told to archive, and this one was not: removing is the other's.
    async fn others_archive(&self) -> Result<bool, SourceError> {
        let sql = format!("SELECT EXISTS (SELECT FROM {}.lease WHERE archives)", self.schema);
        Ok(self.ask("ask whether another relay archives", &sql).await?.get(0))
    }

    async fn archivist(&mut self) -> Result<Option<&mut Archivist>, SourceError> {
        if self.archivist.as_ref().is_none_or(|archivist| archivist.session.is_closed()) {
            self.archivist = self.appoint().await?;
            self.elsewhere = self.archivist.is_none();
        }
        Ok(self.archivist.as_mut())
    }

    /// `None`: another relay archives.
    async fn appoint(&self) -> Result<Option<Archivist>, SourceError> {
        let (o, schema) = (&self.options, &self.schema);
        let folder = o.archive.clone().expect("asked where there is one");
        let session = connect(&o.url, Role::Admin, |_| ()).await?;
        // How long a page takes is the archive's to say.
        let settings = "SET TimeZone = 'UTC'; SET statement_timeout = 0; SET tcp_user_timeout = '5min'";
        within(STATEMENT_TIMEOUT, "set the session up", session.batch_execute(settings)).await?;
        // JSON and arrays as text and bytes as base64: each comes back as it was.
        let sql = format!(
            "SELECT pg_try_advisory_lock({LOCK_CLASS}, hashtext($1)), current_database() || '.' || $1, \
             (SELECT string_agg(format(CASE WHEN type = 'json' OR type LIKE '%[]' THEN 'o.%1$I::text AS %1$I' \
             WHEN type = 'bytea' THEN 'translate(encode(o.%1$I, ''base64''), E''\\n'', '''') AS %1$I' ELSE 'o.%1$I' END, attname), ', ' ORDER BY attnum) \
             FROM pg_attribute CROSS JOIN LATERAL format_type(atttypid, NULL) type WHERE attrelid = '{}.outbox'::regclass AND attnum > 0 AND NOT attisdropped AND attname <> 'bin')",
            schema.replace('\'', "''")
        );
        let asked = async { session.query_one(&sql, &[&o.schema]).await };
        let row = within(STATEMENT_TIMEOUT, "ask whether another relay archives", asked).await?;
        let (free, place, columns) = (row.get(0), row.get(1), row.get(2));
        Ok(if free {
            Some(Archivist { session, folder, schema: schema.clone(), place, columns, written: BTreeMap::new() })
        } else {
            None
        })
    }
}

impl Archivist {
    /// Archives a bin, all of it, if `ripe`. Returns its newest event.
    async fn bin(&mut self, bin: &str, ripe: &str) -> Result<Option<String>, SourceError> {
        let sql = format!("SELECT {} WHERE {ripe}", newest(bin));
        let row = within(STATEMENT_TIMEOUT, "look at a bin", self.session.query_opt(&sql, &[])).await?;
        let Some(newest) = row.and_then(|row| row.get::<_, Option<String>>(0)) else { return Ok(None) };
        if self.written.get(bin) != Some(&newest) {
            self.write(bin, "true").await?;
            self.written.insert(bin.into(), newest.clone());
        }
        Ok(Some(newest))
    }

    /// Archives the events `o` of a table for which the condition holds.
    async fn write(&self, table: &str, which: &str) -> Result<(), SourceError> {
        let schema = &self.schema;
        let sql = format!("SELECT coalesce(min(id), 0), coalesce(max(id), 0) FROM {table} o WHERE {which}");
        let row = within(STATEMENT_TIMEOUT, "find what to archive", self.session.query_one(&sql, &[])).await?;
        let (first, last): (i64, i64) = (row.get(0), row.get(1));
        let sql = format!(
            "SELECT substring(line FROM piece FOR {BYTES_MAX}), month, id, piece = 1 FROM (\
             SELECT json_send(row_to_json(r)) || '\\x0a'::bytea AS line, to_char(o.created_at, 'YYYY-MM') AS month, o.id FROM {table} o CROSS JOIN LATERAL (SELECT {}, \
             (SELECT array_agg(h.stream) FROM {schema}.held h WHERE h.stream = ANY (ARRAY(SELECT DISTINCT stream FROM {schema}.lease)) \
             AND h.id = o.id AND h.replay = 0 AND h.state = 'discarded') AS discarded) r \
             WHERE o.id > $1 AND {which} ORDER BY o.id LIMIT {PAGE}) e CROSS JOIN LATERAL generate_series(1, length(line), {BYTES_MAX}) piece",
            self.columns
        );
        let mut portion = Portion::begin(&self.folder, &format!("{}-{first:012}-{last:012}", self.place));
        let (mut at, mut events) = (first - 1, 0);
        while at < last {
            let doing = "read what to archive";
            let asked = self.session.query_raw(&sql, [&at]);
            let mut rows = Box::pin(within(STATEMENT_TIMEOUT, doing, asked).await?);
            let (mut lines, mut bytes, before) = (Vec::new(), 0, at);
            while let Some(row) = within(STATEMENT_TIMEOUT, doing, rows.try_next()).await? {
                let line = columns(&row).next().flatten().expect("a row is not null").to_vec();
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
async fn compress(mut portion: Portion, lines: Vec<(String, Vec<u8>)>) -> Result<Portion, SourceError> {
    let writing = tokio::task::spawn_blocking(move || {
        lines.iter().try_for_each(|(month, line)| portion.append(month, line)).map(|()| portion)
    });
    writing.await.expect("writing does not panic")
}
