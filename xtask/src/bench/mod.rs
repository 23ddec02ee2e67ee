//! `cargo x bench`: runs the scenarios in docs/benchmarks.md. Each prints one line of JSON with its measurements and
//! its counts of lost, reordered and duplicated events. A scenario fails if any of those counts is not zero.

mod consumer;
mod cost;
mod drain;
mod due;
mod idle;
mod interference;
mod latency;
mod operations;
mod peers;
mod receive;
mod reconcile;
mod sinks;
mod steady;
mod sustained;
mod table;
mod writers;

pub(crate) use cost::{spent, tables};

use crate::audit::{Audit, Mismatch, Seen};
use crate::world::World;
use crate::{Reported, shell};
use anyhow::{Result, bail, ensure};
use clap::{Args, ValueEnum};
use serde_json::{Value, json};
use std::time::Duration;

/// Scenarios run in this order regardless of the command line, so the latency result is always last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Scenario {
    /// Sustained throughput: closed-loop writers, one event per transaction, with and without the relay
    S1,
    /// Key skew: drain rate with one hot aggregate and with a million aggregates, compared with an even spread
    S3,
    /// Recovery: drain a backlog into Kafka
    S4,
    /// Long transaction: S4 with and without an open transaction that predates the backlog
    S5,
    /// Writer overhead: a transaction with no event, with an insert into a plain table, and with an outbox event
    S6,
    /// Database load from the relay: WAL, dead rows, statements and table sizes
    S7,
    /// Failure isolation: S1 with one event in 1,000 rejected, and with 200,000 events blocked on one aggregate
    S9,
    /// Idle relay: CPU, statements, and latency of the first event after an idle period
    S11,
    /// Delayed events: lateness of a million events that become due within a minute
    S12,
    /// Inbox overhead per consumer transaction
    C1,
    /// Kafka consumer throughput, with one event per transaction and in batches
    C2,
    /// Drain rate into each broker other than Kafka, compared with its bare client
    Sinks,
    /// A consumer: the rate of receiving, compared with COPY, and of applying, compared with an unordered queue
    Receive,
    /// Time and memory of `postbox reconcile`, compared with the drain of the same events
    Reconcile,
    /// An existing outbox table: drain rate, latency and memory, compared with the textbook polling loop
    Table,
    /// postbox beside Debezium and the textbook loop: drain rate, latency, memory, writer rate and recovery from a kill
    Peers,
    /// Search times as the outbox grows, the write cost of search indexes, and the drain rate with the dashboard open
    Operations,
    /// Latency: from the return of COMMIT to the consumer, at a steady rate
    S2,
}

/// Workload size options. Each scenario has its own defaults.
#[derive(Args, Clone, Copy)]
pub(crate) struct Scale {
    /// Smoke test at 1/30 scale: verifies delivery, but the measurements are not meaningful
    #[arg(long)]
    small: bool,
    /// Payload size in bytes
    #[arg(long, default_value_t = 500)]
    size: usize,
    /// s3, s4, s5, s7, s12, c2, sinks, receive, reconcile, table, peers, operations: number of events [default: 2000000 for s5, operations and for s4 with one shard and
    /// relay, 100000 for receive and sinks (a hundredth on emulators), 200000 for table, 500000 for peers, otherwise 1000000]
    #[arg(long)]
    events: Option<u64>,
    /// s4: number of already published events in the outbox before the backlog is written
    #[arg(long, default_value_t = 0)]
    retained: u64,
    /// s4: number of shards
    #[arg(long, default_value_t = 1)]
    shards: u16,
    /// s4: number of relays
    #[arg(long, default_value_t = 1)]
    relays: usize,
    /// s1, s9: number of writers
    #[arg(long, default_value_t = 16)]
    clients: usize,
    /// s2, table, peers: events per second
    #[arg(long, default_value_t = 1_000)]
    rate: u64,
    /// s2: background workload to add to the measured events
    #[arg(long, value_enum)]
    beside: Option<Beside>,
    /// Duration of one measurement [default: s1 30, s2 60, s6 5, s9 15, s12 60, c1 0.1, c2 5, table and peers 15 (writers 10)]
    #[arg(long)]
    seconds: Option<u64>,
    /// Number of rounds [default: s6 5, s9 3, s11 7, c1 200, c2 5, sinks, receive, table, peers and operations 3]
    #[arg(long)]
    rounds: Option<usize>,
    /// peers: write the results, the table and the chart into docs/
    #[arg(long)]
    publish: bool,
    /// table: the database that holds the table
    #[arg(long, value_enum, default_value_t = TableDatabase::Postgres)]
    source: TableDatabase,
}

/// The database for the `table` scenario.
#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub(crate) enum TableDatabase {
    /// PostgreSQL
    Postgres,
    /// MariaDB, or MySQL with TEST_MYSQL. Measures only the relay's drain rates and memory
    Mysql,
}

/// A background workload for S2.
#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub(crate) enum Beside {
    /// A second load at the same rate, all on one aggregate
    Hot,
    /// One extra event per 1,000 that the broker rejects
    Refused,
    /// 200,000 events of one aggregate blocked behind a rejected event
    Blocked,
    /// A million events that are due tomorrow
    Delayed,
}

