//! Stores a batch on MySQL and MariaDB, which have no arrays. It does what `queue_store` does on PostgreSQL.
//!
//! A lane holds one aggregate's events in order. In sequence order, an event is stored as `early`, and is released
//! (promoted) into its lane once all lower `aggregate_seq` have arrived.

use super::event::{Outcome, QueueEvent};
use super::part::{Part, PartResult, distinct};
use super::pieces::{PIECE_BYTES, Pieces, fits_into_statement};
use super::receipts::TYPE_CHARS_MAX;
use super::together::Share;
use super::topics::CheckpointSql;
use super::writer::Writer;
use crate::database::queue::Queue;
use postbox_db::internal::sql::{Dialect, join};
use postbox_engine::SourceError;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use uuid::Uuid;

const ACTION: &str = "store events";
const SQL: Dialect = Dialect::MySql;
/// An `INSERT` takes no further rows beyond this size.
const STATEMENT_BYTES: usize = 1 << 20;
/// The most early events that one transaction releases. It exceeds `MYSQL_PART_EVENTS`, the most that one inserts.
const PROMOTIONS_MAX: usize = 2_000;

/// The error of an event that [`mark_late`] finds. `queue_store` has the same text.
const LATE: &str = "the event is late, because the consumer had already received a newer one of its aggregate; hint: retry it \
    if the handler accepts that order, and discard it otherwise";

/// An open transaction that holds the receiver's row.
struct Locked {
    /// The highest id that the consumer's queue has assigned. New events get the following ones.
    last_id: i64,
    /// The server's `max_allowed_packet`.
    packet_bytes: usize,
    /// Whether each event gets a lane of its own.
    is_unordered: bool,
    /// The events that the consumer has received before, apart from the repeats that are not in its queue.
    known: HashSet<Uuid>,
    /// The digests that the queue, or else the inbox, has for them.
    digests: HashMap<Uuid, i64>,
}

/// The first transaction inserts the events. Further ones follow until the batch has released all early events that it
/// can, and only the last one stores the checkpoint. After a crash, the batch therefore comes again and continues.
pub(super) async fn store(writer: &Writer, mut part: Part<'_>) -> Result<PartResult, SourceError> {
    let early_events = part.events.iter().filter(|event| event.state(&writer.policy).0 == "early");
    let early_lanes = BTreeSet::from_iter(early_events.map(QueueEvent::lane));

    loop {
        let mut statements = match prepare(writer, part, true).await? {
            Ok(statements) => statements,
            Err(result) => return Ok(result),
        };
        statements.extend(closing_statements(writer, part, &early_lanes));

        let room = writer.link.connection.batch(ACTION, statements).await?;
        // The last row is the unused part of `PROMOTIONS_MAX`. At 0, another round without events releases more.
        if let Some(row) = room.last()
            && row.int(0)? > 0
        {
            return Ok(PartResult::Stored);
        }
        part.events = &[];
    }
}

