//! Stores a batch on PostgreSQL, with one statement in the binary protocol.

use super::event::QueueEvent;
use super::part::{Part, PartResult, distinct};
use super::policy::Policy;
use super::together::Share;
use super::writer::Writer;
use crate::database::cache::{OldEvents, PostgresCache};
use crate::database::link::Link;
use crate::database::queue::{Queue, with_queue_hint};
use postbox_db::internal::sql::{join, postgres_failed};
use postbox_engine::SourceError;
use postbox_postgres::internal::session::Session;
use std::collections::HashSet;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Error, Row};

const ACTION: &str = "store events";
/// A roster needs up to six statements. At this number, a link forgets them all.
const STATEMENTS_MAX: usize = 12;
/// The driver copies a parameter several times, so a larger payload is uploaded in pieces.
const PARAMETER_BYTES_MAX: usize = 16 << 20;
const PIECE_BYTES: usize = 1 << 20;
/// How often `OldEvents` is refreshed. The search looks one hour ahead, so this is half of that time.
const OLD_EVENTS_INTERVAL: Duration = Duration::from_secs(1_800);

type Parameter<'a> = (Box<dyn ToSql + Send + Sync + 'a>, Type);

impl PostgresCache {
    /// The link's cache. The first call prepares its session.
    pub(super) async fn of(link: &Link) -> Result<&PostgresCache, SourceError> {
        let create = async {
            // The session keeps its plans, which may have been made for empty tables.
            let session = link.connection.session(ACTION)?;
            session.set(&["enable_seqscan = off"]).await.map_err(|error| postgres_failed(ACTION, error))?;

            Ok(PostgresCache { statements: Mutex::default(), old_events: Mutex::default() })
        };
        link.postgres_cache.get_or_try_init(|| Box::pin(create)).await
    }

    /// Stores the events of several consumers with one statement. Returns false unless all have them.
    pub(super) async fn store_group(&self, shares: &[Share<'_>], guard: &str) -> Result<bool, SourceError> {
        let mut names = Vec::new();
        let mut messages = Vec::new();
        let mut lasts = Vec::new();
        let mut events = Vec::new();
        for Share { writer, events: own } in shares {
            self.restore_inbox(writer, own).await?;

            events.extend(distinct(own).into_iter().map(|event| (event, &writer.policy)));
            names.push(&writer.consumer);
            messages.push(own.len() as i32);
            lasts.push(events.len() as i32);
        }

        let mut parameters: Vec<Parameter<'_>> = vec![
            (Box::new(names), Type::TEXT_ARRAY),
            (Box::new(lasts), Type::INT4_ARRAY),
            (Box::new(messages), Type::INT4_ARRAY),
        ];
        parameters.extend(event_parameters(&events, true));

        let first = &shares[0].writer;
        let has_unlisted = events.iter().any(|(event, policy)| event.is_unlisted(policy));
        let sql = enqueue_group_sql(&first.queue, guard, has_unlisted);
        let session = first.link.connection.session(ACTION)?;

        match self.query(&session, &sql, &parameters).await {
            Ok(rows) => Ok(rows.iter().filter(|row| is_stored(row)).count() == shares.len()),
            Err(error) if has_other_digest(&error) => Ok(false),
            Err(error) => Err(with_queue_hint(postgres_failed(ACTION, error))),
        }
    }

    pub(super) async fn store(&self, writer: &Writer, part: Part<'_>) -> Result<PartResult, SourceError> {
        self.restore_inbox(writer, part.events).await?;

        let session = writer.link.connection.session(ACTION)?;
        let stored = match part.events {
            [QueueEvent { payload: Some(payload), .. }] if payload.len() > PARAMETER_BYTES_MAX => {
                self.store_large(&session, writer, part, payload).await
            }
            _ => enqueue(self, &session, writer, part, None).await,
        };

        match stored {
            Ok(true) => Ok(PartResult::Stored),
            Ok(false) => Ok(PartResult::Refused),
            Err(error) if has_other_digest(&error) => Ok(PartResult::NeedsScreening),
            Err(error) => Err(with_queue_hint(postgres_failed(ACTION, error))),
        }
    }

