//! `cargo x bench table`: compares the relay on an existing outbox table with the textbook polling loop
//! (`xtask/textbook`). Both run as separate processes, in turn, on the same servers and on identical tables.
//!
//! Targets are printed next to the measurements. Only a wrong delivery fails the benchmark.

use super::drain::{Drained, drain_into};
use super::steady::{Steady, require_exact};
use super::{ResultFields, SMALL, Scale, TableDatabase, at_least, at_most, line, median, round};
use crate::audit;
use crate::latencies::ms;
use crate::load::KEYS;
use crate::machine::CpuMonitor;
use crate::relay::Relay;
use crate::shell;
use crate::source_world::{Database, Deployment, Source, SourceWorld, Textbook, debug_relay};
use crate::world::Setup;
use anyhow::{Context, Result, ensure};
use hdrhistogram::Histogram;
use std::time::Duration;

/// The relay's drain rate should be at least this multiple of the loop's.
const DRAIN_RATIO_MIN: f64 = 1.3;
/// The relay's median latency should be at most this fraction of the loop's.
const LATENCY_RATIO_MAX: f64 = 0.1;
const RSS_MB_MAX: f64 = 96.0;
/// With `BACKLOG_FACTOR` times the backlog, the relay should keep this fraction of its drain rate.
const BACKLOG_RATIO_MIN: f64 = 0.8;
const BACKLOG_FACTOR: u64 = 10;

/// Not measured: the process starts and connects.
const WARM_UP: Duration = Duration::from_secs(4);
/// Published rows in the table before latency is measured, so that queries are not planned for an empty table.
const RETAINED: u64 = 30_000;
/// The rows that one statement adds to a backlog.
const FILL_ROWS: u64 = 10_000;

const INSERT: &str = "INSERT INTO app.outbox_events (aggregate_type, aggregate_id, event_type, payload, headers)
    VALUES ('order', $1, 'order.placed', $3::text::jsonb, jsonb_build_object('correlation_id', $2::bigint::text))";

#[derive(Clone, Copy, Debug)]
enum Publisher {
    Textbook,
    Postbox,
}

struct Bench {
    world: SourceWorld,
    source: Source,
    scale: Scale,
    textbook: Textbook,
}

pub(super) async fn run(scale: Scale) -> Result<()> {
    // A smoke test needs only a few batches, and the large backlog would dominate its time.
    let events = scale.events(if scale.small { 90_000 } else { 200_000 });
    ensure!(events > 0 && scale.rounds(3) > 0 && scale.rate > 0, "--events, --rounds and --rate must be at least 1");
    let mut bench = Bench::start(scale)?;
    // The textbook loop is written for PostgreSQL.
    let compare = bench.source.database == Database::Postgres;
    if !scale.small {
        bench.drain(Publisher::Postbox, events).await?; // warms up the broker's JIT compiler
    }
    let watch = CpuMonitor::start()?;
    let (mut textbook, mut relay) = (Vec::new(), Vec::new());
    for _ in 0..scale.rounds(3) {
        if compare {
            textbook.push(bench.drain(Publisher::Textbook, events).await?);
        }
        relay.push(bench.drain(Publisher::Postbox, events).await?);
    }
    let rate = |runs: &[Drained]| median(runs.iter().map(|run| run.events_per_s).collect());
    let cpu = |runs: &[Drained]| median(runs.iter().map(|run| run.cpu_us_per_event).collect());
    let rss = |runs: &[Drained]| runs.iter().map(|run| run.rss_mb).fold(0.0, f64::max);
    let mut figures: ResultFields = vec![
        ("scenario", "table".into()),
        ("source", bench.source.name.into()),
        ("events", events.into()),
        ("size", scale.size.into()),
        ("events_per_s", rate(&relay).into()),
        ("relay_cpu_us_per_event", cpu(&relay).into()),
    ];
    if compare {
        figures.extend([
            ("textbook_per_s", rate(&textbook).into()),
            ("textbook_cpu_us_per_event", cpu(&textbook).into()),
            ("textbook_rss_mb", rss(&textbook).into()),
            ("drain_ratio", at_least(rate(&relay) / rate(&textbook), DRAIN_RATIO_MIN)),
        ]);
        let (textbook, relay) = (bench.latency(Publisher::Textbook).await?, bench.latency(Publisher::Postbox).await?);
        figures.extend([
            ("rate", scale.rate.into()),
            ("p50_ms", ms(&relay, 50.0).into()),
            ("p99_ms", ms(&relay, 99.0).into()),
            ("textbook_p50_ms", ms(&textbook, 50.0).into()),
            ("textbook_p99_ms", ms(&textbook, 99.0).into()),
            ("p50_ratio", at_most(ms(&relay, 50.0) / ms(&textbook, 50.0), LATENCY_RATIO_MAX)),
            ("p99_ratio", round(ms(&relay, 99.0) / ms(&textbook, 99.0)).into()),
        ]);
    }
    let large = bench.drain(Publisher::Postbox, BACKLOG_FACTOR * events).await?;
    figures.extend([
        ("large_backlog_per_s", large.events_per_s.into()),
        ("large_backlog_ratio", at_least(large.events_per_s / rate(&relay), BACKLOG_RATIO_MIN)),
        ("relay_rss_mb", at_most(rss(&relay).max(large.rss_mb), RSS_MB_MAX)),
        ("foreign_cores", watch.foreign_cores()?.into()),
        ("cores", std::thread::available_parallelism()?.get().into()),
    ]);
    println!("{}", line(&figures));
    Ok(())
}