/// Stores the events of several consumers in one transaction. Returns false if it has stored nothing.
pub(super) async fn store_group(shares: &[Share<'_>], guard: &str) -> Result<bool, SourceError> {
    let queue = &shares[0].writer.queue;
    let names = SQL.literals(shares.iter().map(|share| &share.writer.consumer));
    let guard = format!("{guard} AND {}", queue.has_no_kafka_topic_sql(&format!("k.consumer IN {names}")));

    // Waiting for one receiver's row while holding another's could deadlock with a command, and would hold up workers.
    let lock_receivers = format!(
        "BEGIN;
         SELECT 1
         FROM {schema}.queue_receiver FORCE INDEX (PRIMARY)
         WHERE consumer IN {names}
         FOR UPDATE SKIP LOCKED",
        schema = queue.schema,
    );
    if shares[0].writer.query(ACTION, lock_receivers).await?.len() < shares.len() {
        return shares[0].writer.query(ACTION, "ROLLBACK".into()).await.map(|_| false);
    }

    for (index, Share { writer, events }) in shares.iter().enumerate() {
        let guard = if index == 0 { &guard } else { "TRUE" };
        let is_last = index + 1 == shares.len();
        let part = Part { events, term: None, guard, checkpoint: None, is_last };

        let Ok(mut statements) = prepare(writer, part, false).await? else { return Ok(false) };
        statements.extend(is_last.then(|| "COMMIT".into()));
        writer.link.connection.batch(ACTION, statements).await?;
    }
    Ok(true)
}

/// Locks the receiver's row, and returns the statements that add the new events. Otherwise it rolls back, and says why.
async fn prepare(
    writer: &Writer,
    part: Part<'_>,
    begins: bool,
) -> Result<Result<Vec<String>, PartResult>, SourceError> {
    let roll_back = |result| async move { writer.query(ACTION, "ROLLBACK".into()).await.map(|_| Err(result)) };

    let Some(mut locked) = lock(writer, part, begins).await? else { return roll_back(PartResult::Refused).await };

    let differs = |event: &QueueEvent| locked.digests.get(&event.event_id).is_some_and(|it| *it != event.digest.0);
    if part.events.iter().any(differs) {
        return roll_back(PartResult::NeedsScreening).await;
    }

    reconsider(writer, part, &mut locked.known).await?;

    let mut rows = Vec::new();
    let mut after_rows = Vec::new();
    for event in distinct(part.events).into_iter().filter(|event| !locked.known.contains(&event.event_id)) {
        rows.push(new_row(writer, event, locked.packet_bytes, &mut after_rows).await?);
    }

    if part.term.is_none() && !locked.is_unordered {
        mark_late(writer, part, &locked.known, &mut rows);
    }

    let mut statements = insert_statements(writer, &rows, part, &locked);
    statements.extend(ignored_statements(writer, &rows));
    statements.extend(after_rows);
    Ok(Ok(statements))
}

/// A stream may send a batch again to a consumer that has meanwhile inherited a part of it. A new event that precedes a
/// received one of its aggregate is then late.
fn mark_late(writer: &Writer, part: Part<'_>, known: &HashSet<Uuid>, rows: &mut [Cow<'_, QueueEvent>]) {
    if known.is_empty() {
        return;
    }

    let mut overtaken = HashSet::new();
    let mut late = HashSet::new();
    for event in
        part.events.iter().rev().filter(|event| event.past_id.is_none() && event.state(&writer.policy).0 == "new")
    {
        if known.contains(&event.event_id) {
            overtaken.insert(event.lane());
        } else if event.outcome == Outcome::Apply && overtaken.contains(&event.lane()) {
            late.insert(event.event_id);
        }
    }

    for row in rows.iter_mut().filter(|row| late.contains(&row.event_id)) {
        row.to_mut().outcome = Outcome::Skipped(LATE.into());
    }
}

/// Locks the receiver's row and looks for duplicates, in a new transaction if `begins`. `None` if the term or the revision has
/// changed.
async fn lock(writer: &Writer, part: Part<'_>, begins: bool) -> Result<Option<Locked>, SourceError> {
    let schema = &writer.queue.schema;
    let name = writer.name();
    let fence = part.term.map(|term| format!(" AND term = '{term}'")).unwrap_or_default();
    let guard = part.guard;
    let begin = if begins { "BEGIN;" } else { "" };

    // The guard has a statement of its own, so that it sees the changes of whoever held the lock, such as a rename.
    let mut sql = format!(
        "{begin}
         SELECT 'receiver', last_id, @@max_allowed_packet
         FROM {schema}.queue_receiver
         WHERE consumer = {name}{fence}
         FOR UPDATE;
         SELECT 'guard', EXISTS (SELECT 1 FROM {schema}.queue_consumer WHERE consumer = {name} AND NOT is_ordered)
         FROM DUAL
         WHERE {guard}"
    );
    if let Some(CheckpointSql { condition, .. }) = part.checkpoint {
        sql += &format!("; SELECT 'topic' FROM {schema}.queue_topic WHERE {condition}");
    }

    let ids = join(part.events.iter().map(|event| writer.queue.uuid_sql(event.event_id)), ",");
    let find_known = |table: &str, is_queued: bool| {
        format!(
            "; SELECT hex(event_id), digest, {is_queued}
             FROM {schema}.{table}
             WHERE consumer = {name} AND event_id IN ({ids})"
        )
    };
    if !ids.is_empty() {
        sql += &find_known("inbox", false);
        // An event can stay in the queue for longer than the inbox keeps its id.
        sql += &find_known("queue FORCE INDEX (queue_event_id)", true);
    }

    // The first column of each row is either a label or the id of a known event.
    let rows = writer.query(ACTION, sql).await?;
    let labelled = |label: &str| rows.iter().find(|row| row.text(0) == label);
    let (Some(receiver), Some(guard)) = (labelled("receiver"), labelled("guard")) else { return Ok(None) };
    if part.checkpoint.is_some() && labelled("topic").is_none() {
        return Ok(None);
    }

    let mut locked = Locked {
        last_id: receiver.int(1)?,
        packet_bytes: receiver.int(2)? as usize,
        is_unordered: guard.flag(1)? && !writer.policy.requires_sequence,
        known: HashSet::new(),
        digests: HashMap::new(),
    };

    let repeats =
        HashSet::<Uuid>::from_iter(part.events.iter().filter(|event| event.is_repeat).map(|event| event.event_id));
    for row in &rows {
        let Ok(id) = row.text(0).parse() else { continue };

        locked.digests.extend(row.optional_int(1)?.map(|digest| (id, digest)));
        if row.flag(2)? || !repeats.contains(&id) {
            locked.known.insert(id);
        }
    }
    Ok(Some(locked))
}

