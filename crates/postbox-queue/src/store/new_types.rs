//! Records when the first event of each type arrives, and stores the events of new types for future consumers.
//!
//! A type is new for one hour. The schema's `new_types.sql` says what becomes of its events.

use super::event::{Outcome, QueueEvent};
use super::pieces;
use super::receipts::TYPE_CHARS_MAX;
use crate::database::link::Link;
use crate::sync::locked;
use postbox_db::internal::sql::{Dialect, join};
use postbox_engine::SourceError;
use std::borrow::Borrow;
use std::collections::{BTreeSet, HashSet};
use std::time::Duration;
use tokio::time::Instant;

/// How long a type is new. The queue's routines have the same value.
pub(crate) const NEW_TYPE_PERIOD: Duration = Duration::from_secs(3_600);

/// A link remembers this many types, and then forgets them all.
pub(super) const TYPES_MAX: usize = 10_000;

/// A larger batch is stored in several statements, so that each fits into MySQL's packet limit.
const FUTURE_BYTES_MAX: usize = 1 << 20;
/// An estimate for the parts of a row that [`QueueEvent::bytes`] leaves out.
const ROW_BYTES: usize = 256;

impl QueueEvent {
    /// Whether a handler that starts later could get this event.
    fn may_get_handler(&self) -> bool {
        self.outcome == Outcome::Apply && self.repeat_of.is_none()
    }
}

pub(super) fn can_be_listed(event_type: &str) -> bool {
    (1..=TYPE_CHARS_MAX).contains(&event_type.chars().count()) && !event_type.contains('\0')
}

impl Link {
    /// Those of the types that are new. A type that the database has never seen is new from now on.
    pub(crate) async fn new_types<'a>(&self, types: BTreeSet<&'a str>) -> Result<HashSet<&'a str>, SourceError> {
        let unknown = {
            let mut known = locked(&self.new_until);
            if known.len() > TYPES_MAX {
                known.clear();
            }
            Vec::from_iter(types.iter().copied().filter(|name| can_be_listed(name) && !known.contains_key(*name)))
        };

        if !unknown.is_empty() {
            Box::pin(self.record_types(&unknown)).await?;
        }

        let known = locked(&self.new_until);
        let now = Instant::now();
        Ok(types.into_iter().filter(|name| known.get(*name).is_some_and(|until| *until > now)).collect())
    }

    /// The types of these events that are new.
    pub(super) async fn new_types_of<'a>(
        &self,
        events: &'a [impl Borrow<QueueEvent>],
    ) -> Result<HashSet<&'a str>, SourceError> {
        let candidates = events.iter().map(Borrow::borrow).filter(|event| event.may_get_handler());
        let mut types = BTreeSet::new();
        types.extend(candidates.map(|event| &*event.event_type));

        self.new_types(types).await
    }

    /// `types` are sorted, so that two relays cannot deadlock.
    async fn record_types(&self, types: &[&str]) -> Result<(), SourceError> {
        let queue = &self.queue;
        let dialect = queue.dialect;
        let now = queue.dialect.current_timestamp();

        let add_types = format!(
            "INSERT INTO {schema}.queue_type (event_type, first_at)
             VALUES {rows}
             {or_keep}",
            schema = queue.schema,
            rows = join(types.iter().map(|name| format!("({}, {now})", dialect.literal(name))), ", "),
            or_keep = or_keep_sql(dialect),
        );
        let read_ages = format!(
            "SELECT event_type, {now} - {first_at}
             FROM {schema}.queue_type
             WHERE event_type IN {types}",
            now = dialect.now(),
            first_at = dialect.micros("first_at"),
            schema = queue.schema,
            types = dialect.literals(types),
        );

        for row in self.transaction("record the event types", vec![add_types, read_ages]).await? {
            let age = Duration::from_micros(row.micros(1)?.unwrap_or_default().unsigned_abs());
            locked(&self.new_until).insert(row.text(0), Instant::now() + NEW_TYPE_PERIOD.saturating_sub(age));
        }
        Ok(())
    }

    /// Stores events for the consumers that do not exist yet, in this order. Their types must be new.
    pub(crate) async fn store_for_future(&self, events: &[QueueEvent]) -> Result<(), SourceError> {
        let mut rows = Vec::new();
        let mut bytes = 0;

        for event in events.iter().filter(|event| event.may_get_handler()) {
            bytes += event.bytes() + ROW_BYTES;
            if bytes > FUTURE_BYTES_MAX {
                self.insert_future_rows(std::mem::take(&mut rows)).await?;
                bytes = event.bytes() + ROW_BYTES;
            }
            rows.push(self.future_row_sql(event, self.fits_into_statement(event).await?));
        }
        self.insert_future_rows(rows).await
    }

    /// An event that does not fit is stored without its content.
    async fn fits_into_statement(&self, event: &QueueEvent) -> Result<bool, SourceError> {
        if self.queue.dialect == Dialect::Postgres || event.bytes() <= FUTURE_BYTES_MAX {
            return Ok(true);
        }

        let packet_bytes =
            self.query("read the packet limit", "SELECT @@max_allowed_packet".into()).await?[0].int(0)?;
        Ok(pieces::fits_into_statement(event, packet_bytes as usize))
    }

    async fn insert_future_rows(&self, rows: Vec<String>) -> Result<(), SourceError> {
        if rows.is_empty() {
            return Ok(());
        }

        let add_events = format!(
            "INSERT INTO {schema}.queue_future (
               stored_at, event_id, lane, digest, aggregate_seq, schema_version,
               event_type, topic, aggregate_type, aggregate_id, content_type, headers, payload, published_at)
             VALUES {rows}
             {or_keep}",
            schema = self.queue.schema,
            rows = rows.join(","),
            or_keep = or_keep_sql(self.queue.dialect),
        );
        self.query("keep the events of new types", add_events).await.map(drop)
    }

    fn future_row_sql(&self, event: &QueueEvent, fits: bool) -> String {
        let queue = &self.queue;
        let dialect = queue.dialect;

        let aggregate_id = event.aggregate_id.as_deref().unwrap_or_default();
        let texts = [&*event.event_type, &event.topic, &event.aggregate_type, aggregate_id, &event.content_type];
        let payload = event.payload.as_deref().filter(|_| fits);

        format!(
            "({now}, {event_id}, {lane}, {digest}, {aggregate_seq}, {schema_version}, {texts}, \
             {headers}, {payload}, {published_at})",
            published_at = event.published_sql(dialect),
            now = queue.dialect.current_timestamp(),
            event_id = queue.uuid_sql(event.event_id),
            lane = queue.uuid_sql(event.lane()),
            digest = event.digest.0,
            aggregate_seq = event.aggregate_seq.map_or("NULL".into(), |seq| seq.to_string()),
            schema_version = event.schema_version,
            texts = join(texts.map(|text| dialect.literal(text)), ", "),
            headers = dialect.optional(fits.then_some(&*event.headers)),
            payload = payload.map_or("NULL".into(), |payload| dialect.bytes(payload)),
        )
    }
}

/// Ends an `INSERT` into either table, and leaves an existing row as it is.
fn or_keep_sql(dialect: Dialect) -> &'static str {
    match dialect {
        Dialect::Postgres => "ON CONFLICT DO NOTHING",
        Dialect::MySql => "ON DUPLICATE KEY UPDATE event_type = event_type",
    }
}