    /// Puts the ids of those events back into the inbox that have been queued for about as long as its retention, or
    /// longer. `queue_store` then drops them as duplicates.
    async fn restore_inbox(&self, writer: &Writer, events: &[QueueEvent]) -> Result<(), SourceError> {
        let schema = &writer.queue.schema;
        let name = writer.name();

        let mut by_consumer = self.old_events.lock().await;
        let unread = OldEvents { ids: HashSet::new(), valid_until: Instant::now() };
        let old = by_consumer.entry(writer.consumer.clone()).or_insert(unread);

        if !events.is_empty() && Instant::now() >= old.valid_until {
            let find_old_events = format!(
                "SELECT string_agg(event_id::text, ',')
                 FROM {schema}.queue
                 WHERE consumer = {name}
                   AND received_at < (SELECT now() - {schema}.inbox_retention() + interval '1 hour')"
            );
            let found = writer.query("look for old events", find_old_events).await?[0].text(0);
            old.ids = found.split(',').filter_map(|id| id.parse().ok()).collect();
            old.valid_until = Instant::now() + OLD_EVENTS_INTERVAL;
        }

        let ids = join(events.iter().map(|event| event.event_id).filter(|id| old.ids.contains(id)), ",");
        if ids.is_empty() {
            return Ok(());
        }

        // The queue is read again, because a restore may have removed the events since the lookup.
        let record_old_events = format!(
            "INSERT INTO {schema}.inbox (event_id, consumer, digest)
             SELECT event_id, consumer, digest
             FROM {schema}.queue
             WHERE consumer = {name}
               AND event_id = ANY ('{{{ids}}}'::uuid[])
             ON CONFLICT DO NOTHING"
        );
        writer.query("record old events", record_old_events).await.map(drop)
    }

    /// Uploads the payload of the only event as a large object, and stores the event from there. The lock keeps a standby
    /// from taking over, and starting the same upload, while the lease cannot be renewed.
    async fn store_large(
        &self,
        session: &Session,
        writer: &Writer,
        part: Part<'_>,
        payload: &[u8],
    ) -> Result<bool, Error> {
        let begin_and_lock = format!(
            "BEGIN;
             SET LOCAL idle_in_transaction_session_timeout = '30s';
             SELECT FROM {schema}.queue_receiver WHERE consumer = {name} FOR UPDATE",
            schema = writer.queue.schema,
            name = writer.name()
        );
        session.batch_execute(&begin_and_lock).await?;

        // With 0, the server chooses the object's id.
        let object: u32 = session.client.query_typed_one("SELECT lo_create(0)", &[]).await?.get(0);
        for (piece, offset) in payload.chunks(PIECE_BYTES).zip((0..).step_by(PIECE_BYTES)) {
            let sql = format!("SELECT lo_put({object}, {offset}, $1)");
            session.client.query_typed(&sql, &[(&piece, Type::BYTEA)]).await?;
        }

        let stored = enqueue(self, session, writer, part, Some(object)).await;
        match &stored {
            Ok(_) => session.batch_execute(&format!("SELECT lo_unlink({object}); COMMIT")).await?,
            Err(error) if has_other_digest(error) => session.batch_execute("ROLLBACK").await?,
            Err(_) => {} // the link is closed
        }
        stored
    }

    /// Prepares a statement when its text repeats. One with a checkpoint or with lanes in it rarely does.
    async fn query(&self, session: &Session, sql: &str, parameters: &[Parameter<'_>]) -> Result<Vec<Row>, Error> {
        let parameters =
            Vec::from_iter(parameters.iter().map(|(value, kind)| (&**value as &(dyn ToSql + Sync), kind.clone())));

        let mut statements = self.statements.lock().await;
        if !statements.contains_key(sql) {
            if statements.len() == STATEMENTS_MAX {
                statements.clear();
            }
            statements.insert(sql.into(), None);
            return session.client.query_typed(sql, &parameters).await;
        }

        let (values, types): (Vec<_>, Vec<_>) = parameters.into_iter().unzip();
        let statement = match statements.entry(sql.into()).or_default() {
            Some(statement) => statement,
            unprepared => unprepared.insert(session.prepare_typed(sql, &types).await?),
        };
        session.client.query(&*statement, &values).await
    }
}

fn has_other_digest(error: &Error) -> bool {
    error.code().is_some_and(|state| state.code() == "PB015")
}

/// Passes the events to `queue_store`, as one array for each column. `uploaded` is the large object with the
/// payload of the only event.
async fn enqueue(
    cache: &PostgresCache,
    session: &Session,
    writer: &Writer,
    part: Part<'_>,
    uploaded: Option<u32>,
) -> Result<bool, Error> {
    let events = Vec::from_iter(distinct(part.events).into_iter().map(|event| (event, &writer.policy)));
    let has_unlisted = events.iter().any(|(event, policy)| event.is_unlisted(policy));
    let sql = enqueue_sql(writer, part, has_unlisted, uploaded);

    // `$3` counts the messages including repeats, for the count of duplicates.
    let mut parameters: Vec<Parameter<'_>> = vec![
        (Box::new(&writer.consumer), Type::TEXT),
        (Box::new(part.term.map(|term| term.to_string())), Type::TEXT),
        (Box::new(part.events.len() as i32), Type::INT4),
    ];
    parameters.extend(event_parameters(&events, uploaded.is_none()));