/// An event that was ignored is no duplicate if the consumer wants its type now. This takes such events out of `known`.
async fn reconsider(writer: &Writer, part: Part<'_>, known: &mut HashSet<Uuid>) -> Result<(), SourceError> {
    let is_candidate = |event: &&QueueEvent| {
        known.contains(&event.event_id) && !matches!(event.state(&writer.policy).0, "ignored" | "aside")
    };
    let ids = join(part.events.iter().filter(is_candidate).map(|event| writer.queue.uuid_sql(event.event_id)), ",");
    if ids.is_empty() {
        return Ok(());
    }

    let schema = &writer.queue.schema;
    let name = writer.name();
    let wants_all = writer.policy.event_types.is_none();
    let wanted = format!(
        "{schema}.queue_ignored
         WHERE consumer = {name}
           AND event_id IN ({ids})
           AND (
             SELECT {wants_all}
               OR c.event_types IS NULL
               OR json_contains(c.event_types, json_quote(CONVERT(event_type USING utf8mb4)))
             FROM {schema}.queue_consumer c
             WHERE c.consumer = {name})"
    );
    let rows = writer.query(ACTION, format!("SELECT hex(event_id) FROM {wanted}")).await?;
    let found = HashSet::<Uuid>::from_iter(rows.iter().filter_map(|row| row.text(0).parse().ok()));
    if found.is_empty() {
        return Ok(());
    }

    let ids = join(found.iter().map(|id| writer.queue.uuid_sql(*id)), ",");
    let forget = |table| format!("DELETE FROM {schema}.{table} WHERE consumer = {name} AND event_id IN ({ids})");
    writer.query(ACTION, ["queue_ignored", "inbox"].map(forget).join(";")).await?;

    known.retain(|id| !found.contains(id));
    Ok(())
}

/// Records the new events that are ignored because of their type.
fn ignored_statements(writer: &Writer, events: &[Cow<'_, QueueEvent>]) -> Vec<String> {
    let name = writer.name();
    let row = |event: &Cow<'_, QueueEvent>| {
        let event_type = SQL.literal(&String::from_iter(event.event_type.chars().take(TYPE_CHARS_MAX)));
        format!("({name}, {}, {event_type}, utc_timestamp(6))", writer.queue.uuid_sql(event.event_id))
    };

    let rows = events.iter().filter(|event| event.is_unlisted(&writer.policy)).map(row);
    let table = format!("{}.queue_ignored (consumer, event_id, event_type, ignored_at)", writer.queue.schema);
    inserts(&table, rows, " ON DUPLICATE KEY UPDATE consumer = consumer")
}

/// The event as it is to be inserted. A large one is uploaded in pieces and inserted without its content, and `after_rows`
/// gets the statements that complete its row. It is dead if the server cannot join the pieces.
async fn new_row<'a>(
    writer: &Writer,
    event: &'a QueueEvent,
    packet_bytes: usize,
    after_rows: &mut Vec<String>,
) -> Result<Cow<'a, QueueEvent>, SourceError> {
    let queue = &writer.queue;
    let fits = fits_into_statement(event, packet_bytes);
    // Only the id of an ignored event is stored, so its size does not matter.
    if fits || event.state(&writer.policy).0 == "ignored" {
        return Ok(Cow::Borrowed(event));
    }

    let pieces = Pieces { consumer: writer.consumer.clone(), event_id: event.event_id, bytes: event.bytes() };
    writer.query(ACTION, pieces.delete_sql(queue)).await?;
    upload_pieces(writer, event).await?;

    let mut outline = without_content(event);
    match pieces.join_sql(queue, packet_bytes) {
        Ok(join_pieces) => after_rows.push(join_pieces),
        Err(reason) => {
            let schema = &queue.schema;
            let key = pieces.key_sql(queue);
            after_rows.push(format!("UPDATE {schema}.queue SET is_in_pieces = TRUE WHERE {key}"));

            outline.outcome = match event.outcome {
                Outcome::Undecodable(_) => Outcome::Undecodable(reason),
                Outcome::Skipped(_) | Outcome::Discarded(_) => event.outcome.clone(),
                // The consumer may never want it, so it must not block its aggregate.
                Outcome::Offer | Outcome::Aside => Outcome::Skipped(reason),
                _ => Outcome::Dead(reason),
            };
        }
    }
    Ok(Cow::Owned(outline))
}

