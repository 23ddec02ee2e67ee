//! `cargo x bench peers`: compares postbox with Debezium's outbox router, tuned for speed, and with the textbook polling
//! loop. Each runs as a separate process, in turn, on the same servers.
//!
//! Targets are printed next to the measurements. Only a wrong delivery fails the benchmark.

mod backlog;
mod chart;
mod kill;
mod publisher;
mod report;
mod writers;

use super::drain::Drained;
use super::steady::Steady;
use super::{ResultFields, Scale, at_least, at_most, line, median};
use crate::latencies::ms;
use crate::machine::CpuMonitor;
use crate::shell;
use crate::source_world::{SourceWorld, Textbook, debug_relay};
use crate::world::Setup;
use anyhow::{Context, Result, ensure};
use kill::{Killed, Successor};
use postbox_engine::Rng;
use publisher::{Peer, Publishers};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The targets of postbox's own outbox. The pause is a tenth of the default lease.
const DRAIN_RATIO_MIN: f64 = 6.0;
const RSS_MB_MAX: f64 = 64.0;
const WRITER_RATIO_MIN: f64 = 0.85;
const PAUSE_MS_MAX: f64 = 1_000.0;
/// The WAL source should reach this multiple of Debezium's drain rate, or else this share of `pg_recvlogical`'s.
const WAL_DRAIN_RATIO_MIN: f64 = 2.0;
const BASELINE_RATIO_MIN: f64 = 0.9;
const WAL_LATENCY_RATIO_MAX: f64 = 0.5;
const WAL_MEMORY_RATIO_MAX: f64 = 0.125;
/// The WAL source's memory limit for one transaction of a million events.
const LARGE_TRANSACTION_RSS_MB_MAX: f64 = 96.0;

