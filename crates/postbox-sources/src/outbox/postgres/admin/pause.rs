//! Pauses and resumes streams. Like any admin operation, the change locks the stream's leases and raises their `acts`.
//!
//! The table `act` is the log of admin operations, and a stream's newest `pause` or `resume` row there decides its
//! state. `lease.acts` has the id of the stream's newest operation, so a relay notices the change when it renews its
//! lease.

use super::batch::lock_leases_sql;
use super::events::record;
use super::pool::Pool;
use super::session::rfc3339;
use crate::admin::{Pause, PauseChange};
use crate::outbox::postgres::state::lease;
use postbox::schema::quote;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, refused, with_timeout};
use postbox_postgres::internal::session::Session;

const ACTION: &str = "pause or resume the stream";

/// The streams that are paused now.
pub(super) async fn list(pool: &Pool) -> Result<Vec<Pause>, SourceError> {
    let session = pool.borrow().await?;
    let pauses = pauses(&session, &pool.schema).await?;
    pool.give_back(session);
    Ok(pauses)
}

async fn pauses(session: &Session, schema: &str) -> Result<Vec<Pause>, SourceError> {
    let schema = quote(schema);
    let at = rfc3339("at");
    let newest_changes = format!(
        "SELECT DISTINCT ON (stream) id, {at} AS at, verb, stream, selection, events, who, why
         FROM {schema}.act
         WHERE verb IN ('pause', 'resume')
         ORDER BY stream, id DESC"
    );

    let rows = with_timeout(STATEMENT_TIMEOUT, "list the paused streams", session.query(&newest_changes, &[])).await?;
    Ok(rows.iter().map(record).filter_map(Pause::after).collect())
}

/// Returns the id of the log record, or `None` if the stream was in that state already. After an error the connection
/// closes, which rolls the transaction back.
pub(super) async fn set(pool: &Pool, change: &PauseChange) -> Result<Option<i64>, SourceError> {
    let session = pool.verified().await?;

    let schema = quote(&pool.schema);
    let stream = &change.stream;
    with_timeout(STATEMENT_TIMEOUT, ACTION, session.batch_execute("BEGIN")).await?;
    let leases = with_timeout(STATEMENT_TIMEOUT, ACTION, session.query(&lock_leases_sql(&schema), &[stream])).await?;
    if leases.is_empty() {
        return Err(refused(format!("stream {stream} does not exist; hint: `postbox status` lists the streams")));
    }

    let mut record_id = None;
    if lease::is_paused(&session, &pool.schema, stream).await? != change.pauses {
        record_id = Some(record_change(&session, &schema, change).await?);
    }

    with_timeout(STATEMENT_TIMEOUT, ACTION, session.batch_execute("COMMIT")).await?;
    pool.release(session);
    Ok(record_id)
}

/// Logs the change, and signals it to relays through the lease rows. Returns the id of the record.
async fn record_change(session: &Session, schema: &str, change: &PauseChange) -> Result<i64, SourceError> {
    let insert_record = format!(
        "WITH act AS (
           INSERT INTO {schema}.act (stream, verb, selection, who, why)
           VALUES ($1, $2, '', $3, $4)
           RETURNING id
         ), lease AS (
           UPDATE {schema}.lease
           SET acts = (SELECT id FROM act)
           WHERE stream = $1
         )
         SELECT id FROM act"
    );

    let recording =
        async { session.query_one(&insert_record, &[&change.stream, &change.verb(), &change.who, &change.why]).await };
    Ok(with_timeout(STATEMENT_TIMEOUT, ACTION, recording).await?.get(0))
}
