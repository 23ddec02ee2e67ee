//! Samples the status of streams and consumers, for the overview and the charts. All viewers share one sample, so their
//! number does not change the load on the database.

use super::App;
use super::error::ApiError;
use super::health::{self, Problem, Severity};
use super::scope::Scope;
use crate::monitor::{Monitor, locked};
use crate::service::{Consumer, Service, ShardStatus, Status, StoredSchedule};
use postbox_engine::internal::split_hint;
use postbox_sinks::registry::SinkType;
use postbox_sources::admin::StreamStatus;
use serde::Serialize;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// A sample is reused for this long, or for `COST_FACTOR` times as long as it took, up to `IDLE_INTERVAL`.
const INTERVAL_MIN: Duration = Duration::from_secs(2);
const COST_FACTOR: u32 = 20;
/// The interval without viewers, so that the charts have a history when someone opens them.
const IDLE_INTERVAL: Duration = Duration::from_secs(15);
/// The charts cover one hour.
const HISTORY_MS: i64 = 3_600_000;

#[derive(Default)]
pub(super) struct Sampler {
    /// Locked while a sample is taken.
    last: tokio::sync::Mutex<LastSample>,
    /// This has its own lock, so that `invalidate` does not wait for a running sample.
    valid_until: Mutex<Option<Instant>>,
    points: Mutex<VecDeque<Point>>,
}

#[derive(Default)]
struct LastSample {
    overview: Value,
    /// By database: when its activity was read, and up to where.
    positions: BTreeMap<String, (Instant, i64)>,
    /// By stream: when this relay's count of published events was read, and the count.
    published: BTreeMap<String, (Instant, u64)>,
}

#[derive(Clone, Serialize)]
pub(super) struct Point {
    at_ms: i64,
    streams: BTreeMap<String, Measures>,
    consumers: BTreeMap<String, Measures>,
}

/// `None` means unknown.
#[derive(Clone, Copy, Default, Serialize)]
struct Measures {
    rate: Option<f64>,
    lag_s: f64,
    latency_s: Option<f64>,
    retry: u64,
    dead: u64,
}

impl Sampler {
    pub(super) fn points_after(&self, at_ms: i64) -> Vec<Point> {
        locked(&self.points).iter().filter(|point| point.at_ms > at_ms).cloned().collect()
    }

    /// Makes the next overview show the effect of an operation.
    pub(super) fn invalidate(&self) {
        *locked(&self.valid_until) = None;
    }

    fn add(&self, point: Point) {
        let mut points = locked(&self.points);
        points.retain(|old| old.at_ms > point.at_ms - HISTORY_MS);
        points.push_back(point);
    }
}

impl App {
    /// The reasons that the relay in this process reports at `/readyz`.
    pub(super) fn readiness_problems(&self) -> Vec<Problem> {
        let reasons = self.monitors.iter().flat_map(|monitor| monitor.observations().reasons);
        let mut problems = Vec::from_iter(reasons.map(Problem::from));

        self.redact(problems.iter_mut().map(|problem| &mut problem.message));
        problems
    }

    /// With `[tenants]`, the relay's counters are sums over all tenants, and so give no tenant's rate.
    fn rate_monitors(&self) -> &[Monitor] {
        if self.has_tenants() { &[] } else { &self.monitors }
    }
}

pub(super) async fn run(app: &App, scope: &Scope) {
    loop {
        tokio::time::sleep(IDLE_INTERVAL).await;
        let _ = overview(app, scope).await; // only a tenant's sample can be refused
    }
}