/// Inserts the event's headers and payload into `queue_piece`, with one round trip for each piece.
async fn upload_pieces(writer: &Writer, event: &QueueEvent) -> Result<(), SourceError> {
    let schema = &writer.queue.schema;
    let name = writer.name();
    let event_id = writer.queue.uuid_sql(event.event_id);
    let payload = event.payload.as_deref().unwrap_or_default();

    for (part, content) in [("headers", event.headers.as_bytes()), ("payload", payload)] {
        for (number, piece) in content.chunks(PIECE_BYTES).enumerate() {
            let insert_piece = format!(
                "INSERT INTO {schema}.queue_piece VALUES ({name}, {event_id}, '{part}', {number}, {bytes})",
                bytes = SQL.bytes(piece)
            );
            writer.query(ACTION, insert_piece).await?;
        }
    }
    Ok(())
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
        outcome: event.outcome.clone(),
        ..*event
    }
}

/// Releases early events, stores the checkpoint unless more of them may be ready, and commits. The statements select
/// what is left of `PROMOTIONS_MAX`, which is 0 if more may be ready.
fn closing_statements(writer: &Writer, part: Part<'_>, early_lanes: &BTreeSet<Uuid>) -> Vec<String> {
    let schema = &writer.queue.schema;
    let name = writer.name();

    // `queue_promote_some` takes one from `@postbox_room` for each event. The argument 0 gives up no missing
    // `aggregate_seq`. `@postbox_moved` is an output that is not needed here.
    let mut statements = vec![format!("SET @postbox_room = {PROMOTIONS_MAX}, @postbox_moved = 0")];
    for lane in early_lanes {
        let lane = writer.queue.uuid_sql(*lane);
        statements.push(format!("CALL {schema}.queue_promote_some({name}, {lane}, 0, @postbox_room, @postbox_moved)"));
    }

    if let Some(CheckpointSql { condition, assignments }) = part.checkpoint
        && part.is_last
    {
        statements.push(format!(
            "UPDATE {schema}.queue_topic
             SET {assignments}
             WHERE {condition} AND @postbox_room > 0"
        ));
    }

    statements.push("SELECT @postbox_room; COMMIT".into());
    statements
}

