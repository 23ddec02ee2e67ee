//! `cargo x bench peers`: compares postbox's sources with Debezium's outbox router, tuned for speed, and with the textbook
//! polling loop. Each runs as a separate process, in turn, on the same servers. Only a wrong delivery fails the benchmark.
//!
//! Each compared publisher is a peer. Four are postbox: `Log` reads its own outbox, `Table` polls the textbook loop's
//! table, `Wal` reads Debezium's table from the write-ahead log, and `Messages` reads logical messages from that log.
//! `SlowLog` is `Log` at the loop's latency, and takes part only in the measurement of latency and cost.

mod backlog;
mod chart;
mod delivery;
mod kill;
mod latency;
mod publisher;
mod receipt;
mod report;
mod writers;

pub(super) use publisher::Peer;

use super::{ResultFields, Scale, line, median, round};
use crate::builds;
use crate::machine::CpuMonitor;
use crate::source_world::{SourceWorld, Textbook};
use crate::world::{PARTITIONS, Setup};
use anyhow::{Context, Result, ensure};
use kill::Successor;
use postbox_engine::Rng;
use publisher::Publishers;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The second size of topic on which latency is measured.
const MANY_PARTITIONS: i32 = 48;

/// The measurements, in the order in which they run.
#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
pub(super) enum Part {
    Drain,
    /// Also the cost for the database, at 0 to 1,000 events/s
    Latency,
    /// Latency on 48 partitions
    Partitions,
    Writers,
    Kill,
    /// The statements of a request receipt
    Receipt,
}

/// One peer's measurements by name, with one value per round.
#[derive(Default)]
struct Samples(BTreeMap<String, Vec<f64>>);

impl Samples {
    /// The median of each measurement, and all values under `samples`.
    fn json(&self) -> Value {
        let mut fields = Value::from_iter(self.0.iter().map(|(name, values)| (name, median(values.clone()))));
        fields["samples"] = json!(self.0);
        fields
    }
}

struct Comparison {
    publishers: Publishers,
    scale: Scale,
    events: u64,
    random: Rng,
    results: BTreeMap<Peer, Samples>,
    /// The rates at which `pg_recvlogical` receives and discards the backlog. No reader of the WAL can be faster.
    decoded_per_s: Vec<f64>,
}

pub(super) async fn run(scale: Scale) -> Result<()> {
    let events = scale.events(if scale.small { 90_000 } else { 1_000_000 });
    let rounds = scale.rounds(3);
    ensure!(events > 0 && rounds > 0 && scale.rate > 0, "--events, --rounds and --rate must be at least 1");

    let is_complete = !scale.small && scale.peer.is_none();
    ensure!(is_complete || !scale.publish, "--publish needs all peers at full scale; hint: omit --small and --peer");
    let includes = |part: Part| scale.part.is_none_or(|only| only == part);

    let relay = builds::full_relay(scale.small)?;
    let textbook = Textbook::find(scale.small)?;
    let world = SourceWorld::start(&relay, Setup { bench: true, statements: true, ..Setup::default() })?;
    let mut publishers = Publishers { world, textbook };

    // Measures the memory for a backlog that is one large transaction. This also warms up the broker's JIT compiler.
    let large_events = if is_complete && includes(Part::Drain) { 1_000_000 } else { events };
    let large = backlog::alone(&mut publishers, Peer::Wal, large_events, large_events, scale.size).await?;

    // Small requests take other paths through the broker, so warm those up too, at the highest rate.
    if !matches!(scale.part, Some(Part::Drain | Part::Receipt)) {
        let steady = [latency::RATES[0]; 5];
        latency::measure(&mut publishers, Peer::Wal, PARTITIONS, &steady, Scale { seconds: None, ..scale }).await?;
    }

    let cpu_monitor = CpuMonitor::start()?;
    let random = Rng::new(events);
    let mut comparison =
        Comparison { publishers, scale, events, random, results: BTreeMap::new(), decoded_per_s: Vec::new() };
    for part in [Part::Drain, Part::Latency, Part::Partitions, Part::Writers, Part::Kill] {
        for round in (0..rounds).filter(|_| includes(part)) {
            Box::pin(comparison.round(part, round)).await?;
        }
    }

    let mut figures: ResultFields =
        vec![("scenario", "peers".into()), ("size", scale.size.into()), ("rate", scale.rate.into())];
    figures.extend(comparison.results.iter().map(|(peer, samples)| (peer.key(), samples.json())));
    if includes(Part::Drain) {
        figures.extend([
            ("events", events.into()),
            ("pg_recvlogical_samples", json!(comparison.decoded_per_s)),
            ("pg_recvlogical_per_s", median(comparison.decoded_per_s).into()),
            ("large_transaction_events", large_events.into()),
            ("large_transaction_rss_mb", large.rss_mb.into()),
        ]);
    }
    if includes(Part::Receipt) {
        figures.extend(Box::pin(receipt::measure(&mut comparison.publishers.world)).await?);
    }
    // These reveal a disturbed run: CPU time that went to unrelated processes, or to the hypervisor's other machines.
    figures.extend([
        ("foreign_cores", cpu_monitor.foreign_cores()?.into()),
        ("stolen_percent", cpu_monitor.stolen_percent()?.into()),
        ("cores", std::thread::available_parallelism()?.get().into()),
    ]);

    println!("{}", line(&figures));
    if scale.publish {
        report::publish(&Value::from_iter(figures))?;
    }
    Ok(())
}

