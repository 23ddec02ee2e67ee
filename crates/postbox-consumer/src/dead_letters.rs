//! Stores permanently failed events in the `inbox_dead` table, and applies those that an operator marks with
//! `inbox_retry`. Also holds the inbox's startup check and periodic cleanup.
//!
//! In this crate, a dead letter is a row of that table, not a message on a topic. Its column `again` is the mark.

use crate::error::{ErrorKind, message_of};
use crate::worker::{SequenceGap, TIMEOUT_MARGIN, Worker, panic_message};
use crate::{Delivery, Error, Handler, session};
use futures_util::FutureExt;
use postbox::{DatabaseError, Inbox};
use sqlx::{AssertSqlSafe, PgPool, Row};
use std::panic::AssertUnwindSafe;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// How often to check for dead letters that are marked for retry.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The cleanup runs about once a minute.
pub(crate) const POLLS_PER_CLEANUP: u32 = 30;

/// Deletes obsolete dead letters and expired inbox rows, in separate transactions that block no worker. A dead letter
/// is obsolete if Kafka redelivered its event, for example after a lost offset commit, and the event then succeeded.
pub(crate) async fn clean_up<H>(worker: &Worker<H>) {
    let schema = worker.consumer.inbox.quoted_schema();
    let consumer = worker.consumer.inbox.consumer();

    // A consumer that deduplicates by sequence number records its events in `inbox_position` instead of `inbox`.
    let applied = format!(
        "DELETE FROM {schema}.inbox_dead d
         WHERE consumer = $1
           AND (EXISTS (SELECT FROM {schema}.inbox i WHERE i.event_id = d.event_id AND i.consumer = $1)
             OR EXISTS (SELECT FROM {schema}.inbox_position p
                        WHERE p.consumer = $1 AND p.event_id = d.event_id
                          AND p.aggregate_type = d.delivery->>'aggregate_type'
                          AND p.aggregate_id = d.delivery->>'aggregate_id'))"
    );
    // The condition only uses up `$1`, which the loop binds for both statements.
    let expire = format!("SELECT {schema}.inbox_expire() WHERE $1 <> ''");

    for sql in [applied, expire] {
        if let Err(error) = sqlx::query(AssertSqlSafe(sql)).bind(consumer).execute(&worker.pool).await {
            tracing::debug!(%error, "inbox cleanup failed");
        }
    }
}

/// Checks at startup that the inbox is installed and writable.
pub(crate) async fn check_inbox(pool: &PgPool, inbox: &Inbox) -> Result<(), DatabaseError> {
    // An unavailable database is not a startup error: the workers wait for it.
    let Ok(mut tx) = pool.begin().await else { return Ok(()) };
    inbox.accept_all(&mut tx, &[]).await.map(drop)
}

/// Stores the event and its last error as a dead letter.
pub(crate) async fn store<H>(worker: &Worker<H>, event: &Delivery, error: &Error) -> Result<(), Error> {
    let inbox = &worker.consumer.inbox;
    let mut delivery = serde_json::to_value(event)?;
    // If the consumer applies events by sequence number, `inbox_discard` must also move the aggregate past this number.
    delivery["in_order"] = worker.consumer.numbered.is_some().into();
    // PostgreSQL text cannot contain NUL.
    let reason = message_of(error).replace('\0', "");
    let attempts = i32::try_from(event.attempts).unwrap_or(i32::MAX);

    let sql = format!("SELECT {}.inbox_bury($1, $2::text::uuid, $3::text::json, $4, $5, $6)", inbox.quoted_schema());
    sqlx::query(AssertSqlSafe(sql))
        .bind(inbox.consumer())
        .bind(event.id.to_string())
        .bind(queryable_json(delivery))
        .bind(&event.payload)
        .bind(reason)
        .bind(attempts)
        .execute(&worker.pool)
        .await?;
    Ok(())
}

