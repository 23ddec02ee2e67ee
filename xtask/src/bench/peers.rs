//! `cargo x bench peers`: compares the WAL source and the log source with Debezium's outbox router, tuned for speed.
//! Each runs as a separate process, in turn, on the same servers. The readers of the WAL decode the very same backlog.
//!
//! Targets are printed next to the measurements. Only a wrong delivery fails the benchmark.

use super::drain::{Drained, drain_into};
use super::steady::{Steady, require_exact};
use super::{ResultFields, Scale, at_least, at_most, line, median, round};
use crate::audit;
use crate::latencies::ms;
use crate::load::KEYS;
use crate::machine::CpuMonitor;
use crate::relay::Relay;
use crate::shell;
use crate::source_world::{Deployment, Source, SourceWorld, debug_relay};
use crate::world::Setup;
use anyhow::{Context, Result, ensure};
use hdrhistogram::Histogram;
use postbox_testkit::services::{DebeziumSetup, PgVersion, free_port};
use std::time::{Duration, Instant};

/// The WAL source should reach this multiple of Debezium's drain rate, or else this share of `pg_recvlogical`'s.
const DRAIN_RATIO_MIN: f64 = 2.0;
const BASELINE_RATIO_MIN: f64 = 0.9;
const LATENCY_RATIO_MAX: f64 = 0.5;
const MEMORY_RATIO_MAX: f64 = 0.125;
/// The memory limit for one transaction of a million events.
const RSS_MB_MAX: f64 = 96.0;
/// Not measured: the JVM compiles its hot paths.
const WARM_UP: Duration = Duration::from_secs(20);
const START_TIMEOUT: Duration = Duration::from_secs(180);

const WAL_INSERT: &str = "INSERT INTO app.outbox_events (aggregatetype, aggregateid, type, payload)
    SELECT 'order', $1::text, 'order.placed', $3::text::jsonb WHERE $2::bigint > 0";
const LOG_INSERT: &str = "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload)
    SELECT 'order', $1::text, 'order.placed', $3::text::json WHERE $2::bigint > 0";

const CONNECTOR: &str = include_str!("debezium.properties");

#[derive(Clone, Copy, Debug, PartialEq)]
enum Peer {
    Debezium,
    Wal,
    Log,
}

/// One peer's measurements.
#[derive(Default)]
struct Results {
    drains: Vec<Drained>,
    latency: Option<Histogram<u64>>,
}

impl Results {
    fn rate(&self) -> f64 {
        median(self.drains.iter().map(|run| run.events_per_s).collect())
    }
    fn rss_mb(&self) -> f64 {
        median(self.drains.iter().map(|run| run.rss_mb).collect())
    }
    fn ms(&self, percentile: f64) -> f64 {
        self.latency.as_ref().map_or(0.0, |latency| ms(latency, percentile))
    }
    fn json(&self) -> serde_json::Value {
        let rates = Vec::from_iter(self.drains.iter().map(|run| run.events_per_s));
        let cpu = median(self.drains.iter().map(|run| run.cpu_us_per_event).collect());
        serde_json::json!({ "events_per_s": self.rate(), "rounds": rates, "cpu_us_per_event": cpu,
            "rss_mb": self.rss_mb(), "p50_ms": self.ms(50.0), "p99_ms": self.ms(99.0) })
    }
}

pub(super) async fn run(scale: Scale) -> Result<()> {
    let events = scale.events(if scale.small { 90_000 } else { 500_000 });
    ensure!(events > 0 && scale.rounds(3) > 0 && scale.rate > 0, "--events, --rounds and --rate must be at least 1");
    let relay = if scale.small { debug_relay()? } else { shell::build_postbox()? };
    let mut world = SourceWorld::start(&relay, Setup { bench: true, ..Setup::default() })?;
    // This also warms up the broker's JIT compiler.
    let in_one = if scale.small { events } else { 1_000_000 };
    let mut deployment = world.deploy(Source::WAL).await?;
    fill(&mut deployment, in_one, in_one, scale.size).await?;
    let large = drain(Peer::Wal, &deployment, &deployment.topic, in_one)?;

    let watch = CpuMonitor::start()?;
    let ([mut debezium, mut wal, mut log], mut baseline) = (<[Results; 3]>::default(), Vec::new());
    for _ in 0..scale.rounds(3) {
        let mut deployment = world.deploy(Source::WAL).await?;
        for slot in ["debezium", "baseline"] {
            create_slot(&mut deployment, slot).await?;
        }
        fill(&mut deployment, events, 1, scale.size).await?;
        baseline.push(receive_only(&mut deployment, events).await?);
        debezium.drains.push(drain(Peer::Debezium, &deployment, &world.create_topic("debezium")?, events)?);
        wal.drains.push(drain(Peer::Wal, &deployment, &deployment.topic, events)?);
        let mut deployment = world.deploy(Source::LOG).await?;
        fill(&mut deployment, events, 1, scale.size).await?;
        log.drains.push(drain(Peer::Log, &deployment, &deployment.topic, events)?);
    }
    for (peer, results) in [(Peer::Debezium, &mut debezium), (Peer::Wal, &mut wal), (Peer::Log, &mut log)] {
        results.latency = Some(latency(peer, &mut world, scale).await.with_context(|| format!("{peer:?}"))?);
    }
    let baseline = median(baseline);
    let figures: ResultFields = vec![
        ("scenario", "peers".into()),
        ("events", events.into()),
        ("size", scale.size.into()),
        ("rate", scale.rate.into()),
        ("debezium", debezium.json()),
        ("wal", wal.json()),
        ("log", log.json()),
        ("pg_recvlogical_per_s", baseline.into()),
        ("wal_drain_ratio", at_least(wal.rate() / debezium.rate(), DRAIN_RATIO_MIN)),
        ("wal_to_pg_recvlogical", at_least(wal.rate() / baseline, BASELINE_RATIO_MIN)),
        ("wal_p50_ratio", at_most(wal.ms(50.0) / debezium.ms(50.0), LATENCY_RATIO_MAX)),
        ("wal_memory_ratio", at_most(wal.rss_mb() / debezium.rss_mb(), MEMORY_RATIO_MAX)),
        ("log_drain_ratio", round(log.rate() / debezium.rate()).into()),
        ("large_transaction_events", in_one.into()),
        ("large_transaction_rss_mb", at_most(large.rss_mb, RSS_MB_MAX)),
        ("foreign_cores", watch.foreign_cores()?.into()),
        ("cores", std::thread::available_parallelism()?.get().into()),
    ];
    println!("{}", line(&figures));
    Ok(())
}

