//! Stores a batch on MySQL and MariaDB, which have no arrays. It does what `queue_enqueue` does on PostgreSQL.

use super::inlet::{Part, distinct};
use super::pieces::{PIECE_BYTES, Pieces};
use super::{Fate, Inlet, MIGRATE_HINT, QueueEvent};
use crate::db::sql::{Dialect, join};
use crate::error::refused;
use postbox_engine::SourceError;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use uuid::Uuid;

const ACTION: &str = "store events";
const SQL: Dialect = Dialect::MySql;
const STATEMENT_BYTES: usize = 1 << 20;
/// The early events that one transaction releases. It is above the events of a part.
const PROMOTIONS_MAX: usize = 2_000;
/// A statement takes several times its size in memory, so a larger event goes in pieces.
const ROW_BYTES_MAX: usize = 24 << 20;

/// An open transaction that holds the receiver's row.
struct Locked {
    last_id: i64,
    packet_bytes: usize,
    /// The events that the consumer has received before.
    known: HashSet<Uuid>,
}

/// The checkpoint follows the last early event that the batch releases. After a crash, the batch comes again and continues.
pub(super) async fn store(inlet: &Inlet, mut part: Part<'_>) -> Result<bool, SourceError> {
    let is_migrated = inlet.has_topics().await?;
    let early = part.events.iter().filter(|event| event.state(&inlet.policy).0 == "early");
    let early = BTreeSet::from_iter(early.map(QueueEvent::lane));

    loop {
        let Some(locked) = lock(inlet, part, is_migrated).await? else {
            return inlet.query(ACTION, "ROLLBACK".into()).await.map(|_| false);
        };

        let mut rows = Vec::new();
        let mut after_rows = Vec::new();
        for event in distinct(part.events).into_iter().filter(|event| !locked.known.contains(&event.event_id)) {
            rows.push(new_row(inlet, event, locked.packet_bytes, &mut after_rows).await?);
        }

        let statements = [
            insert_statements(inlet, &rows, part.events.len(), locked.last_id),
            after_rows,
            closing_statements(inlet, part, &early, is_migrated),
        ];
        let room = inlet.connection.batch(ACTION, statements.into_iter().flatten()).await?;
        if room.last().is_some_and(|row| row.int(0) > 0) {
            return Ok(true);
        }
        part.events = &[];
    }
}

/// `None` if the term or the revision has changed.
async fn lock(inlet: &Inlet, part: Part<'_>, is_migrated: bool) -> Result<Option<Locked>, SourceError> {
    let schema = &inlet.queue.schema;
    let name = inlet.name();
    let fence = part.term.map(|term| format!(" AND term = '{term}'")).unwrap_or_default();

    let mut sql = format!(
        "BEGIN;
         SELECT 'receiver', last_id, @@max_allowed_packet
         FROM {schema}.queue_receiver
         WHERE consumer = {name}{fence}
         FOR UPDATE"
    );
    if let Some(checkpoint) = part.checkpoint {
        sql += &format!("; SELECT 'topic' FROM {schema}.queue_topic WHERE {}", checkpoint.condition);
    }

    let ids = join(part.events.iter().map(|event| inlet.queue.uuid_sql(event.event_id)), ",");
    let tables = std::iter::once("inbox").chain(is_migrated.then_some("queue FORCE INDEX (queue_event_id)"));
    for table in tables.filter(|_| !ids.is_empty()) {
        sql += &format!("; SELECT hex(event_id) FROM {schema}.{table} WHERE consumer = {name} AND event_id IN ({ids})");
    }

    let rows = inlet.query(ACTION, sql).await?;
    let labelled = |label: &str| rows.iter().find(|row| row.text(0) == label);
    let receiver = labelled("receiver").filter(|_| part.checkpoint.is_none() || labelled("topic").is_some());

    Ok(receiver.map(|receiver| Locked {
        last_id: receiver.int(1),
        packet_bytes: receiver.int(2) as usize,
        known: rows.iter().filter_map(|row| row.text(0).parse().ok()).collect(),
    }))
}

