//! `cargo x bench`: runs the scenarios in docs/reference/benchmarks.md. Each prints one line of JSON with its measurements and
//! its counts of lost, reordered and duplicated events. A scenario fails if any of those counts is not zero.

mod commit_order;
mod counted;
mod delayed;
mod drain;
mod end_to_end;
mod growth;
mod meter;
mod mongodb;
mod operations;
mod orders;
mod peers;
mod pgbench;
mod polling;
mod rebuild;
mod receive;
mod reconcile;
mod registry;
mod schedule;
mod sinks;
mod site;
mod sizes;
mod sustained;
mod tenants;
mod workers;

use crate::audit::{Audit, Mismatch, Seen};
use crate::world::World;
use crate::{Reported, builds, shell};
use anyhow::{Result, bail, ensure};
use clap::{Args, ValueEnum};
use serde_json::{Value, json};
use std::time::Duration;
use tokio_postgres::Client;

/// Scenarios run in this order, whatever the order on the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Scenario {
    /// postbox's sources beside Debezium and the textbook loop: drain rate, database load, latency, writer rate and a kill
    Peers,
    /// What the other sources, a standby, a receiver and each library's worker cost their database at 0 to 200 events/s
    Polling,
    /// The time from the producer's commit to the commit of the consumer's effect
    EndToEnd,
    /// Drain rate with and without an open transaction that predates the backlog
    OpenTransaction,
    /// Lateness of a million delayed events that become due within a minute
    Delayed,
    /// The writers' rate with `source.commit_order`, compared with the rate without it
    CommitOrder,
    /// Drain rate into each broker other than Kafka, compared with its bare client
    Sinks,
    /// Drain rate into Kafka as Avro, Protobuf and JSON Schema, compared with plain JSON
    Registry,
    /// Drain rate from MongoDB, compared with the driver's own reading of the change stream.
    Mongodb,
    /// The rate of receiving, compared with COPY, and of applying, compared with an unordered queue
    Receive,
    /// Each library's worker, compared with a bare loop of its driver and with its language's job queues
    Workers,
    /// The README's path from an order to its invoice, compared with River: database CPU, latency and the highest rate
    Orders,
    /// The same path for ten minutes: WAL per event, dead rows and the drift of the latency
    Sustained,
    /// PostgreSQL's instructions for each step from `publish` to a closed lease. It needs valgrind
    Counted,
    /// The costs that must stay flat: with slow commits, beside an open snapshot, and with many consumers
    Growth,
    /// Rate and memory of `postbox consumers add --since all`
    Rebuild,
    /// The time of each command and of each call of the dashboard, with a short and a long queue
    Sizes,
    /// Time and memory of `postbox reconcile`, compared with the drain of the same events
    Reconcile,
    /// Search times as the outbox grows, the write cost of search indexes, and the drain rate with the dashboard open
    Operations,
    /// Connections, memory and latency with a database per tenant, and the cost of idle tenants
    Tenants,
}

/// Workload options. Each scenario has its own defaults.
#[derive(Args, Clone, Copy)]
pub(crate) struct Scale {
    /// Smoke test at 1/30 scale: verifies delivery, but the measurements are not meaningful
    #[arg(long)]
    small: bool,
    /// Payload size in bytes
    #[arg(long, default_value_t = 500)]
    size: usize,
    /// Number of events in a backlog
    #[arg(long)]
    events: Option<u64>,
    /// Duration of one measurement
    #[arg(long)]
    seconds: Option<u64>,
    /// Number of rounds
    #[arg(long)]
    rounds: Option<usize>,
    /// workers: measure only this library
    #[arg(long, value_enum)]
    library: Option<workers::Library>,
    /// peers: events per second, for kills
    #[arg(long, default_value_t = 1_000)]
    rate: u64,
    /// peers: take only this measurement
    #[arg(long, value_enum)]
    part: Option<peers::Part>,
    /// peers: measure only this publisher
    #[arg(long, value_enum)]
    peer: Option<peers::Peer>,
    /// peers: write the results, the tables and the chart into docs/
    #[arg(long)]
    publish: bool,
}

/// The divisor that `--small` applies.
const SMALL: u32 = 30;

impl Scale {
    /// The size of a backlog. Here and below, `full` is the scenario's default without `--small`.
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
    // Real measurements need an optimized harness. A debug build runs one with the same arguments, and is then done.
    if !scale.small && builds::rerun_in_release()? {
        return Ok(());
    }

    scenarios.sort();
    scenarios.dedup();

    let mut failed = vec![];
    for scenario in scenarios {
        // A fresh runtime ensures that no task survives into the next scenario.
        if let Err(error) = tokio::runtime::Runtime::new()?.block_on(run_one(scenario, scale)) {
            let name = scenario.to_possible_value().map(|value| value.get_name().to_owned());
            // `Reported` marks a failure whose JSON line is already printed.
            if !error.is::<Reported>() {
                println!("{}", json!({ "scenario": name, "error": format!("{error:#}") }));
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
        Scenario::Peers => peers::run(scale).await,
        Scenario::Polling => Box::pin(polling::run(scale)).await,
        Scenario::EndToEnd => end_to_end::run(scale).await,
        Scenario::OpenTransaction => drain::open_transaction(scale).await,
        Scenario::Delayed => delayed::run(scale).await,
        Scenario::CommitOrder => commit_order::run(scale),
        Scenario::Sinks => sinks::run(scale).await,
        Scenario::Registry => registry::run(scale).await,
        Scenario::Mongodb => Box::pin(mongodb::run(scale)).await,
        Scenario::Receive => receive::run(scale).await,
        Scenario::Workers => Box::pin(workers::run(scale)).await,
        Scenario::Orders => orders::run(scale),
        Scenario::Sustained => sustained::run(scale),
        Scenario::Counted => Box::pin(counted::run(scale)).await,
        Scenario::Growth => Box::pin(growth::run(scale)).await,
        Scenario::Rebuild => rebuild::run(scale),
        Scenario::Sizes => sizes::run(scale),
        Scenario::Reconcile => reconcile::run(scale).await,
        Scenario::Operations => operations::run(scale).await,
        Scenario::Tenants => Box::pin(tenants::run(scale)).await,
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
    figures: ResultFields,
    audit: &Audit,
    expected: impl Iterator<Item = Seen>,
) -> Result<()> {
    report_on(&world.connect().await?, scenario, figures, audit, expected).await
}

/// Like [`report`], for the server that `client` is connected to.
async fn report_on(
    client: &Client,
    scenario: &str,
    mut figures: ResultFields,
    audit: &Audit,
    expected: impl Iterator<Item = Seen>,
) -> Result<()> {
    let Mismatch { lost, phantom } = audit.against(expected);
    let postgres: String = client.query_one("SHOW server_version", &[]).await?.get(0);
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

fn round(value: f64) -> f64 {
    (value * 100.0).round() / 100.0
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or_default()
}
