//! Dead letters: events that failed for good, kept in the consumer's database with the reason, until somebody decides.

use crate::apply::{Early, TIMEOUT_MARGIN, Worker, said};
use crate::trouble::Trouble;
use crate::{Delivery, Error, Handler, session};
use futures_util::FutureExt;
use postbox::{DatabaseError, Inbox};
use sqlx::{AssertSqlSafe, PgPool, Row};
use std::panic::AssertUnwindSafe;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Between looks for letters that are to be applied after all.
pub(crate) const LOOK_EVERY: Duration = Duration::from_secs(2);

/// At each so many looks what the inbox need not know any more is let go whole.
pub(crate) const TIDY_AT: u32 = 30;

/// In transactions of their own, which nobody waits for. An event that is dead may come again, as one whose place was not acknowledged, and be
/// applied then: its letter goes.
pub(crate) async fn tidy<H>(worker: &Worker<H>) {
    let (schema, consumer) = (worker.consumer.inbox.quoted_schema(), worker.consumer.inbox.consumer());
    let applied = format!(
        "DELETE FROM {schema}.inbox_dead d WHERE consumer = $1
         AND (EXISTS (SELECT FROM {schema}.inbox i WHERE i.event_id = d.event_id AND i.consumer = $1)
           OR EXISTS (SELECT FROM {schema}.inbox_position p WHERE p.consumer = $1 AND p.event_id = d.event_id
             AND p.aggregate_type = d.delivery->>'aggregate_type' AND p.aggregate_id = d.delivery->>'aggregate_id'))"
    );
    let expire = format!("SELECT {schema}.inbox_expire() WHERE $1 <> ''");
    for sql in [applied, expire] {
        if let Err(error) = sqlx::query(AssertSqlSafe(sql)).bind(consumer).execute(&worker.pool).await {
            tracing::debug!(%error, "the inbox was not tidied");
        }
    }
}

/// Whether the inbox is there, before anything is read.
pub(crate) async fn check(pool: &PgPool, inbox: &Inbox) -> Result<(), DatabaseError> {
    // A database that is away now is waited for later.
    let Ok(mut tx) = pool.begin().await else { return Ok(()) };
    inbox.accept_all(&mut tx, &[]).await.map(drop)
}

pub(crate) async fn bury<H>(worker: &Worker<H>, event: &Delivery, error: &Error) -> Result<(), Error> {
    let inbox = &worker.consumer.inbox;
    let mut delivery = serde_json::to_value(event)?;
    delivery["in_order"] = worker.consumer.numbered.is_some().into();
    let sql = format!("SELECT {}.inbox_bury($1, $2::text::uuid, $3::text::json, $4, $5, $6)", inbox.quoted_schema());
    let burial = sqlx::query(AssertSqlSafe(sql)).bind(inbox.consumer()).bind(event.id.to_string());
    let burial = burial.bind(readable(delivery)).bind(&event.payload).bind(error.to_string().replace('\0', "")); // which no text of PostgreSQL holds
    burial.bind(i32::try_from(event.attempts).unwrap_or(i32::MAX)).execute(&worker.pool).await?;
    Ok(())
}

/// PostgreSQL reads no field of a JSON document with a NUL anywhere. Such a one has U+FFFD instead, and itself as a text in `exact`.
fn readable(mut delivery: serde_json::Value) -> String {
    let without_nul = |json: &str| {
        let between_backslashes = json.split(r"\\").map(|piece| piece.replace(r"\u0000", r"\ufffd"));
        between_backslashes.collect::<Vec<_>>().join(r"\\")
    };
    let exact = delivery.to_string();
    if without_nul(&exact) != exact {
        delivery["exact"] = exact.into();
    }
    without_nul(&delivery.to_string())
}

/// Each in a transaction of its own; one that fails is dead again, with what it met now.
pub(crate) async fn again<H: Handler>(worker: &Worker<H>) -> Result<(), Error> {
    let (pool, inbox) = (&worker.pool, &worker.consumer.inbox);
    let sql = format!(
        "SELECT event_id::text FROM {}.inbox_dead WHERE consumer = $1 AND again ORDER BY at, event_id",
        inbox.quoted_schema()
    );
    let ids: Vec<String> = sqlx::query_scalar(AssertSqlSafe(sql)).bind(inbox.consumer()).fetch_all(pool).await?;
    for id in ids {
        let timeout = worker.consumer.effect_timeout.saturating_add(TIMEOUT_MARGIN);
        let applied = tokio::time::timeout(timeout, AssertUnwindSafe(apply(worker, &id)).catch_unwind()).await;
        let applied = match applied {
            Ok(applied) => applied.unwrap_or_else(|panic| Err(said(&*panic).into())),
            Err(_) => Err("given up after effect_timeout".into()),
        };
        let error = match applied {
            Ok(applied) => {
                worker.consumer.counts.applied.fetch_add(applied, Relaxed);
                continue;
            }
            Err(error) if error.is::<Early>() => continue, // it stays as it is
            Err(error) => error,
        };
        if Trouble::of(&error) == Trouble::Conflict || worker.is_out(&error).await {
            return Err(error);
        }
        // Unless another member has applied it meanwhile.
        let sql = format!(
            "UPDATE {}.inbox_dead SET again = false, attempts = attempts + 1, error = $3 \
             WHERE consumer = $1 AND event_id = $2::text::uuid AND again",
            inbox.quoted_schema()
        );
        let text = error.to_string().replace('\0', "");
        sqlx::query(AssertSqlSafe(sql)).bind(inbox.consumer()).bind(&id).bind(text).execute(pool).await?;
    }
    Ok(())
}

/// Applies the event unless it was, and forgets its letter. How many were applied.
async fn apply<H: Handler>(worker: &Worker<H>, id: &str) -> Result<u64, Error> {
    let (inbox, schema) = (&worker.consumer.inbox, worker.consumer.inbox.quoted_schema());
    let mut tx = worker.pool.begin_with(AssertSqlSafe(session::begin(worker.consumer.effect_timeout))).await?;
    // Members of the group go through the letters one behind the other: their order counts.
    let sql = format!(
        "SELECT coalesce(delivery->>'exact', delivery::text), payload, attempts FROM {schema}.inbox_dead \
         WHERE consumer = $1 AND event_id = $2::text::uuid AND again FOR UPDATE"
    );
    let row = sqlx::query(AssertSqlSafe(sql)).bind(inbox.consumer()).bind(id).fetch_optional(&mut *tx).await?;
    let Some(row) = row else { return Ok(0) }; // another member had it
    let mut event: Delivery = serde_json::from_str(row.try_get(0)?)?;
    (event.id, event.payload) = (id.parse()?, row.try_get(1)?);
    event.attempts = row.try_get::<i32, _>(2)?.unsigned_abs();
    let did = worker.apply_in(&mut tx, &[&event]).await?;
    let sql = format!("DELETE FROM {schema}.inbox_dead WHERE consumer = $1 AND event_id = $2::text::uuid");
    sqlx::query(AssertSqlSafe(sql)).bind(inbox.consumer()).bind(id).execute(&mut *tx).await?;
    tx.commit().await?;
    Ok(did.applied)
}
