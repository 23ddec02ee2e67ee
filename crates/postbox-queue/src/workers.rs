//! What a consumer's workers are doing, from their heartbeats and leases.
//!
//! A lease is a worker's claim on a batch of events from one or more lanes, and a lane holds one aggregate's events.
//! The client libraries' workers send heartbeats. A worker that calls the SQL function `take` is known only by its
//! leases.

use crate::database::queue::Queue;
use crate::roster::heartbeats::SILENCE_MAX;
use postbox_db::internal::sql::{Dialect, Row};
use postbox_engine::SourceError;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

const ACTION: &str = "read the workers' status";
/// The rate is the average over this many seconds.
const RATE_WINDOW_S: u32 = 10;

/// One consumer's workers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Work {
    /// The live workers, and the silent ones that still have a lease. Those that call `take` send no heartbeats.
    pub workers: Vec<WorkerStatus>,
    /// The longest first.
    pub running: Vec<Running>,
    /// Applied events per second.
    pub rate: f64,
    /// The consumer's option `rate`, such as `14/s`.
    pub rate_max: Option<String>,
    /// The events of a listed type that wait for a worker with a handler.
    pub unhandled: u64,
    /// The number of events that have stepped aside, for each type.
    pub aside: BTreeMap<String, u64>,
    /// The total of failed attempts.
    pub failures: u64,
    /// The total of events that were dropped because the consumer's `event_types` does not list their type.
    pub ignored: u64,
    /// Whether an event has been due for `SILENCE_MAX`, or has a lease.
    pub(super) needs_worker: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub struct WorkerStatus {
    pub name: String,
    pub concurrency: u64,
    pub uptime: Duration,
    /// The time since the last heartbeat.
    pub last_seen: Duration,
    /// The leases of that heartbeat, each with the milliseconds that it had run, if it had started.
    held: HashMap<String, Option<u64>>,
    id: String,
    /// The time limit of its handlers, or zero without one.
    timeout: Duration,
}

impl WorkerStatus {
    /// A silent worker is listed only while it holds a lease, whose handler may be using its only connection.
    pub fn is_alive(&self) -> bool {
        self.last_seen < SILENCE_MAX + self.timeout
    }

    fn is_silent(&self) -> bool {
        self.last_seen >= SILENCE_MAX
    }
}

/// A lease that has no outcome yet, and one of its events.
#[derive(Clone, Debug, PartialEq)]
pub struct Running {
    /// `None` for a lease from `take`.
    pub worker: Option<String>,
    pub event_id: String,
    pub event_type: String,
    pub duration: Duration,
    worker_id: Option<String>,
}

impl Running {
    /// Names need not be unique: a restarted container keeps its host name and its process id.
    pub fn is_on(&self, worker: &WorkerStatus) -> bool {
        self.worker_id.as_ref() == Some(&worker.id)
    }
}

impl Queue {
    /// Leaves out `unhandled` and `aside`, which are counted with the events.
    pub(super) async fn work(&self, consumer: &str) -> Result<Work, SourceError> {
        let name = self.dialect.literal(consumer);
        let mut work = self.totals(&name).await?;

        let leases = self.query(ACTION, self.open_leases_sql(&name)).await?;
        let leases = leases.iter().map(OpenLease::read).collect::<Result<Vec<_>, SourceError>>()?;

        work.workers = self
            .query(ACTION, self.workers_sql(&name))
            .await?
            .iter()
            .map(read_worker)
            .collect::<Result<_, SourceError>>()?;
        work.workers.retain(|worker| !worker.is_silent() || leases.iter().any(|lease| lease.is_of(worker)));
        work.needs_worker |= !leases.is_empty();

        work.running = leases.into_iter().filter_map(|lease| lease.running(&work.workers)).collect();
        work.running.sort_by_key(|running| std::cmp::Reverse(running.duration));
        Ok(work)
    }

    /// The counters of [`Work`], without its workers and leases. `name` is the consumer's name as a literal.
    async fn totals(&self, name: &str) -> Result<Work, SourceError> {
        let schema = &self.schema;
        let now = self.dialect.current_timestamp();
        let silence = SILENCE_MAX.as_secs();
        // `queue_applied` has one row for each batch on PostgreSQL, and one for each event on MySQL.
        let applied = if self.dialect == Dialect::Postgres { "sum(cardinality(event_ids))" } else { "count(*)" };
        // `needs_worker` is 1 if a lane has been due for `SILENCE_MAX`.
        let read_totals = format!(
            "SELECT
               (SELECT failures FROM {schema}.queue_counter WHERE consumer = {name}) AS failures,
               (SELECT ignored FROM {schema}.queue_counter WHERE consumer = {name}) AS ignored,
               (SELECT {applied}
                FROM {schema}.queue_applied
                WHERE consumer = {name} AND applied_at > {now} - INTERVAL '{RATE_WINDOW_S}' SECOND) AS applied,
               (SELECT 1
                FROM {schema}.queue_lane
                WHERE consumer = {name} AND due_at < {now} - INTERVAL '{silence}' SECOND
                ORDER BY due_at
                LIMIT 1) AS needs_worker,
               coalesce(
                 (SELECT rate
                  FROM {schema}.queue_worker
                  WHERE consumer = {name} AND rate IS NOT NULL AND seen_at > {now} - INTERVAL '{silence}' SECOND
                  ORDER BY started_at DESC
                  LIMIT 1),
                 (SELECT rate FROM {schema}.queue_consumer WHERE consumer = {name})) AS rate_max"
        );

        let rows = self.query(ACTION, read_totals).await?;
        let row = &rows[0];
        Ok(Work {
            failures: row.int("failures")?.unsigned_abs(),
            ignored: row.int("ignored")?.unsigned_abs(),
            rate: row.int("applied")? as f64 / f64::from(RATE_WINDOW_S),
            rate_max: row.optional_string("rate_max"),
            needs_worker: row.flag("needs_worker")?,
            ..Work::default()
        })
    }

