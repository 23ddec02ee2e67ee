//! Measures a peer's latency and its cost for the database, with events at random times.
//!
//! A peer is one of the compared publishers: postbox in several setups, Debezium, or a textbook polling loop.

use super::delivery::require_numbered_exactly_once;
use super::publisher::{Peer, Publishers};
use crate::audit::Listener;
use crate::bench::Scale;
use crate::bench::meter::Meter;
use crate::bench::schedule::{Schedule, WRITERS};
use crate::latencies::{Latencies, ms};
use crate::load;
use crate::machine;
use crate::source_world::{Database, Session};
use anyhow::{Result, ensure};
use std::time::Duration;

#[derive(Clone, Copy)]
pub(super) struct Condition {
    /// The prefix of its measurements.
    name: &'static str,
    rate: u64,
    /// Processes that compete for the CPU.
    spinners: usize,
}

/// The highest rate comes first, because it also warms up.
pub(super) const RATES: &[Condition] = &[
    Condition { name: "1000", rate: 1_000, spinners: 0 },
    Condition { name: "busy", rate: 1_000, spinners: 2 },
    Condition { name: "200", rate: 200, spinners: 0 },
    Condition { name: "20", rate: 20, spinners: 0 },
    Condition { name: "idle", rate: 0, spinners: 0 },
];

pub(super) const ON_MANY_PARTITIONS: &[Condition] =
    &[Condition { name: "many", rate: 1_000, spinners: 0 }, Condition { name: "many_busy", rate: 1_000, spinners: 2 }];

/// Starts the peer and warms it up, then measures each condition in turn. The writers never pause.
pub(super) async fn measure(
    publishers: &mut Publishers,
    peer: Peer,
    partitions: i32,
    conditions: &[Condition],
    scale: Scale,
) -> Result<Vec<(String, f64)>> {
    let (mut deployment, process) = publishers.running_on(peer, partitions).await?;
    // The meter counts the sessions of the peer's role, `postgres`. All others use `meter.url`, which has another role.
    let mut meter = Meter::open(Database::Postgres, &deployment.url, "postgres").await?;
    deployment.session = Session::connect(Database::Postgres, &meter.url).await?;

    let schedule = Schedule::new(conditions.iter().map(|condition| condition.rate), peer.warm_up(), scale);
    let events = schedule.events();
    let latencies = Latencies::new(events);
    let listener = Listener::start_with(&deployment.bootstrap, &deployment.topic, partitions, {
        let latencies = latencies.clone();
        move |seen| latencies.arrived(load::number(seen))
    })?;
    let writers = load::write_when_due((&meter.url, &peer.insert()), WRITERS, 0..events, scale.size, schedule.due(), {
        let latencies = latencies.clone();
        move |n| latencies.committed(n)
    });

    let mut figures = Vec::new();
    let mut add =
        |condition: &Condition, name: &str, value: f64| figures.push((format!("{}_{name}", condition.name), value));
    let broker_ticks = || machine::process_tree_ticks(publishers.world.kafka.pid());
    for (condition, phase) in conditions.iter().zip(&schedule.phases) {
        let spin = |_| deployment.spawn("sh".as_ref(), &["-c", "while :; do :; done"], "spinner");
        let _spinners = (0..condition.spinners).map(spin).collect::<Result<Vec<_>>>()?;

        tokio::time::sleep_until(phase.measured.start.into()).await;
        let machine_before = machine::busy()?;
        let broker_before = broker_ticks()?;
        let cost = meter.measure(phase).await?;

        // The result is in percent of one core: 10,000 microseconds of CPU time per second are 1%.
        let percent =
            |ticks: u64| (ticks * machine::TICK_US) as f64 / 1e4 / phase.measured.start.elapsed().as_secs_f64();
        add(condition, "machine_percent", percent(machine::busy()? - machine_before));
        add(condition, "broker_percent", percent(broker_ticks()? - broker_before));
        add(condition, "database_percent", cost.cpu_percent);
        add(condition, "statements_per_s", cost.statements_per_s);
        add(condition, "connections", cost.connections as f64);
    }

    load::all(writers).await?;
    let arrived = listener.wait_for(events, Duration::from_secs(30));
    ensure!(arrived, "{} of {events} arrived:\n{}", listener.delivered(), process.log_tail());
    process.stop()?;
    require_numbered_exactly_once(&listener.finish()?, events)?;

    for (condition, phase) in conditions.iter().zip(&schedule.phases).filter(|(condition, _)| condition.rate > 0) {
        let latency = latencies.of(schedule.events_in(phase))?;
        add(condition, "p50_ms", ms(&latency, 50.0));
        add(condition, "p99_ms", ms(&latency, 99.0));
    }
    eprintln!("{peer:?}: {figures:.1?}");
    Ok(figures)
}