/// One peer's measurements, by name. Most have one value per round.
#[derive(Default)]
struct Samples(BTreeMap<&'static str, Vec<f64>>);

impl Samples {
    fn add(&mut self, name: &'static str, value: f64) {
        self.0.entry(name).or_default().push(value);
    }

    fn add_drain(&mut self, drained: &Drained) {
        self.add("events_per_s", drained.events_per_s);
        self.add("cpu_us_per_event", drained.cpu_us_per_event);
        self.add("rss_mb", drained.rss_mb);
    }

    fn add_kill(&mut self, successor: Successor, killed: &Killed) {
        match successor {
            Successor::Restart => {
                self.add("restart_pause_ms", killed.pause_ms as f64);
                self.add("duplicates", killed.duplicates as f64);
            }
            Successor::Standby => self.add("standby_pause_ms", killed.pause_ms as f64),
        }
    }

    fn median(&self, name: &str) -> f64 {
        median(self.0.get(name).cloned().unwrap_or_default())
    }

    /// The median of each measurement, and all values under `samples`.
    fn json(&self) -> Value {
        let mut fields = Value::from_iter(self.0.keys().map(|name| (*name, self.median(name))));
        fields["samples"] = json!(self.0);
        fields
    }
}

pub(super) async fn run(scale: Scale) -> Result<()> {
    let (events, rounds) = (scale.events(if scale.small { 90_000 } else { 500_000 }), scale.rounds(3));
    ensure!(events > 0 && rounds > 0 && scale.rate > 0, "--events, --rounds and --rate must be at least 1");
    ensure!(
        !(scale.small && scale.publish),
        "the results of --small are not meaningful; hint: omit --small or --publish"
    );
    let relay = if scale.small { debug_relay()? } else { shell::build_for_users()? };
    let textbook = Textbook::build(scale.small)?;
    let world = SourceWorld::start(&relay, Setup { bench: true, ..Setup::default() })?;
    let mut publishers = Publishers { world, textbook };
    // This also warms up the broker's JIT compiler.
    let in_one = if scale.small { events } else { 1_000_000 };
    let large = backlog::alone(&mut publishers, Peer::Wal, in_one, in_one, scale.size).await?;

    let watch = CpuMonitor::start()?;
    let (mut results, mut baseline, mut random) = (BTreeMap::<Peer, Samples>::new(), Vec::new(), Rng::new(events));
    for _ in 0..rounds {
        let (drains, received_per_s) = backlog::round(&mut publishers, events, scale.size).await?;
        drains.iter().for_each(|(peer, drained)| results.entry(*peer).or_default().add_drain(drained));
        baseline.push(received_per_s);
    }
    for (peer, samples) in &mut results {
        measure_latency(&mut publishers, *peer, scale, samples).await.with_context(|| format!("{peer:?}"))?;
    }
    for _ in 0..rounds {
        for (peer, samples) in &mut results {
            let rate = writers::rate(&mut publishers, *peer, scale).await.with_context(|| format!("{peer:?}"))?;
            samples.add("writers_per_s", rate);
        }
    }
    for _ in 0..rounds {
        for (peer, samples) in &mut results {
            // Two textbook loops would break the order, and this Debezium is a standalone worker.
            for successor in
                [Some(Successor::Restart), peer.is_postbox().then_some(Successor::Standby)].into_iter().flatten()
            {
                let killed = kill::measure(&mut publishers, *peer, successor, scale, &mut random).await;
                samples.add_kill(successor, &killed.with_context(|| format!("{peer:?}"))?);
            }
        }
    }

    let mut figures: ResultFields = vec![
        ("scenario", "peers".into()),
        ("events", events.into()),
        ("size", scale.size.into()),
        ("rate", scale.rate.into()),
    ];
    figures.extend(results.iter().map(|(peer, samples)| (peer.key(), samples.json())));
    figures.extend(targets(&results, median(baseline)));
    figures.extend([
        ("large_transaction_events", in_one.into()),
        ("large_transaction_rss_mb", at_most(large.rss_mb, LARGE_TRANSACTION_RSS_MB_MAX)),
        ("foreign_cores", watch.foreign_cores()?.into()),
        ("cores", std::thread::available_parallelism()?.get().into()),
    ]);
    println!("{}", line(&figures));
    if scale.publish {
        report::publish(&Value::from_iter(figures))?;
    }
    Ok(())
}

async fn measure_latency(publishers: &mut Publishers, peer: Peer, scale: Scale, samples: &mut Samples) -> Result<()> {
    let (deployment, process) = publishers.running(peer).await?;
    let latency =
        Steady { scale, insert: peer.insert(), warm_up: peer.warm_up() }.measure(&deployment, process).await?;
    samples.add("p50_ms", ms(&latency, 50.0));
    samples.add("p99_ms", ms(&latency, 99.0));
    Ok(())
}

fn targets(results: &BTreeMap<Peer, Samples>, baseline: f64) -> ResultFields {
    let of = |peer: Peer, name: &str| results[&peer].median(name);
    let ratio = |peer: Peer, other: Peer, name: &str| of(peer, name) / of(other, name);
    vec![
        ("log_drain_ratio", at_least(ratio(Peer::Log, Peer::Debezium, "events_per_s"), DRAIN_RATIO_MIN)),
        ("log_rss_mb", at_most(of(Peer::Log, "rss_mb"), RSS_MB_MAX)),
        ("log_writer_ratio", at_least(ratio(Peer::Log, Peer::Textbook, "writers_per_s"), WRITER_RATIO_MIN)),
        ("log_standby_pause_ms", at_most(of(Peer::Log, "standby_pause_ms"), PAUSE_MS_MAX)),
        ("pg_recvlogical_per_s", baseline.into()),
        ("wal_drain_ratio", at_least(ratio(Peer::Wal, Peer::Debezium, "events_per_s"), WAL_DRAIN_RATIO_MIN)),
        ("wal_to_pg_recvlogical", at_least(of(Peer::Wal, "events_per_s") / baseline, BASELINE_RATIO_MIN)),
        ("wal_p50_ratio", at_most(ratio(Peer::Wal, Peer::Debezium, "p50_ms"), WAL_LATENCY_RATIO_MAX)),
        ("wal_memory_ratio", at_most(ratio(Peer::Wal, Peer::Debezium, "rss_mb"), WAL_MEMORY_RATIO_MAX)),
    ]
}