impl Bench {
    fn start(scale: Scale) -> Result<Bench> {
        let mysql = scale.source == TableDatabase::Mysql;
        let relay = if scale.small { debug_relay()? } else { shell::build_for_users()? };
        let textbook = Textbook::build(scale.small)?;
        let world = SourceWorld::start(&relay, Setup { bench: true, ..Setup::default() })?;
        Ok(Bench { world, source: if mysql { Source::MYSQL_TABLE } else { Source::TABLE }, scale, textbook })
    }

    fn spawn(&self, publisher: Publisher, deployment: &Deployment) -> Result<Relay> {
        match publisher {
            Publisher::Postbox => deployment.relay("relay"),
            Publisher::Textbook => deployment.textbook(&self.textbook),
        }
    }

    /// Measures how fast `publisher` drains a new table with a backlog of `events`.
    async fn drain(&mut self, publisher: Publisher, events: u64) -> Result<Drained> {
        let mut deployment = self.world.deploy(self.source).await?;
        fill(&mut deployment, events, self.scale.size, "NULL").await?;
        let Deployment { bootstrap, topic, .. } = &deployment;
        let drained = drain_into(bootstrap, topic, 0, events, || Ok(vec![self.spawn(publisher, &deployment)?]))?;
        eprintln!("{publisher:?}: {} events/s, {} MB", drained.events_per_s, drained.rss_mb);
        let audit = audit::read(bootstrap, topic)?;
        require_exact(&audit, events)
            .and(require_marked(&mut deployment).await)
            .with_context(|| format!("{publisher:?}"))?;
        Ok(drained)
    }

    /// Measures the time from COMMIT to the consumer at a steady rate, in microseconds.
    async fn latency(&mut self, publisher: Publisher) -> Result<Histogram<u64>> {
        let (scale @ Scale { size, .. }, mut deployment) = (self.scale, self.world.deploy(self.source).await?);
        fill(&mut deployment, if scale.small { RETAINED / u64::from(SMALL) } else { RETAINED }, size, "now()").await?;
        let process = self.spawn(publisher, &deployment)?;
        let latency = Steady { scale, insert: INSERT, warm_up: WARM_UP }.measure(&deployment, process).await;
        let marked = require_marked(&mut deployment).await;
        latency.and_then(|latency| marked.map(|()| latency)).with_context(|| format!("{publisher:?}"))
    }
}

/// Inserts the events `0..events` as [`crate::load::place`] numbers them, and updates the planner's statistics. `published_at` is an
/// SQL expression.
async fn fill(deployment: &mut Deployment, events: u64, size: usize, published_at: &str) -> Result<()> {
    let postgres = deployment.source.database == Database::Postgres;
    let as_json = if postgres { "::jsonb" } else { "" };
    let session = &mut deployment.session;
    // MySQL has no generate_series.
    let numbers = Vec::from_iter((0..FILL_ROWS).map(|n| format!("({n})"))).join(",");
    session.execute("CREATE TABLE app.numbers (n bigint PRIMARY KEY)").await?;
    session.execute(&format!("INSERT INTO app.numbers VALUES {numbers}")).await?;
    let padding = size.saturating_sub(r#"{"seq": 1, "fill": ""}"#.len());
    for first in (0..events).step_by(FILL_ROWS as usize) {
        let insert = format!(
            r#"INSERT INTO app.outbox_events (aggregate_type, aggregate_id, event_type, payload, headers, published_at)
            SELECT 'order', concat((n + {first}) % {KEYS}), 'order.placed',
              concat('{{"seq": ', floor((n + {first}) / {KEYS}) + 1,
                ', "fill": "', repeat('x', {padding}), '"}}'){as_json},
              '{{"correlation_id": "7c9e6679-7425-40de-944b-e07fc1f90ae7"}}', {published_at}
            FROM app.numbers WHERE n + {first} < {events} ORDER BY n"#
        );
        session.execute(&insert).await?;
    }
    if postgres {
        session.execute("VACUUM ANALYZE app.outbox_events").await?; // InnoDB updates its statistics by itself
    }
    Ok(())
}

async fn require_marked(deployment: &mut Deployment) -> Result<()> {
    let pending = deployment.pending().await?;
    ensure!(pending == 0, "{pending} rows are not marked");
    Ok(())
}