    let past_ids = Vec::from_iter(events.iter().filter_map(|(event, _)| event.past_id));
    let repeats = Vec::from_iter(events.iter().take(past_ids.len()).map(|(event, _)| event.is_repeat));
    parameters.push((Box::new(past_ids), Type::INT8_ARRAY));
    parameters.push((Box::new(repeats), Type::BOOL_ARRAY));

    Ok(cache.query(session, &sql, &parameters).await?.first().is_some_and(is_stored))
}

fn is_stored(row: &Row) -> bool {
    row.get::<_, Option<i32>>(0).is_some()
}

/// The parameters `$4` to `$17`, `$19` and `$20`, which are the arrays of `queue_store`. `$18` has the id of each unlisted event,
/// and NULL for each other.
fn event_parameters<'a>(events: &[(&'a QueueEvent, &'a Policy)], with_payloads: bool) -> [Parameter<'a>; 17] {
    fn column<'a, T: ToSql + Send + Sync + 'a>(
        events: &[(&'a QueueEvent, &'a Policy)],
        kind: Type,
        value: impl Fn(&'a QueueEvent, &'a Policy) -> T,
    ) -> Parameter<'a> {
        (Box::new(Vec::from_iter(events.iter().map(|(event, policy)| value(event, policy)))), kind)
    }

    let id = |event: &QueueEvent| event.event_id.simple().to_string();
    let has_reasons = events.iter().any(|(event, _)| event.reason().is_some());
    [
        column(events, Type::TEXT_ARRAY, |event, _| id(event)),
        column(events, Type::TEXT_ARRAY, |event, _| event.lane().simple().to_string()),
        column(events, Type::TEXT_ARRAY, |event, policy| event.state(policy).0),
        column(events, Type::TEXT_ARRAY, |event, policy| event.state(policy).1),
        column(events, Type::TEXT_ARRAY, |event, _| &*event.topic),
        column(events, Type::TEXT_ARRAY, |event, _| &*event.event_type),
        column(events, Type::TEXT_ARRAY, |event, _| &*event.aggregate_type),
        column(events, Type::TEXT_ARRAY, |event, _| event.aggregate_id.as_deref().unwrap_or_default()),
        column(events, Type::INT8_ARRAY, |event, _| event.aggregate_seq),
        column(events, Type::INT4_ARRAY, |event, _| event.schema_version),
        column(events, Type::TEXT_ARRAY, |event, _| &*event.content_type),
        column(events, Type::TEXT_ARRAY, |event, _| &*event.headers),
        column(events, Type::BYTEA_ARRAY, |event, _| event.payload.as_deref().filter(|_| with_payloads)),
        column(events, Type::INT8_ARRAY, |event, _| event.digest.0),
        column(events, Type::TEXT_ARRAY, |event, policy| event.is_unlisted(policy).then(|| id(event))),
        column(events, Type::INT8_ARRAY, |event, _| event.published_us()),
        column(if has_reasons { events } else { &[] }, Type::TEXT_ARRAY, |event, _| event.reason()),
    ]
}

/// Selects the result of `queue_store` for each of the consumers `$1`, or no row if the guard fails. The arrays have their
/// events one after the other. `$2` has the place of each consumer's last event, and `$3` its number of messages.
///
/// It locks all receivers' rows first, so that it holds no lane while it waits for one.
fn enqueue_group_sql(queue: &Queue, guard: &str, has_unlisted: bool) -> String {
    let schema = &queue.schema;
    let own = "[s.first:s.last]";

    format!(
        "WITH batch AS MATERIALIZED (
           SELECT s.*, {schema}.queue_store(
             s.consumer, NULL, $3[s.n], $4{own}::uuid[], $5{own}::uuid[], $6{own}, $7{own}, $8{own}, $9{own}, $10{own},
             $11{own}, $12{own}, $13{own}, $14{own}, $15{own}::json[], $16{own}, $17{own}, $19{own},
             NULL, {revision}, $20{own}
           ) AS stored
           FROM (
             SELECT n, $1[n] AS consumer, coalesce($2[n - 1], 0) + 1 AS first, $2[n] AS last
             FROM generate_series(1, cardinality($1)) n
           ) s
           WHERE {guard}
             AND {own_lanes}
             AND ARRAY(
               SELECT r.ctid
               FROM {schema}.queue_receiver r
               WHERE r.consumer = ANY ($1)
               ORDER BY r.consumer
               FOR UPDATE) <> '{{}}'
         )
         SELECT stored, {count_unlisted}
         FROM batch s",
        revision = revision_sql(schema, "s.consumer"),
        own_lanes = queue.has_no_kafka_topic_sql("k.consumer = ANY ($1)"),
        count_unlisted =
            if has_unlisted { count_unlisted_sql(schema, "s.consumer", &format!("$18{own}")) } else { "NULL".into() },
    )
}