/// Adds the events that are new, and counts the other messages as duplicates.
fn insert_statements(writer: &Writer, events: &[Cow<'_, QueueEvent>], part: Part<'_>, locked: &Locked) -> Vec<String> {
    let queue = &writer.queue;
    let schema = &queue.schema;
    let name = writer.name();

    // A lane that does not exist yet starts at its first new or dead event.
    let mut rows = Vec::new();
    let mut heads = BTreeMap::new();
    for (event, id) in events.iter().zip(locked.last_id + 1..) {
        let id = event.past_id.unwrap_or(id);
        let own_lane = event.lane();
        let aggregate_lane = Some(own_lane).filter(|lane| locked.is_unordered && *lane != event.event_id);
        let lane = queue.uuid_sql(if locked.is_unordered { event.event_id } else { own_lane });
        let (state, error) = event.state(&writer.policy);
        if state == "ignored" {
            continue;
        }
        if matches!(state, "new" | "dead") {
            heads.entry(lane.clone()).or_insert(id);
        }
        rows.push(QueueRow { event, consumer: &name, lane: &lane, aggregate_lane, id, state, error }.values_sql(queue));
    }

    let accepted = events
        .iter()
        .map(|event| format!("({}, {name}, utc_timestamp(), {})", queue.uuid_sql(event.event_id), event.digest.0));
    let has_repeats = events.iter().any(|event| event.is_repeat);
    let or_keep = if has_repeats { " ON DUPLICATE KEY UPDATE consumer = consumer" } else { "" };
    let mut statements =
        inserts(&format!("{schema}.inbox (event_id, consumer, accepted_at, digest)"), accepted, or_keep);
    statements.extend(inserts(&format!("{schema}.queue ({QUEUE_COLUMNS})"), rows.into_iter(), ""));

    if let Some(first_id) = events.first().and_then(|event| event.past_id).filter(|_| !heads.is_empty()) {
        statements.push(queue.lower_heads_sql(&name, &join(heads.keys(), ","), first_id, false));
    }

    let lanes = heads.iter().map(|(lane, head)| format!("({name}, {lane}, {head}, utc_timestamp(6))"));
    let or_keep = " ON DUPLICATE KEY UPDATE head = head";
    statements.extend(inserts(&format!("{schema}.queue_lane (consumer, lane, head, due_at)"), lanes, or_keep));

    let kept = events.iter().filter(|event| event.outcome == Outcome::Aside);
    let kept_types = BTreeSet::from_iter(kept.map(|event| SQL.literal(&event.event_type)));
    statements.extend(inserts(
        &format!("{schema}.queue_unhandled (consumer, event_type, since, aside_at)"),
        kept_types.iter().map(|event_type| format!("({name}, {event_type}, utc_timestamp(6), utc_timestamp(6))")),
        " ON DUPLICATE KEY UPDATE aside_at = coalesce(aside_at, utc_timestamp(6))",
    ));

    let received = events.len();
    let duplicates = part.events.len() - received;
    statements.push(format!(
        "UPDATE {schema}.queue_receiver
         SET last_id = last_id + {received}, received = received + {received}, duplicates = duplicates + {duplicates}
         WHERE consumer = {name}"
    ));

    let unlisted = events.iter().filter(|event| event.is_unlisted(&writer.policy)).count();
    // Counts no failures, and the events whose type the consumer does not list as ignored.
    if unlisted > 0 {
        statements.push(format!("CALL {schema}.queue_count({name}, 0, {unlisted})"));
    }
    statements
}

/// The columns that [`QueueRow::values_sql`] fills, in its order.
const QUEUE_COLUMNS: &str = "consumer, lane, id, event_id, state, is_raw, received_at, aggregate_seq, schema_version, \
    topic, event_type, aggregate_type, aggregate_id, content_type, headers, error, payload, digest, last_outcome, \
    published_at, is_backfill, is_repeat, aggregate_lane, reason";

/// A new row of the table `queue`. `consumer` and `lane` are SQL values.
struct QueueRow<'a> {
    event: &'a QueueEvent,
    consumer: &'a str,
    lane: &'a str,
    aggregate_lane: Option<Uuid>,
    id: i64,
    state: &'a str,
    error: Option<&'a str>,
}

impl QueueRow<'_> {
    /// The text stays on one line, because it is sent for each event.
    fn values_sql(self, queue: &Queue) -> String {
        let QueueRow { event, consumer, lane, aggregate_lane, id, state, error } = self;
        // An undecodable message is stored as `skipped`, which is dead but blocks no lane. `is_raw` makes a retry
        // decode it again.
        let is_raw = state == "raw";
        let state = if is_raw { "skipped" } else { state };
        let texts = [
            &*event.topic,
            &event.event_type,
            &event.aggregate_type,
            event.aggregate_id.as_deref().unwrap_or_default(),
            &event.content_type,
            &event.headers,
        ];

        format!(
            "({consumer}, {lane}, {id}, {event_id}, '{state}', {is_raw}, utc_timestamp(6), {aggregate_seq}, \
             {schema_version}, {texts}, {error}, {payload}, {digest}, {last_outcome}, \
             {published_at}, {is_backfill}, {is_repeat}, {aggregate_lane}, {reason})",
            reason = SQL.optional(event.reason()),
            published_at = event.published_sql(SQL),
            is_backfill = event.past_id.is_some(),
            is_repeat = event.is_repeat,
            aggregate_lane = aggregate_lane.map_or("NULL".into(), |lane| queue.uuid_sql(lane)),
            last_outcome = if event.past_id.is_some() { "'past'" } else { "NULL" },
            digest = event.digest.0,
            event_id = queue.uuid_sql(event.event_id),
            aggregate_seq = event.aggregate_seq.map_or("NULL".into(), |seq| seq.to_string()),
            schema_version = event.schema_version,
            texts = join(texts.map(|text| SQL.literal(text)), ", "),
            error = SQL.optional(error),
            payload = event.payload.as_deref().map_or("NULL".into(), |payload| SQL.bytes(payload)),
        )
    }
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
