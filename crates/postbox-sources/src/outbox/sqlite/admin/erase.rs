//! Erases one aggregate from the outbox, its held rows and its archive.

use crate::admin::erasure::{Erased, Erasure, FINISHED_SQL};
use crate::outbox::sqlite::connection::Database;
use crate::outbox::sqlite::connection::error::Failure;
use crate::outbox::sqlite::events::{Parameters, state_in};
use crate::outbox::sqlite::retention::archive::file_prefix;
use crate::outbox::sqlite::schema::with_outbox;
use crate::shared::archive;
use postbox_engine::SourceError;
use rusqlite::TransactionBehavior::Immediate;
use rusqlite::{Connection, Transaction, params, params_from_iter};
use std::path::Path;

pub(crate) async fn erase(path: &Path, schema: &str, erasure: &Erasure) -> Result<Erased, SourceError> {
    let erasure = erasure.clone();
    with_outbox(path, schema, "erase the events", move |database, c| {
        let archives = "SELECT EXISTS (SELECT 1 FROM \"postbox_lease\" WHERE archives)";
        erasure.require_archive(c.query_row(&database.sql(archives), [], |row| row.get(0))?)?;
        let mut found = Erased {
            events: select(database, c, &erasure)?,
            unpublished: unpublished(database, c)?,
            archived: archive::erase::count(&erasure, &file_prefix(database))?,
            // `VACUUM` would block the application, and can change the rowids of its tables.
            out_of_reach: Some("old copies of rows in the file's unused space, until you run VACUUM".into()),
            ..Erased::default()
        };
        if erasure.proceeds(&found)? {
            found.record = Some(delete(database, c, &erasure, &found)?);
        }
        if !erasure.is_preview {
            archive::erase::erase(&erasure, &file_prefix(database))?;
        }
        Ok(found)
    })
    .await
}

/// Lists the aggregate's ids in a temporary table. This may read the whole outbox, so it takes no write lock.
fn select(database: &Database, c: &Connection, erasure: &Erasure) -> Result<u64, Failure> {
    let mut values = Parameters::default();
    let condition = erasure.condition(|kind, id| {
        format!("aggregate_type = {} AND aggregate_id = {}", values.add(kind.to_owned()), values.add(id.to_owned()))
    });
    c.execute_batch("CREATE TEMP TABLE erased (id INTEGER PRIMARY KEY)")?;
    let sql = format!("INSERT INTO temp.erased SELECT id FROM \"postbox_outbox\" WHERE {condition}");
    Ok(c.execute(&database.sql(&sql), params_from_iter(values.0))? as u64)
}

/// The events that any stream has yet to send, for the first time, as a replay or as a dead letter.
fn unpublished(database: &Database, c: &Connection) -> Result<u64, Failure> {
    let sql = format!(
        "SELECT count(*) FROM temp.erased o
         WHERE NOT EXISTS (SELECT 1 FROM \"postbox_lease\")
           OR EXISTS (SELECT 1 FROM \"postbox_lease\" l WHERE {} NOT IN {FINISHED_SQL} OR EXISTS (
             SELECT 1 FROM \"postbox_held\" r WHERE r.stream = l.stream AND r.id = o.id \
             AND r.state NOT IN {FINISHED_SQL}))",
        state_in("l.stream")
    );
    Ok(c.query_row(&database.sql(&sql), [], |row| row.get::<_, i64>(0))?.unsigned_abs())
}

/// Returns the id of the log record.
fn delete(database: &Database, c: &Connection, erasure: &Erasure, found: &Erased) -> Result<i64, Failure> {
    c.execute_batch("PRAGMA secure_delete = ON")?; // overwrites the freed pages
    let tx = Transaction::new_unchecked(c, Immediate)?;
    // An operator may have queued a replay since the count.
    let unpublished = unpublished(database, &tx)?;
    erasure.proceeds(&Erased { unpublished, ..found.clone() })?;
    // A new epoch makes a relay drop the events that it has already read. It keeps other relays out until the lease ends.
    tx.execute_batch(&database.sql(&format!(
        "DELETE FROM \"postbox_held\" WHERE id IN temp.erased;
         DELETE FROM \"postbox_outbox\" WHERE id IN temp.erased;
         UPDATE \"postbox_lease\" SET epoch = epoch + 1 WHERE owner IS NOT NULL AND {unpublished} > 0"
    )))?;
    let record = "INSERT INTO \"postbox_act\" (stream, verb, selection, events, who, why)
                  SELECT coalesce(min(stream), ''), 'discard', ?1, ?2, ?3, ?4 FROM \"postbox_lease\"";
    let events = (found.events + found.archived).cast_signed();
    tx.execute(&database.sql(record), params![erasure.words(), events, erasure.who, erasure.why])?;
    let id = tx.last_insert_rowid();
    tx.commit()?;
    // The write-ahead log has older copies of the pages. A reader can keep it from being emptied, which is no error.
    c.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()))?;
    Ok(id)
}
