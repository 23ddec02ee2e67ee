//! Pauses and resumes streams. Like any admin operation, the change raises the `acts` of the stream's lease.

use crate::admin::pause::PAUSE;
use crate::admin::{Pause, PauseChange};
use crate::outbox::sqlite::connection::Database;
use crate::outbox::sqlite::connection::error::{Failure, refused};
use crate::outbox::sqlite::events::{RFC3339, record, streams};
use crate::outbox::sqlite::schema::{has_operations, with_outbox};
use postbox_engine::SourceError;
use rusqlite::TransactionBehavior::Immediate;
use rusqlite::{Connection, OptionalExtension, Transaction, params};
use std::path::Path;

/// Whether an operator has paused the stream. This is never the case in a file that cannot record a pause.
pub(crate) fn is_paused(database: &Database, c: &Connection, stream: &str) -> Result<bool, Failure> {
    if !has_operations(database)? {
        return Ok(false);
    }
    let sql = database.sql("SELECT verb FROM \"postbox_pause\" WHERE stream = ?1 ORDER BY id DESC LIMIT 1");
    Ok(c.query_row(&sql, [stream], |row| row.get::<_, String>(0)).optional()?.is_some_and(|verb| verb == PAUSE))
}

/// A query for all pauses and resumptions, with the columns that [`record`] reads.
pub(crate) fn records_sql() -> String {
    format!("SELECT id, {}, verb, stream, '', 0, who, why FROM \"postbox_pause\"", RFC3339.replace('@', "at"))
}

pub(crate) async fn list(path: &Path, schema: &str) -> Result<Vec<Pause>, SourceError> {
    with_outbox(path, schema, "list the paused streams", |database, c| {
        if !has_operations(database)? {
            return Ok(Vec::new());
        }
        let sql = format!("{} WHERE id IN (SELECT max(id) FROM \"postbox_pause\" GROUP BY stream)", records_sql());
        let newest = c.prepare(&database.sql(&sql))?.query_map([], record)?.collect::<rusqlite::Result<Vec<_>>>()?;
        Ok(newest.into_iter().filter_map(Pause::after).collect())
    })
    .await
}

pub(crate) async fn set(path: &Path, schema: &str, change: &PauseChange) -> Result<Option<i64>, SourceError> {
    let change = change.clone();
    with_outbox(path, schema, "pause or resume the stream", move |database, c| {
        if change.pauses && !has_operations(database)? {
            let problem = "pausing needs version 2 of the outbox; hint: upgrade all relays, then run `postbox migrate`";
            return Err(refused(problem).into());
        }
        let tx = Transaction::new_unchecked(c, Immediate)?;
        streams(database, &tx, Some(&change.stream))?;
        if is_paused(database, &tx, &change.stream)? == change.pauses {
            return Ok(None);
        }
        // A temporary row draws the next operation number. The table itself accepts only the verbs of version 1.
        let draw = "INSERT INTO \"postbox_act\" (stream, verb, selection, who) VALUES ('', 'retry', '', '')";
        tx.execute(&database.sql(draw), [])?;
        let id = tx.last_insert_rowid();
        tx.execute(&database.sql("DELETE FROM \"postbox_act\" WHERE id = ?1"), [id])?;
        let insert =
            "INSERT INTO \"postbox_pause\" (id, stream, verb, who, why, at) VALUES (?1, ?2, ?3, ?4, ?5, {now})";
        tx.execute(&database.sql(insert), params![id, change.stream, change.verb(), change.who, change.why])?;
        tx.execute(
            &database.sql("UPDATE \"postbox_lease\" SET acts = ?1 WHERE stream = ?2"),
            params![id, change.stream],
        )?;
        tx.commit()?;
        Ok(Some(id))
    })
    .await
}
