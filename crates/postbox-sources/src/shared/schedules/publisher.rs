//! Publishes the events of due schedules. It runs only during a lease term, so a database that relays refuse as a copy gets
//! none. Each event is written in the transaction that advances its schedule, and only if the schedule is as it was read.

use super::needs_relay_sql;
use super::times::{Advance, Times};
use postbox_db::internal::sql::{Connection, Dialect, Row};
use postbox_engine::SourceError;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

/// How soon a new or changed schedule is noticed.
const INTERVAL: Duration = Duration::from_secs(5);
/// How soon a schedule is tried again that another transaction has locked.
const LOCKED_PAUSE: Duration = Duration::from_millis(500);
const PAGE_ROWS: usize = 200;
/// Changes whenever a schedule's times do.
const VERSION: &str = "concat_ws(' ', since, next_at)";

pub(crate) struct Publisher {
    connection: Arc<Connection>,
    /// Quoted.
    schema: String,
    /// The last error that was logged.
    error: Option<String>,
}

impl Publisher {
    /// Publishes what is due now, so that even a short term delivers it. The result runs until it is dropped.
    pub(crate) async fn start(connection: Arc<Connection>, schema: &str) -> impl Future<Output = ()> + use<> {
        let schema = connection.dialect().identifier(schema);
        let mut publisher = Publisher { connection, schema, error: None };
        let mut pause = Box::pin(publisher.round()).await;

        async move {
            loop {
                tokio::time::sleep(pause).await;
                pause = publisher.round().await;
            }
        }
    }

    /// Returns the time until the next round.
    async fn round(&mut self) -> Duration {
        let result = self.publish_due().await;
        let error = result.as_ref().err().map(ToString::to_string);

        // The stream reports a lost connection.
        if let Some(error) = error.as_ref().filter(|_| error != self.error && !self.connection.is_closed()) {
            tracing::warn!(%error, "could not publish the events of schedules; delivery continues");
        }
        self.error = error;
        result.unwrap_or(INTERVAL)
    }

    /// A schedule that fails does not stop the others.
    async fn publish_due(&self) -> Result<Duration, SourceError> {
        let rows = self.read_upcoming().await?;
        let mut pause = if rows.len() == PAGE_ROWS { LOCKED_PAUSE } else { INTERVAL };
        let mut outcome = Ok(());

        for row in &rows {
            match self.advance(row).await {
                Ok(wait) => pause = pause.min(wait),
                Err(error) => outcome = Err(error),
            }
        }
        outcome.map(|()| pause)
    }

    /// The schedules that need a relay before the next round.
    async fn read_upcoming(&self) -> Result<Vec<Row>, SourceError> {
        let dialect = self.connection.dialect();
        let next_round = format!("{} + INTERVAL '{}' SECOND", dialect.current_timestamp(), INTERVAL.as_secs());
        let read_schedules = format!(
            "SELECT name, cron, zone, {VERSION} AS version, {since} AS since_us, {next_at} AS next_us, {now} AS now_us
             FROM {schema}.schedule
             WHERE {needs_relay}
             ORDER BY next_at
             LIMIT {PAGE_ROWS}",
            since = dialect.micros("since"),
            next_at = dialect.micros("next_at"),
            now = dialect.now(),
            schema = self.schema,
            needs_relay = needs_relay_sql(&next_round),
        );
        self.connection.query("read the schedules", read_schedules).await
    }

    /// Returns how soon the schedule needs another look.
    async fn advance(&self, row: &Row) -> Result<Duration, SourceError> {
        const ACTION: &str = "advance a schedule";

        let dialect = self.connection.dialect();
        let name = row.text("name");
        let now = row.int("now_us")?;
        let since = row.micros("since_us")?.unwrap_or_default();
        let stored = row.micros("next_us")?;

        if let Some(later) = stored.filter(|stored| *stored > now) {
            return Ok(Duration::from_micros(later.abs_diff(now)));
        }

        let times = Times::parse(&row.text("cron"), &row.text("zone"));
        let change = match times.and_then(|times| times.advance(since, stored, now)) {
            Ok(Advance { due, next }) => {
                let event = due.map(|due| event_sql(dialect, &name, since, due));
                self.change_sql(row, &format!("next_at = {}", dialect.timestamp(next)), event)
            }
            Err(error) => {
                tracing::error!(schedule = name, "the schedule publishes nothing, because {error}");

                // A stored time is from an earlier expression, and is still owed.
                let event = stored.map(|due| event_sql(dialect, &name, since, due));
                self.change_sql(row, &format!("next_at = NULL, error = {}", dialect.literal(&error)), event)
            }
        };

        self.connection.query(ACTION, change).await?;
        Ok(LOCKED_PAUSE)
    }

    /// One transaction that applies `assignment` and inserts the `event`, unless the schedule has changed or is locked.
    fn change_sql(&self, row: &Row, assignment: &str, event: Option<String>) -> String {
        let dialect = self.connection.dialect();
        let schema = &self.schema;
        let unchanged = format!(
            "FROM {schema}.schedule
             WHERE name = {name} AND {stored} = {version}
             FOR UPDATE SKIP LOCKED",
            name = dialect.literal(&row.text("name")),
            stored = dialect.exact(VERSION),
            version = dialect.literal(&row.text("version")),
        );
        let insert = event.map(|event| {
            format!(
                "INSERT INTO {schema}.outbox (event_id, aggregate_type, aggregate_id, headers, event_type, payload)
                 SELECT {event}, event_type, payload"
            )
        });

        if dialect == Dialect::Postgres {
            let update = format!("UPDATE {schema}.schedule SET {assignment} WHERE name = (SELECT name {unchanged})");
            return match insert {
                Some(insert) => format!("WITH due AS ({update} RETURNING event_type, payload) {insert} FROM due"),
                None => update,
            };
        }

        let insert = insert.map(|insert| format!("{insert} FROM {schema}.schedule WHERE name = @postbox_schedule;"));
        format!(
            "BEGIN;
             SET @postbox_schedule = NULL;
             SELECT name INTO @postbox_schedule {unchanged};
             UPDATE {schema}.schedule SET {assignment} WHERE name = @postbox_schedule;
             {insert}
             COMMIT",
            insert = insert.unwrap_or_default(),
        )
    }
}

/// The event's id, aggregate and headers. The id is derived, so that consumers drop the repeat if a failover loses the
/// transaction. `since` tells apart the schedules of two services that have the same name.
fn event_sql(dialect: Dialect, name: &str, since: i64, due: i64) -> String {
    let due_at = jiff::Timestamp::from_microsecond(due).unwrap_or_default().to_string();
    let hash = xxhash_rust::xxh3::xxh3_128(format!("{name} {since} {due_at}").as_bytes());

    let id = uuid::Builder::from_custom_bytes(hash.to_be_bytes()).into_uuid();
    let aggregate_id = dialect.literal(&format!("{name}/{due_at}"));
    let headers = dialect.literal(&json!({ "schedule": name, "due_at": due_at }).to_string());

    match dialect {
        Dialect::Postgres => format!("'{id}'::uuid, 'schedule', {aggregate_id}, {headers}::jsonb"),
        Dialect::MySql => format!("'{id}', 'schedule', {aggregate_id}, {headers}"),
    }
}
