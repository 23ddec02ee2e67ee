//! What a queue needs from postbox's own outbox in the same schema: past events, and the mark on the stream `main`.
//!
//! A relay sets that mark when it takes the stream to a broker, and an earlier release also for its file's queues. So the
//! mark means that events may have bypassed the roster, and the source refuses a relay without a sink while it is set.

use crate::database::link::Link;
use crate::database::log::Operation;
use crate::roster::consumer::MAIN_STREAM;
use crate::store::receipts::IDS_PER_QUERY;
use postbox_db::internal::admin::history::PastEvent;
use postbox_db::internal::admin::leases::relay_of_postgres_owner;
use postbox_db::internal::refused;
use postbox_db::internal::sql::{Dialect, Row, join};
use postbox_engine::{Event, EventParts, SourceError};
use std::collections::HashMap;
use uuid::Uuid;

const ACTION: &str = "take the stream over";
const PAGE_BYTES_MAX: usize = 32 << 20;

/// The state of the stream's leases.
pub struct Mark {
    pub is_set: bool,
    /// The names of the relays that hold one.
    pub holders: Vec<String>,
    /// Each shard, with the relay that holds it.
    shards: Vec<(i64, Option<String>)>,
    /// Rises whenever a relay acquires one.
    epochs: i64,
}

/// The table of leases, and its names for the mark and for a lease that is held.
struct Leases {
    table: String,
    mark: &'static str,
    shard: &'static str,
    is_held: String,
}

impl Link {
    fn leases(&self) -> Leases {
        let schema = &self.queue.schema;
        match self.queue.dialect {
            Dialect::Postgres => Leases {
                table: format!("{schema}.lease"),
                mark: "named",
                shard: "shard",
                is_held: "until > clock_timestamp()".into(),
            },
            Dialect::MySql => Leases {
                table: format!("{schema}.table_lease"),
                mark: "has_sink",
                shard: "0",
                is_held: format!("expires_at > {}", Dialect::MySql.now()),
            },
        }
    }

    pub async fn mark(&self) -> Result<Mark, SourceError> {
        self.read_mark("").await
    }

    async fn read_mark(&self, locking: &str) -> Result<Mark, SourceError> {
        let dialect = self.queue.dialect;
        let Leases { table, mark, shard, is_held } = self.leases();
        let read_leases = format!(
            "SELECT {is_marked} AS is_marked, CASE WHEN {is_held} THEN owner END AS holder, epoch, {shard} AS shard
             FROM {table}
             WHERE stream = '{MAIN_STREAM}'
             {locking}",
            is_marked = dialect.flag(mark),
        );
        let rows = self.query(ACTION, read_leases).await?;

        let name = |owner: String| match dialect {
            Dialect::Postgres => relay_of_postgres_owner(&owner).to_owned(),
            Dialect::MySql => owner,
        };
        Ok(Mark {
            is_set: rows
                .iter()
                .map(|row| row.flag("is_marked"))
                .collect::<Result<Vec<_>, SourceError>>()?
                .contains(&true),
            holders: rows.iter().filter_map(|row| row.optional_string("holder")).map(name).collect(),
            shards: rows
                .iter()
                .map(|row| Ok((row.int("shard")?, row.optional_string("holder").map(name))))
                .collect::<Result<_, SourceError>>()?,
            epochs: rows.iter().map(|row| row.int("epoch")).sum::<Result<_, _>>()?,
        })
    }

    /// Returns false, and changes nothing, if a relay has acquired a lease since `seen` was read. The mark stays on the
    /// shards that others than `relay` held then, because they may go on sending to a broker.
    pub(crate) async fn clear_mark(&self, seen: &Mark, relay: &str) -> Result<bool, SourceError> {
        self.query(ACTION, "BEGIN".into()).await?;
        let is_unchanged = self.read_mark("FOR UPDATE").await?.epochs == seen.epochs;

        let Leases { table, mark, shard, .. } = self.leases();
        let others = seen.shards.iter().filter(|(_, holder)| holder.as_ref().is_some_and(|name| name != relay));
        let except_others = String::from_iter(others.map(|(number, _)| format!(" AND {shard} <> {number}")));
        let clear_mark = format!(
            "UPDATE {table}
             SET {mark} = FALSE
             WHERE stream = '{MAIN_STREAM}' AND {is_unchanged}{except_others};
             COMMIT"
        );
        self.query(ACTION, clear_mark).await.map(|_| is_unchanged)
    }

    /// Decides whether a subscription from an earlier release stays, unless somebody has declared the consumer meanwhile.
    pub(crate) async fn decide_inherited(&self, consumer: &str, stays: bool) -> Result<(), SourceError> {
        let queue = &self.queue;
        let mut statements = vec![format!(
            "UPDATE {schema}.queue_consumer
             SET revision = 1, is_subscribed = is_subscribed AND {stays}
             WHERE {own_row} AND revision = 0",
            schema = queue.schema,
            own_row = queue.consumers_sql(Some(consumer)),
        )];

        if !stays {
            let why = Some("the stream's configuration had left the consumer out");
            let selection = "the subscription";
            let operation = Operation { verb: "lapse", consumer, selection, who: "relay", why, events: 0 };
            statements.push(queue.record_sql(operation));
        }
        self.transaction(ACTION, statements).await.map(drop)
    }