    /// Selects what [`read_worker`] reads.
    fn workers_sql(&self, name: &str) -> String {
        let schema = &self.schema;
        let id = self.uuid_text_sql("id");
        let uptime = self.age_sql("started_at");
        let last_seen = self.age_sql("seen_at");
        format!(
            "SELECT {id} AS id, name, concurrency, held, timeout_ms, {uptime} AS uptime, {last_seen} AS last_seen
             FROM {schema}.queue_worker
             WHERE consumer = {name}
             ORDER BY name"
        )
    }

    /// Selects an [`OpenLease`] for each lease without an outcome, with the first event of its first lane.
    fn open_leases_sql(&self, name: &str) -> String {
        let schema = &self.schema;
        let id = self.uuid_text_sql("s.id");
        let worker = self.uuid_text_sql("s.worker");
        let event_id = self.uuid_text_sql("e.event_id");

        // On PostgreSQL, a lease lists its `lanes` and the first event id in each (`firsts`). On MySQL, a lane names
        // its lease and its first event (`head`). A lease from `take` has no `taken_at` there, so its start is computed
        // from its expiry.
        match self.dialect {
            Dialect::Postgres => format!(
                "SELECT {id} AS id, {worker} AS worker, {event_id} AS event_id, e.event_type, {age} AS age
                 FROM {schema}.queue_lease s
                 CROSS JOIN LATERAL (
                   SELECT event_id, event_type
                   FROM {schema}.queue
                   WHERE consumer = s.consumer AND lane = s.lanes[1] AND id = s.firsts[1]
                   LIMIT 1
                 ) e
                 WHERE s.consumer = {name} AND concat(s.state) = 'open'",
                age = self.age_sql("s.taken_at")
            ),
            Dialect::MySql => format!(
                "SELECT {id} AS id, {worker} AS worker, {event_id} AS event_id, e.event_type, {age} AS age
                 FROM {schema}.queue_lease s
                 STRAIGHT_JOIN {schema}.queue_consumer c ON c.consumer = s.consumer
                 STRAIGHT_JOIN {schema}.queue_lane l ON l.consumer = s.consumer
                   AND l.lane = (SELECT min(o.lane) FROM {schema}.queue_lane o WHERE o.lease = s.id)
                 STRAIGHT_JOIN {schema}.queue e ON e.consumer = l.consumer AND e.lane = l.lane AND e.id = l.head
                 WHERE s.consumer = {name} AND s.state = 'open' AND s.outcome IS NULL",
                age = self.age_sql("coalesce(s.taken_at, s.expires_at - INTERVAL c.lease_ms * 1000 MICROSECOND)")
            ),
        }
    }

    /// The microseconds since `timestamp`, which the function `age` reads.
    fn age_sql(&self, timestamp: &str) -> String {
        let now = self.dialect.now();
        let then = self.dialect.micros(timestamp);
        format!("{now} - {then}")
    }
}

fn age(row: &Row, column: &str) -> Result<Duration, SourceError> {
    Ok(Duration::from_micros(row.micros(column)?.unwrap_or_default().unsigned_abs()))
}

fn read_worker(row: &Row) -> Result<WorkerStatus, SourceError> {
    Ok(WorkerStatus {
        id: row.text("id"),
        name: row.text("name"),
        concurrency: row.int("concurrency")?.unsigned_abs(),
        uptime: age(row, "uptime")?,
        last_seen: age(row, "last_seen")?,
        timeout: Duration::from_millis(row.int("timeout_ms")?.unsigned_abs()),
        // One worker's mistake must not hide the others.
        held: serde_json::from_str(&row.text("held")).unwrap_or_default(),
    })
}

/// A lease without an outcome. Its worker may not have started on it yet.
struct OpenLease {
    id: String,
    worker: Option<String>,
    event_id: String,
    event_type: String,
    age: Duration,
}

impl OpenLease {
    fn read(row: &Row) -> Result<OpenLease, SourceError> {
        Ok(OpenLease {
            id: row.text("id"),
            worker: row.optional_string("worker").filter(|id| !id.is_empty()),
            event_id: row.text("event_id"),
            event_type: row.text("event_type"),
            age: age(row, "age")?,
        })
    }

    fn is_of(&self, worker: &WorkerStatus) -> bool {
        self.worker.as_ref() == Some(&worker.id)
    }

    /// A live worker's heartbeat says how long each lease has run, and the result is `None` for one that has not
    /// started. Any other lease counts from the time that it was taken.
    fn running(self, workers: &[WorkerStatus]) -> Option<Running> {
        let worker = workers.iter().find(|worker| self.is_of(worker));
        let duration = match worker.filter(|worker| !worker.is_silent()) {
            Some(worker) => {
                let running_ms = worker.held.get(&self.id).copied().flatten()?;
                Duration::from_millis(running_ms) + worker.last_seen
            }
            None => self.age,
        };

        let worker = worker.map(|worker| worker.name.clone());
        Some(Running { worker, event_id: self.event_id, event_type: self.event_type, duration, worker_id: self.worker })
    }
}
