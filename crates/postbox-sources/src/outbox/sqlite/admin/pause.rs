//! Pauses and resumes streams. Like any admin operation, the change raises the `acts` of the stream's lease.
//!
//! `acts` is the number of the stream's newest admin operation. A relay that sees a new number at a lease renewal reads
//! whether it is paused.

use crate::admin::{Pause, PauseChange};
use crate::outbox::sqlite::connection::Database;
use crate::outbox::sqlite::connection::error::Failure;
use crate::outbox::sqlite::events::{record, rfc3339_sql};
use crate::outbox::sqlite::schema::with_outbox;
use crate::outbox::sqlite::selection::streams;
use postbox_db::internal::admin::pause::PAUSE;
use postbox_engine::SourceError;
use rusqlite::TransactionBehavior::Immediate;
use rusqlite::{Connection, OptionalExtension, Transaction, params};
use std::path::Path;

/// Whether an operator has paused the stream.
pub(crate) fn is_paused(database: &Database, connection: &Connection, stream: &str) -> Result<bool, Failure> {
    let select_last_verb = database.sql(
        r#"SELECT verb
        FROM "postbox_pause"
        WHERE stream = ?1
        ORDER BY id DESC
        LIMIT 1"#,
    );
    let last_verb: Option<String> = connection.query_row(&select_last_verb, [stream], |row| row.get(0)).optional()?;
    Ok(last_verb.is_some_and(|verb| verb == PAUSE))
}

/// A query for all pauses and resumptions, with the columns that [`record`] reads.
pub(crate) fn records_sql() -> String {
    let at = rfc3339_sql("at");
    format!(
        r#"SELECT id, {at} AS at, verb, stream, '' AS selection, 0 AS events, who, why
        FROM "postbox_pause""#
    )
}

/// The streams whose newest record is a pause.
pub(crate) async fn list(path: &Path, schema: &str) -> Result<Vec<Pause>, SourceError> {
    with_outbox(path, schema, "list the paused streams", |database, connection| {
        let records = records_sql();
        let select_newest = format!(
            r#"{records}
            WHERE id IN (SELECT max(id) FROM "postbox_pause" GROUP BY stream)"#
        );
        let mut statement = connection.prepare(&database.sql(&select_newest))?;
        let newest = statement.query_map([], record)?.collect::<rusqlite::Result<Vec<_>>>()?;
        Ok(newest.into_iter().filter_map(Pause::after).collect())
    })
    .await
}

/// Returns the operation's number, or `None` if the stream is already in the requested state.
pub(crate) async fn set(path: &Path, schema: &str, change: &PauseChange) -> Result<Option<i64>, SourceError> {
    let change = change.clone();
    with_outbox(path, schema, "pause or resume the stream", move |database, connection| {
        let tx = Transaction::new_unchecked(connection, Immediate)?;
        streams(database, &tx, Some(&change.stream))?; // refuses an unknown stream
        if is_paused(database, &tx, &change.stream)? == change.pauses {
            return Ok(None);
        }

        let id = draw_operation_number(database, &tx)?;
        let insert_pause = r#"INSERT INTO "postbox_pause" (id, stream, verb, who, why, at)
            VALUES (?1, ?2, ?3, ?4, ?5, {now})"#;
        tx.execute(&database.sql(insert_pause), params![id, change.stream, change.verb(), change.who, change.why])?;

        let notify_relay = r#"UPDATE "postbox_lease" SET acts = ?1 WHERE stream = ?2"#;
        tx.execute(&database.sql(notify_relay), params![id, change.stream])?;

        tx.commit()?;
        Ok(Some(id))
    })
    .await
}

/// Draws the next operation number from the sequence of `postbox_act`, by inserting and deleting a row. That table's
/// CHECK allows no verb `pause`, so the row says `retry`.
fn draw_operation_number(database: &Database, connection: &Connection) -> Result<i64, Failure> {
    let insert_placeholder = r#"INSERT INTO "postbox_act" (stream, verb, selection, who)
        VALUES ('', 'retry', '', '')"#;
    connection.execute(&database.sql(insert_placeholder), [])?;
    let id = connection.last_insert_rowid();

    connection.execute(&database.sql(r#"DELETE FROM "postbox_act" WHERE id = ?1"#), [id])?;
    Ok(id)
}