fn start(peer: Peer, deployment: &Deployment, topic: &str) -> Result<Relay> {
    if peer != Peer::Debezium {
        return deployment.relay("relay");
    }
    let worker = format!(
        "bootstrap.servers={}\nkey.converter={1}\nvalue.converter={1}",
        deployment.bootstrap, "org.apache.kafka.connect.storage.StringConverter"
    );
    let port = deployment.url.parse::<tokio_postgres::Config>()?.get_ports()[0];
    let connector = format!("{CONNECTOR}database.port={port}\ntransforms.outbox.route.topic.replacement={topic}\n");
    let mut setup = DebeziumSetup::new(worker, vec![connector]);
    setup.jvm_options = ["-Xmx1g", "-XX:+UseParallelGC"].map(Into::into).into();
    let command = setup.command(deployment.folder.path(), free_port()?)?;
    let mut jvm =
        deployment.spawn(command[0].as_ref(), &Vec::from_iter(command[1..].iter().map(String::as_str)), "debezium")?;
    jvm.clean_exit = 128 + 15;
    Ok(jvm)
}

async fn create_slot(deployment: &mut Deployment, name: &str) -> Result<()> {
    let sql = format!("SELECT count(*) FROM pg_create_logical_replication_slot('{name}', 'pgoutput')");
    deployment.session.execute(&sql).await
}

/// Writes the events `0..events` as [`crate::load::place`] numbers them, with a commit after each `per_transaction` of them.
async fn fill(deployment: &mut Deployment, events: u64, per_transaction: u64, size: usize) -> Result<()> {
    let (insert, _) = insert(deployment.source).split_once("SELECT").context("the statement has no SELECT")?;
    let padding = size.saturating_sub(r#"{"seq": 1, "fill": ""}"#.len());
    deployment.session.execute("SET synchronous_commit = off").await?;
    let sql = format!(
        r#"DO $$ BEGIN FOR n IN 0..{events} - 1 LOOP
          {insert} VALUES ('order', n % {KEYS}, 'order.placed',
            concat('{{"seq": ', n / {KEYS} + 1, ', "fill": "', repeat('x', {padding}), '"}}')::json);
          IF (n + 1) % {per_transaction} = 0 THEN COMMIT; END IF;
        END LOOP; END $$"#
    );
    deployment.session.execute(&sql).await?;
    deployment.session.execute("CHECKPOINT").await // no reader should compete with these writes
}

fn insert(source: Source) -> &'static str {
    if source == Source::LOG { LOG_INSERT } else { WAL_INSERT }
}

fn drain(peer: Peer, deployment: &Deployment, topic: &str, events: u64) -> Result<Drained> {
    let drained = drain_into(&deployment.bootstrap, topic, 0, events, || Ok(vec![start(peer, deployment, topic)?]))?;
    eprintln!("{peer:?}: {} events/s, {} MB", drained.events_per_s, drained.rss_mb);
    require_exact(&audit::read(&deployment.bootstrap, topic)?, events).with_context(|| format!("{peer:?}"))?;
    Ok(drained)
}

/// The rate at which PostgreSQL's own client receives the backlog and discards it. No reader of the WAL can be faster.
async fn receive_only(deployment: &mut Deployment, events: u64) -> Result<f64> {
    let end = deployment.session.number("SELECT pg_current_wal_flush_lsn() - '0/0'").await?;
    let program = PgVersion::V15.programs()?.join("pg_recvlogical").display().to_string();
    let arguments = format!(
        "--dbname {} --slot baseline --start --endpos {:X}/{:X} --no-loop --file /dev/null --fsync-interval 0 \
         --option proto_version=1 --option publication_names=outbox",
        deployment.url,
        end >> 32,
        end as u32
    );
    let started = Instant::now();
    shell::output(shell::command(&program, &Vec::from_iter(arguments.split(' '))))?;
    Ok((events as f64 / started.elapsed().as_secs_f64()).round())
}

async fn latency(peer: Peer, world: &mut SourceWorld, scale: Scale) -> Result<Histogram<u64>> {
    let mut deployment = world.deploy(if peer == Peer::Log { Source::LOG } else { Source::WAL }).await?;
    if peer == Peer::Debezium {
        create_slot(&mut deployment, "debezium").await?;
    }
    let (process, deadline) = (start(peer, &deployment, &deployment.topic)?, Instant::now() + START_TIMEOUT);
    let readers = "SELECT count(*) FROM pg_replication_slots WHERE active";
    while peer != Peer::Log && deployment.session.number(readers).await? == 0 {
        ensure!(Instant::now() < deadline, "the slot has no reader:\n{}", process.log_tail());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let steady = Steady { scale, insert: insert(deployment.source), warm_up: WARM_UP };
    steady.measure(&deployment, process).await
}
