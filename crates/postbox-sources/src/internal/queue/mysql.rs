//! Stores a batch on MySQL and MariaDB, which have no arrays. It does what `queue_enqueue` does on PostgreSQL.

use super::inlet::distinct;
use super::{Inlet, QueueEvent};
use crate::error::refused;
use crate::sql::{Dialect, join};
use postbox_engine::SourceError;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use uuid::Uuid;

const ACTION: &str = "store events";
const SQL: Dialect = Dialect::MySql;
/// Workers wait for each transaction, so it stays short.
const EVENTS_MAX: usize = 1_000;
const STATEMENT_BYTES: usize = 1 << 20;

pub(super) async fn store(inlet: &Inlet, term: Option<Uuid>, events: &[QueueEvent]) -> Result<bool, SourceError> {
    for part in events.chunks(EVENTS_MAX) {
        if !store_part(inlet, term, part).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

async fn store_part(inlet: &Inlet, term: Option<Uuid>, messages: &[QueueEvent]) -> Result<bool, SourceError> {
    let (queue, schema, name) = (&inlet.queue, &inlet.queue.schema, inlet.name());
    let mut events = distinct(messages);
    let fence = term.map(|term| format!(" AND term = '{term}'")).unwrap_or_default();
    let sql = format!(
        "BEGIN;
         SELECT NULL, last_id, @@max_allowed_packet FROM {schema}.queue_receiver WHERE consumer = {name}{fence} FOR UPDATE;
         SELECT hex(event_id) FROM {schema}.inbox WHERE consumer = {name} AND event_id IN ({})",
        join(events.iter().map(|event| queue.uuid_sql(event.event_id)), ",")
    );
    let rows = inlet.connection.query(ACTION, sql).await?;
    let Some(receiver) = rows.first().filter(|row| row.optional_text(0).is_none()) else {
        return inlet.connection.query(ACTION, "ROLLBACK".into()).await.map(|_| false);
    };
    let known: HashSet<Uuid> = rows[1..].iter().filter_map(|row| row.text(0).parse().ok()).collect();
    events.retain(|event| !known.contains(&event.event_id));
    let statements = statements(inlet, &events, messages.len(), receiver.int(1));
    if let Some(bytes) = statements.iter().map(String::len).max().filter(|bytes| *bytes as i64 >= receiver.int(2)) {
        inlet.connection.query(ACTION, "ROLLBACK".into()).await?;
        return Err(refused(format!(
            "a message needs a statement of {bytes} bytes, and stays in the broker; hint: raise the server's \
             max_allowed_packet above that"
        )));
    }
    inlet.connection.batch(ACTION, statements).await.map(|_| true)
}

/// The rest of the transaction, for events that are new.
fn statements(inlet: &Inlet, events: &[&QueueEvent], messages: usize, last_id: i64) -> Vec<String> {
    let (queue, schema, name) = (&inlet.queue, &inlet.queue.schema, inlet.name());
    let (mut rows, mut heads, mut early) = (Vec::new(), BTreeMap::new(), BTreeSet::new());
    for (event, id) in events.iter().zip(last_id + 1..) {
        let (lane, (state, error)) = (queue.uuid_sql(event.lane()), event.state(&inlet.policy));
        match state {
            "ignored" => continue,
            "new" | "dead" => _ = heads.entry(lane.clone()).or_insert(id),
            "early" => _ = early.insert(lane.clone()),
            _ => {}
        }
        let aggregate_id = event.aggregate_id.as_deref().unwrap_or_default();
        let texts = [
            &*event.topic,
            &event.event_type,
            &event.aggregate_type,
            aggregate_id,
            &event.content_type,
            &event.headers,
        ];
        rows.push(format!(
            "({name}, {lane}, {id}, {}, '{}', {}, utc_timestamp(6), {}, {}, {}, {}, {})",
            queue.uuid_sql(event.event_id),
            state.replace("raw", "skipped"),
            state == "raw",
            event.aggregate_seq.map_or("NULL".into(), |seq| seq.to_string()),
            event.schema_version,
            join(texts.map(|text| SQL.literal(text)), ", "),
            SQL.optional(error),
            event.payload.as_deref().map_or("NULL".into(), |payload| SQL.bytes(payload)),
        ));
    }
    let accepted = events.iter().map(|event| format!("({}, {name}, utc_timestamp())", queue.uuid_sql(event.event_id)));
    let lanes = heads.iter().map(|(lane, head)| format!("({name}, {lane}, {head}, utc_timestamp(6))"));
    let columns = "consumer, lane, id, event_id, state, is_raw, received_at, aggregate_seq, schema_version, topic, \
                   event_type, aggregate_type, aggregate_id, content_type, headers, error, payload";
    let mut statements = inserts(&format!("{schema}.inbox (event_id, consumer, accepted_at)"), accepted, "");
    statements.extend(inserts(&format!("{schema}.queue ({columns})"), rows.into_iter(), ""));
    let or_keep = " ON DUPLICATE KEY UPDATE head = head";
    statements.extend(inserts(&format!("{schema}.queue_lane (consumer, lane, head, due_at)"), lanes, or_keep));
    statements.push(format!(
        "UPDATE {schema}.queue_receiver SET last_id = last_id + {0}, received = received + {0}, duplicates = duplicates + {1}
         WHERE consumer = {name}",
        events.len(),
        messages - events.len()
    ));
    statements
        .extend(early.iter().map(|lane| format!("CALL {schema}.queue_promote({name}, {lane}, 0, @postbox_moved)")));

    let unlisted = events.iter().filter(|event| event.is_unlisted(&inlet.policy)).count();
    statements.extend((unlisted > 0).then(|| format!("CALL {schema}.queue_count({name}, 0, {unlisted})")));
    statements.push("COMMIT".into());
    statements
}

/// Statements that insert the rows. Only a single row can exceed `STATEMENT_BYTES`.
fn inserts(table: &str, rows: impl Iterator<Item = String>, suffix: &str) -> Vec<String> {
    let mut statements: Vec<String> = Vec::new();
    for row in rows {
        match statements.last_mut() {
            Some(statement) if statement.len() + row.len() < STATEMENT_BYTES => statement.extend([",", &row]),
            _ => statements.push(format!("INSERT INTO {table} VALUES {row}")),
        }
    }
    statements.into_iter().map(|statement| statement + suffix).collect()
}