/// Serializes the delivery so that SQL can query it. PostgreSQL cannot extract any field from JSON that contains a NUL,
/// so NULs become U+FFFD and the original document is stored as a string in the field `exact`.
fn queryable_json(mut delivery: serde_json::Value) -> String {
    let without_nul = |json: &str| {
        // Splitting at escaped backslashes protects a text that contains a literal backslash followed by `u0000`.
        let between_backslashes = json.split(r"\\").map(|piece| piece.replace(r"\u0000", r"\ufffd"));
        between_backslashes.collect::<Vec<_>>().join(r"\\")
    };

    let exact = delivery.to_string();
    if without_nul(&exact) != exact {
        delivery["exact"] = exact.into();
    }
    without_nul(&delivery.to_string())
}

/// Applies each marked dead letter in its own transaction. A failure clears the mark and stores the new error.
pub(crate) async fn retry_marked<H: Handler>(worker: &Worker<H>) -> Result<(), Error> {
    let pool = &worker.pool;
    let inbox = &worker.consumer.inbox;
    let sql = format!(
        "SELECT event_id::text FROM {}.inbox_dead WHERE consumer = $1 AND again ORDER BY at, event_id",
        inbox.quoted_schema()
    );
    let ids: Vec<String> = sqlx::query_scalar(AssertSqlSafe(sql)).bind(inbox.consumer()).fetch_all(pool).await?;

    for id in ids {
        // The margin lets the server's statement timeout fire first.
        let timeout = worker.consumer.effect_timeout.saturating_add(TIMEOUT_MARGIN);
        let applied = tokio::time::timeout(timeout, AssertUnwindSafe(apply(worker, &id)).catch_unwind()).await;
        let applied = match applied {
            Ok(applied) => applied.unwrap_or_else(|panic| Err(panic_message(&*panic).into())),
            Err(_) => Err("the handler exceeded effect_timeout".into()),
        };

        let error = match applied {
            Ok(applied) => {
                worker.consumer.counts.applied.fetch_add(applied, Relaxed);
                continue;
            }
            Err(error) if error.is::<SequenceGap>() => continue, // stays marked for the next poll
            Err(error) => error,
        };
        // A deadlock, a serialization failure or an outage is not the event's fault, so it stays marked and uses no attempt.
        if ErrorKind::of(&error) == ErrorKind::Conflict || worker.is_outage(&error).await {
            return Err(error);
        }

        // Updates no row if another group member has applied the event in the meantime.
        let sql = format!(
            "UPDATE {}.inbox_dead \
             SET again = false, attempts = attempts + 1, error = $3 \
             WHERE consumer = $1 AND event_id = $2::text::uuid AND again",
            inbox.quoted_schema()
        );
        let text = message_of(&error).replace('\0', "");
        sqlx::query(AssertSqlSafe(sql)).bind(inbox.consumer()).bind(&id).bind(text).execute(pool).await?;
    }
    Ok(())
}

/// Applies the event unless it is a duplicate, and deletes the dead letter. Returns the number of events applied.
async fn apply<H: Handler>(worker: &Worker<H>, id: &str) -> Result<u64, Error> {
    let inbox = &worker.consumer.inbox;
    let schema = inbox.quoted_schema();
    let mut tx = worker.pool.begin_with(AssertSqlSafe(session::begin(worker.consumer.effect_timeout))).await?;

    // No SKIP LOCKED: group members must wait for each other to keep the dead letters in order.
    let sql = format!(
        "SELECT coalesce(delivery->>'exact', delivery::text), payload, attempts \
         FROM {schema}.inbox_dead \
         WHERE consumer = $1 AND event_id = $2::text::uuid AND again \
         FOR UPDATE"
    );
    let row = sqlx::query(AssertSqlSafe(sql)).bind(inbox.consumer()).bind(id).fetch_optional(&mut *tx).await?;
    let Some(row) = row else { return Ok(0) }; // another member has handled it

    let mut event: Delivery = serde_json::from_str(row.try_get(0)?)?;
    event.id = id.parse()?;
    event.payload = row.try_get(1)?;
    event.attempts = row.try_get::<i32, _>(2)?.unsigned_abs();
    let outcome = worker.apply_in(&mut tx, &[&event]).await?;

    let sql = format!("DELETE FROM {schema}.inbox_dead WHERE consumer = $1 AND event_id = $2::text::uuid");
    sqlx::query(AssertSqlSafe(sql)).bind(inbox.consumer()).bind(id).execute(&mut *tx).await?;
    tx.commit().await?;
    Ok(outcome.applied)
}
