//! Stores a batch on PostgreSQL, with one statement in the binary protocol.

use super::event::QueueEvent;
use super::part::{Part, PartResult, distinct};
use super::writer::Writer;
use crate::database::cache::{OldEvents, PostgresCache};
use crate::database::link::Link;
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
/// A roster needs up to four statements. At this number, a link forgets them all.
const STATEMENTS_MAX: usize = 8;
/// The driver copies a parameter several times, so a larger payload is uploaded in pieces.
const PARAMETER_BYTES_MAX: usize = 16 << 20;
const PIECE_BYTES: usize = 1 << 20;
/// How often `OldEvents` is refreshed. The search looks one hour ahead, so this is half of that time.
const OLD_EVENTS_INTERVAL: Duration = Duration::from_secs(1_800);

impl PostgresCache {
    pub(super) async fn new(link: &Link) -> Result<PostgresCache, SourceError> {
        // The session keeps its plans, which may have been made for empty tables.
        let session = link.connection.session(ACTION)?;
        session.set(&["enable_seqscan = off"]).await.map_err(|error| postgres_failed(ACTION, error))?;

        Ok(PostgresCache { statements: Mutex::default(), old_events: Mutex::default() })
    }

    pub(super) async fn store(&self, writer: &Writer, part: Part<'_>) -> Result<PartResult, SourceError> {
        self.restore_inbox(writer, part).await?;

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
            Err(error) => Err(crate::database::queue::with_queue_hint(postgres_failed(ACTION, error))),
        }
    }

    /// Puts the ids of those events back into the inbox that have been queued for about as long as its retention, or
    /// longer. `queue_store` then drops them as duplicates.
    async fn restore_inbox(&self, writer: &Writer, part: Part<'_>) -> Result<(), SourceError> {
        let events = part.events;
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
    async fn query(
        &self,
        session: &Session,
        sql: &str,
        parameters: &[(&(dyn ToSql + Sync), Type)],
    ) -> Result<Vec<Row>, Error> {
        let mut statements = self.statements.lock().await;
        if !statements.contains_key(sql) {
            if statements.len() == STATEMENTS_MAX {
                statements.clear();
            }
            statements.insert(sql.into(), None);
            return session.client.query_typed(sql, parameters).await;
        }

        let (values, types): (Vec<_>, Vec<_>) = parameters.iter().cloned().unzip();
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
    fn column<'a, T>(events: &[&'a QueueEvent], value: impl Fn(&'a QueueEvent) -> T) -> Vec<T> {
        events.iter().map(|event| value(event)).collect()
    }

    let events = distinct(part.events);
    let unlisted = Vec::from_iter(events.iter().copied().filter(|event| event.is_unlisted(&writer.policy)));
    let sql = enqueue_sql(writer, part, !unlisted.is_empty(), uploaded);

    // `$3` counts the messages including repeats, for the count of duplicates. `state` returns the state and the error.
    let parameters: [(&(dyn ToSql + Sync), Type); 19] = [
        (&writer.consumer, Type::TEXT),
        (&part.term.map(|term| term.to_string()), Type::TEXT),
        (&(part.events.len() as i32), Type::INT4),
        (&column(&events, |event| event.event_id.simple().to_string()), Type::TEXT_ARRAY),
        (&column(&events, |event| event.lane().simple().to_string()), Type::TEXT_ARRAY),
        (&column(&events, |event| event.state(&writer.policy).0), Type::TEXT_ARRAY),
        (&column(&events, |event| event.state(&writer.policy).1), Type::TEXT_ARRAY),
        (&column(&events, |event| &*event.topic), Type::TEXT_ARRAY),
        (&column(&events, |event| &*event.event_type), Type::TEXT_ARRAY),
        (&column(&events, |event| &*event.aggregate_type), Type::TEXT_ARRAY),
        (&column(&events, |event| event.aggregate_id.as_deref().unwrap_or_default()), Type::TEXT_ARRAY),
        (&column(&events, |event| event.aggregate_seq), Type::INT8_ARRAY),
        (&column(&events, |event| event.schema_version), Type::INT4_ARRAY),
        (&column(&events, |event| &*event.content_type), Type::TEXT_ARRAY),
        (&column(&events, |event| &*event.headers), Type::TEXT_ARRAY),
        (&column(&events, |event| if uploaded.is_some() { None } else { event.payload.as_deref() }), Type::BYTEA_ARRAY),
        (&column(&events, |event| event.digest.0), Type::INT8_ARRAY),
        (&column(&unlisted, |event| event.event_id.simple().to_string()), Type::TEXT_ARRAY),
        (&Vec::from_iter(events.iter().filter_map(|event| event.past_id)), Type::INT8_ARRAY),
    ];

    let rows = cache.query(session, &sql, &parameters).await?;
    Ok(rows.first().is_some_and(|row| row.get::<_, Option<i32>>(0).is_some()))
}

/// Stores the checkpoint and the events atomically. It selects no row if the checkpoint is refused, and NULL if
/// `queue_store` refuses the term.
fn enqueue_sql(writer: &Writer, part: Part<'_>, has_unlisted: bool, uploaded: Option<u32>) -> String {
    let is_past = part.events.first().is_some_and(|event| event.past_id.is_some());

    format!(
        "WITH admitted AS (
           {admission}
         ), batch AS MATERIALIZED (
           SELECT {schema}.queue_store(
             $1, $2, $3, $4::uuid[], $5::uuid[], $6, $7, $8, $9, $10, $11, $12, $13, $14, $15::json[],
             {payloads}, $17
           ) AS stored
           FROM admitted
           {set_past_ids}
         )
         SELECT stored, {count_unlisted}
         FROM batch",
        admission = admission_sql(writer, part),
        set_past_ids = if is_past { "WHERE set_config('postbox.past_ids', $19::text, true) <> ''" } else { "" },
        schema = writer.queue.schema,
        payloads = uploaded.map_or("$16".into(), |object| format!("ARRAY[lo_get({object})]")),
        count_unlisted = if has_unlisted { count_unlisted_sql(&writer.queue.schema) } else { "NULL".into() },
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
/// `$18` has their ids. `OFFSET 0` makes the planner look up each one, whatever it believes about the inbox's size.
fn count_unlisted_sql(schema: &str) -> String {
    format!(
        "{schema}.queue_count($1, 0, (
           SELECT count(*)
           FROM unnest($18::uuid[]) unlisted (id)
           WHERE stored IS NOT NULL
             AND NOT EXISTS (
               SELECT
               FROM {schema}.inbox i
               WHERE i.consumer = $1 AND i.event_id = unlisted.id
               OFFSET 0)))"
    )
}
