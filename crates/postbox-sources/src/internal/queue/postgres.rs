//! Stores a batch on PostgreSQL, with one unnamed statement, which also works through a pooler.

use super::inlet::distinct;
use super::{Inlet, QueueEvent};
use crate::postgres::Session;
use crate::sql::join;
use postbox_engine::SourceError;
use tokio_postgres::types::{ToSql, Type};
use uuid::Uuid;

pub(super) async fn store(
    inlet: &Inlet,
    session: &Session,
    term: Option<Uuid>,
    messages: &[QueueEvent],
) -> Result<bool, SourceError> {
    fn column<'a, T>(events: &[&'a QueueEvent], value: impl Fn(&'a QueueEvent) -> T) -> Vec<T> {
        events.iter().map(|event| value(event)).collect()
    }
    let events = distinct(messages);
    let sql = format!(
        "SELECT stored, {}
         FROM {}.queue_enqueue($1, $2, $3, $4::uuid[], $5::uuid[], $6, $7, $8, $9, $10, $11, $12, $13, $14, $15::json[], $16)
           stored",
        count_unlisted_sql(inlet, &events),
        inlet.queue.schema
    );
    let parameters: [(&(dyn ToSql + Sync), Type); 16] = [
        (&inlet.consumer, Type::TEXT),
        (&term.map(|term| term.to_string()), Type::TEXT),
        (&(messages.len() as i32), Type::INT4),
        (&column(&events, |event| event.event_id.simple().to_string()), Type::TEXT_ARRAY),
        (&column(&events, |event| event.lane().simple().to_string()), Type::TEXT_ARRAY),
        (&column(&events, |event| event.state(&inlet.policy).0), Type::TEXT_ARRAY),
        (&column(&events, |event| event.state(&inlet.policy).1), Type::TEXT_ARRAY),
        (&column(&events, |event| &*event.topic), Type::TEXT_ARRAY),
        (&column(&events, |event| &*event.event_type), Type::TEXT_ARRAY),
        (&column(&events, |event| &*event.aggregate_type), Type::TEXT_ARRAY),
        (&column(&events, |event| event.aggregate_id.as_deref().unwrap_or_default()), Type::TEXT_ARRAY),
        (&column(&events, |event| event.aggregate_seq), Type::INT8_ARRAY),
        (&column(&events, |event| event.schema_version), Type::INT4_ARRAY),
        (&column(&events, |event| &*event.content_type), Type::TEXT_ARRAY),
        (&column(&events, |event| &*event.headers), Type::TEXT_ARRAY),
        (&column(&events, |event| event.payload.as_deref()), Type::BYTEA_ARRAY),
    ];
    let row = session.scoped(&sql, session.client.query_typed_one(&sql, &parameters)).await;
    let row = row.map_err(|error| super::with_grant_hint(crate::sql::postgres_failed("store events", error)))?;
    Ok(row.get::<_, Option<i32>>(0).is_some())
}

/// Counts the unlisted events that are no duplicates. The statement's snapshot shows the inbox from before the batch.
fn count_unlisted_sql(inlet: &Inlet, events: &[&QueueEvent]) -> String {
    let schema = &inlet.queue.schema;
    let ids = join(events.iter().filter(|event| event.is_unlisted(&inlet.policy)).map(|event| event.event_id), ",");
    if ids.is_empty() {
        return "NULL".into();
    }

    format!(
        "{schema}.queue_count($1, 0, (
           SELECT count(*)
           FROM unnest('{{{ids}}}'::uuid[]) unlisted (id)
           WHERE stored IS NOT NULL
             AND NOT EXISTS (SELECT FROM {schema}.inbox i WHERE i.consumer = $1 AND i.event_id = unlisted.id)))"
    )
}
