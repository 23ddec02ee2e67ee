//! Turns unpublished events into held rows. `rebase` and `reshard` do this before they move a cursor past such events.

use postbox_engine::{SourceError, key_of};
use postbox_postgres::internal::error::failed;
use postbox_postgres::internal::values::lossy_text;
use tokio_postgres::{Row, Transaction};

/// Held rows inserted per statement.
const INSERT_ROWS_MAX: usize = 10_000;

/// An event that a stream has not passed.
pub(super) struct PendingEvent {
    id: i64,
    aggregate_type: String,
    aggregate_id: String,
}

impl PendingEvent {
    /// Reads the columns `id`, `aggregate_type` and `aggregate_id`.
    pub(super) fn from_row(row: &Row) -> PendingEvent {
        PendingEvent {
            id: row.get("id"),
            aggregate_type: lossy_text(row, "aggregate_type"),
            aggregate_id: lossy_text(row, "aggregate_id"),
        }
    }

    /// The engine's ordering key, a hash of the aggregate, as the signed number that `held.key` stores.
    fn key(&self) -> i64 {
        key_of(&self.aggregate_type, &self.aggregate_id).cast_signed()
    }
}

/// Inserts held rows for unpublished events that a stream's cursor is about to skip. They are delivered before all
/// newer events of their keys. `schema` is quoted. The rows get shard 0, so the caller must then set their shard.
/// `relay` is stored as the relay that last changed them; callers pass the name of their command.
pub(super) async fn hold_pending(
    tx: &Transaction<'_>,
    schema: &str,
    stream: &str,
    pending: &[PendingEvent],
    relay: &str,
) -> Result<(), SourceError> {
    let insert_held = format!(
        "INSERT INTO {schema}.held (
           stream, id, shard, key, aggregate_type, aggregate_id, event_id, event_type, event_created_at,
           state, due_at, relay)
         SELECT $1, o.id, 0, u.key, o.aggregate_type, o.aggregate_id, o.event_id, o.event_type, o.created_at,
           CASE WHEN o.available_at > now() THEN 'delayed' ELSE 'waiting' END,
           CASE WHEN o.available_at > now() THEN o.available_at END,
           $4
         FROM unnest($2::bigint[], $3::bigint[]) u (id, key)
         JOIN {schema}.outbox o ON o.id = u.id"
    );

    for batch in pending.chunks(INSERT_ROWS_MAX) {
        let ids: Vec<i64> = batch.iter().map(|event| event.id).collect();
        let keys: Vec<i64> = batch.iter().map(PendingEvent::key).collect();
        let held = tx.execute(&insert_held, &[&stream, &ids, &keys, &relay]).await;
        held.map_err(|e| failed("hold the pending events", e))?;
    }
    Ok(())
}