    /// The retained events among these, in the order given. `None` if there are several, and they are too large together.
    pub(crate) async fn outbox_events(&self, events: &[(i64, Uuid)]) -> Result<Option<Vec<Event>>, SourceError> {
        let read_events = self.read_outbox_sql(&self.outbox_rows_sql(events));

        let (found, _) = self.connection.query_within("read past events", read_events, PAGE_BYTES_MAX, true).await?;
        let Some(rows) = found else { return Ok(None) };

        let mut found = rows.iter().map(|row| self.outbox_event(row)).collect::<Result<Vec<_>, _>>()?;
        found.sort_by_cached_key(|event| {
            let position = events.iter().position(|(_, id)| *id.as_bytes() == event.event_id());
            (position, event.id())
        });
        Ok(Some(found))
    }

    /// Selects the outbox's rows that meet a condition, for [`Link::past_event`].
    pub(super) fn read_outbox_sql(&self, condition: &str) -> String {
        let queue = &self.queue;
        let payload = match queue.dialect {
            Dialect::Postgres => "encode(coalesce(payload_binary, convert_to(payload::text, 'UTF8')), 'base64')",
            Dialect::MySql => "coalesce(payload_binary, CAST(payload AS binary))",
        };

        format!(
            "SELECT id, event_id, aggregate_type, aggregate_id, aggregate_seq, event_type, schema_version,
               content_type, headers, destination, {created_at} AS created_us, {payload} AS body,
               CASE WHEN available_at > created_at THEN {available_at} END AS due_us
             FROM {schema}.outbox
             WHERE {condition}",
            created_at = queue.dialect.micros("created_at"),
            available_at = queue.dialect.micros("available_at"),
            schema = queue.schema,
        )
    }

    /// The row does not say whether its event is published.
    pub(super) fn past_event(&self, row: &Row) -> Result<PastEvent, SourceError> {
        Ok(PastEvent { event: self.outbox_event(row)?, due_at: row.micros("due_us")?, is_published: false })
    }

    /// The due times of the delayed events that were written before `since`, and have become due since then. Also returns
    /// when the first of them was written, or else `since`. All times are in microseconds since the Unix epoch.
    pub(crate) async fn timers_due_since(&self, since: i64) -> Result<(HashMap<Uuid, i64>, i64), SourceError> {
        let dialect = self.queue.dialect;
        let read_timers = format!(
            "SELECT event_id, {available_at}, {created_at}
             FROM {schema}.outbox
             WHERE created_at < {since} AND available_at BETWEEN {since} AND {now}",
            available_at = dialect.micros("available_at"),
            created_at = dialect.micros("created_at"),
            schema = self.queue.schema,
            since = dialect.timestamp(since),
            now = self.queue.dialect.current_timestamp(),
        );

        let mut timers = HashMap::new();
        let mut first_written_at = since;
        for row in self.query("read past events", read_timers).await? {
            timers.extend(row.text(0).parse::<Uuid>().ok().zip(row.micros(1)?));
            first_written_at = first_written_at.min(row.micros(2)?.unwrap_or(since));
        }
        Ok((timers, first_written_at))
    }

    /// When those of these events were due that had a delay, in microseconds since the Unix epoch.
    pub(crate) async fn due_times(&self, events: &[(i64, Uuid)]) -> Result<HashMap<Uuid, i64>, SourceError> {
        let mut times = HashMap::new();

        for some in events.chunks(IDS_PER_QUERY) {
            let read_times = format!(
                "SELECT event_id, {available_at}
                 FROM {schema}.outbox
                 WHERE {is_selected} AND available_at > created_at",
                available_at = self.queue.dialect.micros("available_at"),
                schema = self.queue.schema,
                is_selected = self.outbox_rows_sql(some),
            );
            let rows = self.query("read past events", read_times).await?;
            for row in &rows {
                times.extend(row.text(0).parse::<Uuid>().ok().zip(row.micros(1)?));
            }
        }
        Ok(times)
    }

    /// PostgreSQL finds an event by its row's id, and MySQL by its own.
    fn outbox_rows_sql(&self, events: &[(i64, Uuid)]) -> String {
        match self.queue.dialect {
            Dialect::Postgres => format!("id IN ({})", join(events.iter().map(|(row, _)| row), ",")),
            Dialect::MySql => format!("event_id IN ('{}')", join(events.iter().map(|(_, id)| id), "','")),
        }
    }

    fn outbox_event(&self, row: &Row) -> Result<Event, SourceError> {
        let id = row.int("id")?;
        let event_id: Uuid =
            row.text("event_id").parse().map_err(|_| refused(format!("outbox row {id} has no UUID")))?;

        Ok(Event::new(&EventParts {
            id,
            event_id: event_id.into_bytes(),
            aggregate_type: &row.text("aggregate_type"),
            aggregate_id: &row.text("aggregate_id"),
            aggregate_seq: row.optional_int("aggregate_seq")?,
            event_type: &row.text("event_type"),
            schema_version: row.int("schema_version")? as i32,
            content_type: &row.text("content_type"),
            headers: &row.text("headers"),
            destination: row.optional_text("destination").as_deref(),
            created_at: row.micros("created_us")?.unwrap_or_default(),
            payload: self.queue.payload(row, "body").as_deref(),
            ..EventParts::default()
        }))
    }
}