/// The consumer's revision in the snapshot that has passed the guard. That snapshot is older than the lock on the receiver's
/// row, so `queue_store` compares the revision once it has the lock.
fn revision_sql(schema: &str, consumer: &str) -> String {
    format!("(SELECT c.revision FROM {schema}.queue_consumer c WHERE c.consumer = {consumer})")
}

/// Stores the checkpoint and the events atomically. It selects no row if the checkpoint is refused, and NULL if
/// `queue_store` refuses the term.
fn enqueue_sql(writer: &Writer, part: Part<'_>, has_unlisted: bool, uploaded: Option<u32>) -> String {
    let is_past = part.events.first().is_some_and(|event| event.past_id.is_some());
    // A command that moves a consumer's events also ends its receiver's term.
    let is_from_stream = part.term.is_none() && part.checkpoint.is_none() && !is_past;

    format!(
        "WITH admitted AS (
           {admission}
         ), batch AS MATERIALIZED (
           SELECT {schema}.queue_store(
             $1, $2, $3, $4::uuid[], $5::uuid[], $6, $7, $8, $9, $10, $11, $12, $13, $14, $15::json[],
             {payloads}, $17, $19, $22, {revision}, $20
           ) AS stored
           FROM admitted
           {set_past_ids}
         )
         SELECT stored, {count_unlisted}
         FROM batch",
        admission = admission_sql(writer, part),
        revision = if is_from_stream { revision_sql(&writer.queue.schema, "$1") } else { "NULL".into() },
        set_past_ids = if is_past { "WHERE set_config('postbox.past_ids', $21::text, true) <> ''" } else { "" },
        schema = writer.queue.schema,
        payloads = uploaded.map_or("$16".into(), |object| format!("ARRAY[lo_get({object})]")),
        count_unlisted =
            if has_unlisted { count_unlisted_sql(&writer.queue.schema, "$1", "$18") } else { "NULL".into() },
    )
}

/// The statement that stores the checkpoint, and returns a row if the events may be stored too. Without a checkpoint, a
/// bare `SELECT` returns that row. `$1` is the consumer, and `$2` the term.
fn admission_sql(writer: &Writer, part: Part<'_>) -> String {
    let guard = part.guard;
    let Some(checkpoint) = part.checkpoint else { return format!("SELECT WHERE {guard}") };

    let schema = &writer.queue.schema;
    // Only a batch's last part stores the checkpoint. The earlier ones change nothing, and only test its condition.
    let assignments = if part.is_last { &checkpoint.assignments } else { "revision = revision" };
    let condition = &checkpoint.condition;

    format!(
        "UPDATE {schema}.queue_topic
         SET {assignments}
         WHERE {condition}
           AND {guard}
           AND EXISTS (SELECT FROM {schema}.queue_receiver r WHERE r.consumer = $1 AND r.term = $2 FOR UPDATE)
         RETURNING true"
    )
}

/// An expression that adds the events whose type the consumer does not list to its counter `ignored`; the 0 is for
/// `failures`. Duplicates are left out, since the statement's snapshot shows the inbox from before the batch. `stored`
/// is the result of `queue_store`, which is NULL if it has refused the batch.
///
/// `ids` is an array of their ids. `OFFSET 0` makes the planner look up each one, whatever it believes about the inbox's size.
fn count_unlisted_sql(schema: &str, consumer: &str, ids: &str) -> String {
    format!(
        "{schema}.queue_count({consumer}, 0, (
           SELECT count(*)
           FROM unnest({ids}::uuid[]) unlisted (id)
           WHERE stored IS NOT NULL AND unlisted.id IS NOT NULL
             AND NOT EXISTS (
               SELECT
               FROM {schema}.inbox i
               WHERE i.consumer = {consumer} AND i.event_id = unlisted.id
               OFFSET 0)))"
    )
}