/// The divisor that `--small` applies.
const SMALL: u32 = 30;

impl Scale {
    fn events(&self, full: u64) -> u64 {
        self.events.unwrap_or(if self.small { full / u64::from(SMALL) } else { full })
    }
    /// The duration of a measurement.
    fn time(&self, full: Duration) -> Duration {
        self.seconds.map_or_else(|| self.pause(full), Duration::from_secs)
    }
    /// The duration of an idle or warm-up period.
    fn pause(&self, full: Duration) -> Duration {
        if self.small { full / SMALL } else { full }
    }
    fn rounds(&self, full: usize) -> usize {
        self.rounds.unwrap_or(if self.small { 1 } else { full })
    }
}

/// Runs each scenario once, in the enum's order. A failure does not stop later scenarios.
pub(crate) fn run(mut scenarios: Vec<Scenario>, scale: Scale) -> Result<()> {
    // These three measure only other processes, so they skip the long release build of xtask and every broker client.
    let needs_release = !scale.small
        && scenarios
            .iter()
            .any(|scenario| !matches!(scenario, Scenario::Table | Scenario::Peers | Scenario::Operations));
    if needs_release && shell::rerun_in_release()? {
        return Ok(());
    }
    scenarios.sort();
    scenarios.dedup();
    let mut failed = vec![];
    for scenario in scenarios {
        // A fresh runtime ensures that no task survives into the next scenario.
        if let Err(error) = tokio::runtime::Runtime::new()?.block_on(run_one(scenario, scale)) {
            if !error.is::<Reported>() {
                println!(
                    "{}",
                    json!({ "scenario": format!("{scenario:?}").to_lowercase(), "error": format!("{error:#}") })
                );
            }
            eprintln!("{scenario:?}: {error:#}");
            failed.push(scenario);
        }
    }
    ensure!(failed.is_empty(), Reported(format!("failed: {failed:?}")));
    Ok(())
}

async fn run_one(scenario: Scenario, scale: Scale) -> Result<()> {
    match scenario {
        Scenario::S1 => sustained::run(scale).await,
        Scenario::S2 => latency::run(scale).await,
        Scenario::S3 => drain::s3(scale).await,
        Scenario::S4 => drain::s4(scale).await,
        Scenario::S5 => drain::s5(scale).await,
        Scenario::S6 => writers::run(scale).await,
        Scenario::S7 => cost::run(scale).await,
        Scenario::S9 => interference::run(scale).await,
        Scenario::S11 => idle::run(scale).await,
        Scenario::S12 => due::run(scale).await,
        Scenario::Sinks => sinks::run(scale).await,
        Scenario::Receive => receive::run(scale).await,
        Scenario::Reconcile => reconcile::run(scale).await,
        Scenario::Table => table::run(scale).await,
        Scenario::Peers => peers::run(scale).await,
        Scenario::Operations => operations::run(scale).await,
        Scenario::C1 => consumer::c1(scale).await,
        Scenario::C2 => consumer::c2(scale).await,
    }
}

/// The fields of a JSON result line, in output order.
type ResultFields = Vec<(&'static str, Value)>;

/// Prints a scenario's measurements, environment and audit result as one line of JSON.
///
/// # Errors
/// Fails if an event was lost, reordered or never committed. Duplicates also fail, because no process crashed.
async fn report(
    world: &World,
    scenario: &str,
    mut figures: ResultFields,
    audit: &Audit,
    truth: impl Iterator<Item = Seen>,
) -> Result<()> {
    let Mismatch { lost, phantom } = audit.against(truth);
    let postgres: String = world.connect().await?.query_one("SHOW server_version", &[]).await?.get(0);
    let commit = shell::output(shell::command("git", &["describe", "--always", "--dirty"]));
    let commit = commit.unwrap_or_else(|_| "unknown".into()); // not a Git checkout
    figures.insert(0, ("scenario", scenario.into()));
    figures.extend([
        ("lost", lost.into()),
        ("reordered", audit.reordered.into()),
        ("duplicated", audit.duplicated.into()),
    ]);
    figures.extend([
        ("cores", std::thread::available_parallelism()?.get().into()),
        ("postgres", postgres.into()),
        ("commit", commit.trim().into()),
    ]);
    println!("{}", line(&figures));
    if lost + audit.reordered + audit.duplicated + phantom > 0 {
        let Audit { reordered, duplicated, .. } = audit;
        bail!(Reported(format!(
            "{scenario} failed: {lost} lost, {reordered} reordered, {duplicated} duplicated, {phantom} never committed"
        )));
    }
    Ok(())
}

/// Formats a JSON object that preserves field order, so the main results come first.
fn line(figures: &ResultFields) -> String {
    let pairs: Vec<String> = figures.iter().map(|(name, value)| format!("\"{name}\":{value}")).collect();
    format!("{{{}}}", pairs.join(","))
}

fn at_least(value: f64, target: f64) -> Value {
    json!({ "measured": round(value), "target_min": target, "met": value >= target })
}

fn at_most(value: f64, target: f64) -> Value {
    json!({ "measured": round(value), "target_max": target, "met": value <= target })
}

fn round(value: f64) -> f64 {
    (value * 100.0).round() / 100.0
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or_default()
}