/// Uploads a large event in pieces, and adds the statements that complete its row. It is dead if the server cannot join them.
async fn new_row<'a>(
    inlet: &Inlet,
    event: &'a QueueEvent,
    packet_bytes: usize,
    after_rows: &mut Vec<String>,
) -> Result<Cow<'a, QueueEvent>, SourceError> {
    let queue = &inlet.queue;
    let bytes = statement_bytes(event);
    let fits = bytes < packet_bytes && (bytes < ROW_BYTES_MAX || !inlet.has_topics().await?);
    if fits || event.state(&inlet.policy).0 == "ignored" {
        return Ok(Cow::Borrowed(event));
    }
    if !inlet.has_topics().await? {
        return Err(refused(format!(
            "event {} needs a statement of {bytes} bytes, and stays in the broker; hint: {MIGRATE_HINT}, or raise the \
             server's max_allowed_packet",
            event.event_id
        )));
    }

    let pieces = Pieces { consumer: inlet.consumer.clone(), event_id: event.event_id, bytes: event.bytes() };
    inlet.query(ACTION, pieces.delete_sql(queue)).await?;
    for (part, content) in
        [("headers", event.headers.as_bytes()), ("payload", event.payload.as_deref().unwrap_or_default())]
    {
        for (number, piece) in content.chunks(PIECE_BYTES).enumerate() {
            let key = format!("{}, {}, '{part}', {number}", inlet.name(), queue.uuid_sql(event.event_id));
            inlet
                .query(ACTION, format!("INSERT INTO {}.queue_piece VALUES ({key}, {})", queue.schema, SQL.bytes(piece)))
                .await?;
        }
    }

    let mut outline = without_content(event);
    match pieces.join_sql(queue, packet_bytes) {
        Ok(sql) => after_rows.push(sql),
        Err(reason) => {
            after_rows.push(format!(
                "UPDATE {}.queue SET is_in_pieces = TRUE WHERE {}",
                queue.schema,
                pieces.key_sql(queue)
            ));
            outline.fate =
                if let Fate::Undecodable(_) = event.fate { Fate::Undecodable(reason) } else { Fate::Dead(reason) };
        }
    }
    Ok(Cow::Owned(outline))
}

/// An upper bound. Base64 adds a third, and a quote is doubled.
fn statement_bytes(event: &QueueEvent) -> usize {
    let texts = [&event.topic, &event.event_type, &event.aggregate_type, &event.content_type, &event.headers];
    let texts: usize =
        texts.into_iter().chain(&event.aggregate_id).map(|text| text.len() + text.matches('\'').count()).sum();
    texts + event.payload.as_ref().map_or(0, Vec::len).div_ceil(3) * 4 + (16 << 10)
}

fn without_content(event: &QueueEvent) -> QueueEvent {
    QueueEvent {
        topic: event.topic.clone(),
        event_type: event.event_type.clone(),
        aggregate_type: event.aggregate_type.clone(),
        aggregate_id: event.aggregate_id.clone(),
        order_scope: event.order_scope.clone(),
        content_type: event.content_type.clone(),
        headers: "{}".into(),
        payload: event.payload.as_ref().map(|_| Vec::new()),
        fate: event.fate.clone(),
        ..*event
    }
}

/// Releases early events and commits. It selects 0 if more of them may be ready.
fn closing_statements(inlet: &Inlet, part: Part<'_>, early: &BTreeSet<Uuid>, is_migrated: bool) -> Vec<String> {
    let schema = &inlet.queue.schema;
    let name = inlet.name();

    let mut statements = vec![format!("SET @postbox_room = {PROMOTIONS_MAX}, @postbox_moved = 0")];
    for lane in early.iter().map(|lane| inlet.queue.uuid_sql(*lane)) {
        statements.push(match is_migrated {
            true => format!("CALL {schema}.queue_promote_some({name}, {lane}, 0, @postbox_room, @postbox_moved)"),
            false => format!("CALL {schema}.queue_promote({name}, {lane}, 0, @postbox_moved)"),
        });
    }

    if let Some(checkpoint) = part.checkpoint.filter(|_| part.is_last) {
        statements.push(format!(
            "UPDATE {schema}.queue_topic
             SET {}
             WHERE {} AND @postbox_room > 0",
            checkpoint.assignments, checkpoint.condition
        ));
    }

    statements.push("SELECT @postbox_room; COMMIT".into());
    statements
}

/// Adds the events that are new, and counts the other messages as duplicates.
fn insert_statements(inlet: &Inlet, events: &[Cow<'_, QueueEvent>], messages: usize, last_id: i64) -> Vec<String> {
    let (queue, schema, name) = (&inlet.queue, &inlet.queue.schema, inlet.name());
    let mut rows = Vec::new();
    let mut heads = BTreeMap::new();
    for (event, id) in events.iter().zip(last_id + 1..) {
        let (lane, (state, error)) = (queue.uuid_sql(event.lane()), event.state(&inlet.policy));
        match state {
            "ignored" => continue,
            "new" | "dead" => _ = heads.entry(lane.clone()).or_insert(id),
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

    let unlisted = events.iter().filter(|event| event.is_unlisted(&inlet.policy)).count();
    statements.extend((unlisted > 0).then(|| format!("CALL {schema}.queue_count({name}, 0, {unlisted})")));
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
