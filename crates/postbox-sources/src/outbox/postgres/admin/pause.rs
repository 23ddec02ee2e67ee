//! Pauses and resumes streams. Like any admin operation, the change locks the stream's leases and raises their `acts`.

use super::events::record;
use super::pool::Pool;
use super::session::rfc3339;
use crate::admin::{Pause, PauseChange};
use crate::db::postgres::migrate;
use crate::outbox::postgres::state::lease;
use postbox::schema::quote;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, refused, with_timeout};
use postbox_postgres::internal::session::Session;

/// The first version of the outbox whose log accepts the verbs.
const VERSION_MIN: i32 = 4;

pub(super) async fn list(pool: &Pool) -> Result<Vec<Pause>, SourceError> {
    let session = pool.borrow().await?;
    let pauses = pauses(&session, &pool.schema).await?;
    pool.give_back(session);
    Ok(pauses)
}

async fn pauses(session: &Session, schema: &str) -> Result<Vec<Pause>, SourceError> {
    let sql = format!(
        "SELECT DISTINCT ON (stream) id, {}, verb, stream, selection, events, who, why FROM {}.act \
         WHERE verb IN ('pause', 'resume') ORDER BY stream, id DESC",
        rfc3339("at"),
        quote(schema)
    );
    let rows = with_timeout(STATEMENT_TIMEOUT, "list the paused streams", session.query(&sql, &[])).await?;
    Ok(rows.iter().map(record).filter_map(Pause::after).collect())
}

/// After an error the connection closes, which rolls the transaction back.
pub(super) async fn set(pool: &Pool, change: &PauseChange) -> Result<Option<i64>, SourceError> {
    let (session, schema, stream) = (pool.verified().await?, quote(&pool.schema), &change.stream);
    if change.pauses && migrate::version(&session, &pool.schema).await? < VERSION_MIN {
        return Err(refused(format!(
            "pausing needs version {VERSION_MIN} of the outbox; hint: upgrade all relays, then run `postbox migrate`"
        )));
    }
    let action = "pause or resume the stream";
    with_timeout(STATEMENT_TIMEOUT, action, session.batch_execute("BEGIN")).await?;
    let lock = format!("SELECT FROM {schema}.lease WHERE stream = $1 ORDER BY shard FOR UPDATE");
    if with_timeout(STATEMENT_TIMEOUT, action, session.query(&lock, &[stream])).await?.is_empty() {
        return Err(refused(format!("stream {stream} does not exist; hint: `postbox status` lists the streams")));
    }
    let mut id = None;
    if lease::is_paused(&session, &pool.schema, stream).await? != change.pauses {
        let sql = format!(
            "WITH act AS (INSERT INTO {schema}.act (stream, verb, selection, who, why) VALUES ($1, $2, '', $3, $4) RETURNING id), \
             lease AS (UPDATE {schema}.lease SET acts = (SELECT id FROM act) WHERE stream = $1) SELECT id FROM act"
        );
        let recording = async { session.query_one(&sql, &[stream, &change.verb(), &change.who, &change.why]).await };
        id = Some(with_timeout(STATEMENT_TIMEOUT, action, recording).await?.get(0));
    }
    with_timeout(STATEMENT_TIMEOUT, action, session.batch_execute("COMMIT")).await?;
    pool.release(session);
    Ok(id)
}