/// The latest sample, which is renewed if it is too old.
pub(super) async fn overview(app: &App, scope: &Scope) -> Result<Value, ApiError> {
    let mut last = scope.sampler.last.lock().await;
    if locked(&scope.sampler.valid_until).is_none_or(|until| until <= Instant::now()) {
        // A single sampler takes no permit, so that searches do not delay it. The samplers of many tenants need a limit.
        let _permit = if app.has_tenants() { Some(app.permit().await?) } else { None };

        let started = Instant::now();
        let sampled = tokio::time::timeout(app.section.query_timeout, sample(app, scope, &mut last)).await;
        last.overview = sampled.unwrap_or_else(|_| {
            let error = ApiError::invalid("the database did not answer in time").hint("run `postbox check`");
            render(vec![database_problem(error)], &[], &[], &[])
        });

        let interval = (started.elapsed() * COST_FACTOR).clamp(INTERVAL_MIN, IDLE_INTERVAL);
        *locked(&scope.sampler.valid_until) = Some(Instant::now() + interval);
    }
    Ok(last.overview.clone())
}

fn database_problem(ApiError { error, hint, .. }: ApiError) -> Problem {
    Problem { severity: Severity::Failing, stream: None, code: "database", message: error, hint }
}

fn schedule_problem(problem: String) -> Problem {
    let (message, hint) = split_hint(&problem);
    Problem {
        severity: Severity::Warning,
        stream: None,
        code: "schedule",
        message: message.into(),
        hint: hint.map(Into::into),
    }
}

fn render(mut problems: Vec<Problem>, streams: &[Value], consumers: &[Value], schedules: &[Value]) -> Value {
    problems.sort_by_key(|problem| std::cmp::Reverse(problem.severity));
    let health = problems.first().map_or(Severity::Ok, |problem| problem.severity);

    json!({
        "at": jiff::Timestamp::now().to_string(),
        "health": health,
        "problems": problems,
        "streams": streams,
        "consumers": consumers,
        "schedules": schedules,
    })
}

async fn sample(app: &App, Scope { service, sampler }: &Scope, last: &mut LastSample) -> Value {
    // `current` adds the consumers that only the database lists.
    let service = &service.current().await;
    let settings = &service.settings;
    // A relay starts a tenant's streams, and holds their leases, only while the tenant has events.
    let needs_relay = settings.tenant.is_none();

    let status = service.status().await;
    // The status query reports a database that fails.
    let schedules = if status.value.is_some() { service.schedules().await.value } else { Vec::new() };
    let Status { mut shards, unstarted } = status.value.unwrap_or_default();
    // An error may quote a payload after its first line. `redact` cuts that off, unless the dashboard shows payloads.
    app.redact(shards.iter_mut().flat_map(|shard| shard.status.last_error.iter_mut().chain(&mut shard.stall)));
    let mut problems = Vec::from_iter(status.errors.into_iter().map(|error| database_problem(error.into())));
    let mut measures = measure_rates(app, service, last, &shards).await;
    let lag_max = settings.notify.clone().unwrap_or_default().lag_max;

    let mut streams = Vec::new();
    // Each chunk has the shards of one stream. The first one carries what applies to the whole stream.
    for shards in shards.chunk_by(|a, b| (a.database.name, &a.status.stream) == (b.database.name, &b.status.stream)) {
        let ShardStatus { database, status: StreamStatus { stream: name, .. }, pause, .. } = &shards[0];
        let total = shards.iter().map(|shard| shard.status.clone()).reduce(StreamStatus::and).unwrap_or_default();
        let is_unowned = needs_relay && shards.iter().any(|shard| shard.status.owner.is_none());
        problems.extend(health::diagnose(name, Some(&total), is_unowned, pause.as_ref(), lag_max));
        if let Some(cause) = shards.iter().find_map(|shard| shard.stall.as_deref()) {
            health::add_stall(&mut problems, name, cause);
        }

        let measured = measures.entry(name.clone()).or_default();
        measured.lag_s = total.oldest_unpublished.unwrap_or_default().as_secs_f64();
        measured.retry = total.retry;
        measured.dead = total.dead;

        let sink = database.sink_of(name).map(SinkType::name);
        let shards = Vec::from_iter(shards.iter().map(ShardStatus::to_json));
        streams.push(json!({ "name": name, "source": database.name, "sink": sink, "paused": pause, "shards": shards }));
    }
    if needs_relay {
        // A stream that has never started has no status, lease or pause.
        problems.extend(unstarted.iter().flat_map(|name| health::diagnose(name, None, false, None, lag_max)));
    }

    let mut consumers = service.consumers().await;
    app.redact(consumers.value.iter_mut().flat_map(|consumer| &mut consumer.status.stall));
    problems.extend(consumers.errors.into_iter().map(|error| database_problem(error.into())));
    problems.extend(consumers.value.iter().flat_map(|consumer| health::diagnose_consumer(consumer, lag_max)));

    problems.extend(schedules.iter().filter_map(StoredSchedule::problem).map(schedule_problem));

    // With `[tenants]`, the relay's reasons are about all tenants, and may quote the error of another one.
    if !app.has_tenants() {
        add_readiness_problems(app, &mut problems);
    }

    sampler.add(Point {
        at_ms: jiff::Timestamp::now().as_millisecond(),
        streams: measures,
        consumers: consumers.value.iter().map(measure_consumer).collect(),
    });

    let consumers = Vec::from_iter(consumers.value.iter().map(Consumer::to_json));
    render(problems, &streams, &consumers, &Vec::from_iter(schedules.iter().map(StoredSchedule::to_json)))
}