impl Comparison {
    fn add(&mut self, peer: Peer, name: impl Into<String>, value: f64) {
        self.results.entry(peer).or_default().0.entry(name.into()).or_default().push(round(value));
    }

    /// Every second round runs backwards, so that a drift of the machine favors no peer.
    async fn round(&mut self, part: Part, round: usize) -> Result<()> {
        let mut peers = self.scale.peer.map_or(Peer::ALL.to_vec(), |peer| vec![peer]);
        peers.retain(|peer| part == Part::Latency || *peer != Peer::SlowLog);

        let is_backwards = round % 2 == 1;
        if is_backwards {
            peers.reverse();
        }
        if part == Part::Drain {
            return self.drain(&peers).await;
        }

        for peer in peers {
            let measured = match part {
                Part::Latency | Part::Partitions => self.latency(peer, part).await,
                Part::Writers => self.writers(peer).await,
                Part::Kill => self.kill(peer).await,
                Part::Drain | Part::Receipt => unreachable!("{part:?} is not measured peer by peer"),
            };
            measured.with_context(|| format!("{peer:?}"))?;
        }
        Ok(())
    }

    async fn drain(&mut self, peers: &[Peer]) -> Result<()> {
        let (drains, decoded_per_s) = backlog::round(&mut self.publishers, peers, self.events, self.scale.size).await?;
        self.decoded_per_s.extend(decoded_per_s);
        for (peer, drained) in drains {
            self.add(peer, "events_per_s", drained.events_per_s);
            self.add(peer, "whole_backlog_per_s", drained.overall_per_s);
            self.add(peer, "cpu_us_per_event", drained.cpu_us_per_event);
            self.add(peer, "rss_mb", drained.rss_mb);
        }
        Ok(())
    }

    /// Skips the redundant cases. `Messages` takes the same path as `Wal`, and the number of partitions makes no difference
    /// to a peer that sleeps between polls.
    async fn latency(&mut self, peer: Peer, part: Part) -> Result<()> {
        let (partitions, conditions) = match (part, peer) {
            (_, Peer::Messages) | (Part::Partitions, Peer::Table | Peer::Textbook) => return Ok(()),
            (Part::Partitions, _) => (MANY_PARTITIONS, latency::ON_MANY_PARTITIONS),
            _ => (PARTITIONS, latency::RATES),
        };

        for (name, value) in latency::measure(&mut self.publishers, peer, partitions, conditions, self.scale).await? {
            self.add(peer, name, value);
        }
        Ok(())
    }

    async fn writers(&mut self, peer: Peer) -> Result<()> {
        let rate = writers::rate(&mut self.publishers, peer, self.scale).await?;
        self.add(peer, "writers_per_s", rate);
        Ok(())
    }

    /// Only postbox is measured with a standby. Two textbook loops would break the order, and this Debezium is a standalone
    /// worker.
    async fn kill(&mut self, peer: Peer) -> Result<()> {
        let successors: &[Successor] = match peer {
            Peer::Log | Peer::Wal => &[Successor::Restart, Successor::Standby],
            Peer::Debezium | Peer::Textbook => &[Successor::Restart],
            Peer::SlowLog | Peer::Table | Peer::Messages => &[],
        };
        for &successor in successors {
            let killed = kill::measure(&mut self.publishers, peer, successor, self.scale, &mut self.random).await?;
            if successor == Successor::Standby {
                self.add(peer, "standby_pause_ms", killed.pause_ms as f64);
            } else {
                self.add(peer, "restart_pause_ms", killed.pause_ms as f64);
                self.add(peer, "duplicates", killed.duplicates as f64);
            }
        }
        Ok(())
    }
}