/// The relay in this process knows more than the database's status, so its report replaces that of the same problem.
fn add_readiness_problems(app: &App, problems: &mut Vec<Problem>) {
    for problem in app.readiness_problems() {
        // `error` is the last stored error, and `unstarted` says only that no relay has started the stream.
        let replaced_codes = [problem.code, "error", "unstarted"];
        problems.retain(|known| known.stream != problem.stream || !replaced_codes.contains(&known.code));
        problems.push(problem);
    }
}

fn measure_consumer(consumer: &Consumer<'_>) -> (String, Measures) {
    let status = &consumer.status;
    let measures = Measures {
        rate: consumer.work().map(|work| work.rate),
        lag_s: status.lag.unwrap_or_default().as_secs_f64(),
        latency_s: None,
        retry: status.retry,
        dead: status.dead,
    };
    (status.consumer.clone(), measures)
}

/// The rate and latency of each stream since the last sample. They cover all relays if the database records their
/// progress, and otherwise only the relay in this process.
async fn measure_rates(
    app: &App,
    service: &Service,
    last: &mut LastSample,
    shards: &[ShardStatus<'_>],
) -> BTreeMap<String, Measures> {
    let names = |database: &str| {
        BTreeSet::from_iter(
            shards.iter().filter(|shard| shard.database.key() == database).map(|shard| shard.status.stream.clone()),
        )
    };

    // This relay's own counts are the fallback. The second loop replaces them where the database has a record.
    let mut measures = BTreeMap::new();
    for served in app.rate_monitors().iter().flat_map(|monitor| &monitor.served) {
        let name = served.stream.to_string();
        let count = served.counters.snapshot().published;
        let before = last.published.insert(name.clone(), (Instant::now(), count));
        let rate = before.map(|(at, before)| count.saturating_sub(before) as f64 / at.elapsed().as_secs_f64());
        if shards.iter().any(|shard| shard.status.stream == name) {
            measures.insert(name, Measures { rate, ..Measures::default() });
        }
    }

    for database in service.settings.databases() {
        let key = database.key();
        let before = last.positions.remove(&key);
        // The status query has reported a database that fails.
        let Ok(Some(activity)) = service.activity(database, before.map(|(_, position)| position)).await else {
            continue;
        };
        last.positions.insert(key.clone(), (Instant::now(), activity.position));

        // A rate needs two samples.
        let Some((since, _)) = before else { continue };
        for name in names(&key) {
            let progress = activity.streams.iter().find(|progress| progress.stream == name);
            let rate = Some(progress.map_or(0, |progress| progress.events) as f64 / since.elapsed().as_secs_f64());
            let latency_s = progress.and_then(|progress| progress.latency).map(|latency| latency.as_secs_f64());
            measures.insert(name, Measures { rate, latency_s, ..Measures::default() });
        }
    }
    measures
}
