//! Measures a peer's latency at a steady rate, with and without processes that compete for the CPU.

use super::delivery::require_exact;
use super::publisher::{Peer, Publishers};
use crate::audit::Listener;
use crate::bench::Scale;
use crate::latencies::{Latencies, ms};
use crate::load;
use crate::machine::{self, CpuMonitor};
use anyhow::{Result, ensure};
use std::ops::Range;
use std::time::{Duration, Instant};

/// The number of writer connections.
pub(super) const WRITERS: u64 = 8;
const SPINNERS: usize = 2;
const TIME: Duration = Duration::from_secs(10);
/// The unmeasured time after the spinning processes have started or stopped.
const SETTLE: Duration = Duration::from_secs(1);

pub(super) struct Phase {
    pub(super) is_busy: bool,
    pub(super) p50_ms: f64,
    pub(super) p99_ms: f64,
    pub(super) broker_us_per_event: f64,
    pub(super) stolen_percent: f64,
    events: Range<u64>,
}

/// Starts the peer and warms it up, then measures one phase for each entry of `busy`. The writers never pause.
pub(super) async fn measure(
    publishers: &mut Publishers,
    peer: Peer,
    partitions: i32,
    busy: [bool; 2],
    scale: Scale,
) -> Result<Vec<Phase>> {
    let (deployment, process) = publishers.running_on(peer, partitions).await?;
    let (warm_up, settle, time) = (scale.pause(peer.warm_up()), scale.pause(SETTLE), scale.time(TIME));
    let written_by = |time: Duration| (scale.rate as f64 * time.as_secs_f64()) as u64;
    let events = written_by(warm_up + 2 * (settle + time));
    let latencies = Latencies::new(events);
    let listener = Listener::start_with(&deployment.bootstrap, &deployment.topic, partitions, {
        let latencies = latencies.clone();
        move |seen| latencies.arrived(load::number(seen))
    })?;
    let begin = Instant::now() + Duration::from_millis(500); // lets the writers connect
    let target = (deployment.url.as_str(), &*peer.insert());
    let writers = load::write_steadily(target, WRITERS, 0..events, scale.rate, scale.size, begin, {
        let latencies = latencies.clone();
        move |n| latencies.committed(n)
    });
    let reach = |offset: Duration| tokio::time::sleep_until((begin + offset).into());
    let broker_us = || machine::process_tree_ticks(publishers.world.kafka.pid()).map(|ticks| ticks * machine::TICK_US);
    let mut phases = Vec::new();
    for (n, is_busy) in (0..).zip(busy) {
        let from = warm_up + n * (settle + time) + settle;
        reach(from - settle).await;
        let spin = |_| deployment.spawn("sh".as_ref(), &["-c", "while :; do :; done"], "spinner");
        let _spinners = (0..usize::from(is_busy) * SPINNERS).map(spin).collect::<Result<Vec<_>>>()?;
        reach(from).await;
        let (watch, before, events) = (CpuMonitor::start()?, broker_us()?, written_by(from)..written_by(from + time));
        reach(from + time).await;
        let broker_us_per_event = (broker_us()? - before) as f64 / (events.end - events.start) as f64;
        let stolen_percent = watch.stolen_percent()?;
        phases.push(Phase { is_busy, p50_ms: 0.0, p99_ms: 0.0, broker_us_per_event, stolen_percent, events });
    }
    load::all(writers).await?;
    let arrived = listener.wait_for(events, Duration::from_secs(30));
    ensure!(arrived, "{} of {events} arrived:\n{}", listener.delivered(), process.log_tail());
    process.stop()?;
    require_exact(&listener.finish()?, events)?;
    for phase in &mut phases {
        let latency = latencies.of(phase.events.clone())?;
        (phase.p50_ms, phase.p99_ms) = (ms(&latency, 50.0), ms(&latency, 99.0));
        let Phase { is_busy, p50_ms, p99_ms, broker_us_per_event, stolen_percent, .. } = phase;
        eprintln!(
            "{peer:?}, {partitions} partitions, {}: p50 {p50_ms} ms, p99 {p99_ms} ms, broker {broker_us_per_event:.0} µs per \
             event, {stolen_percent}% stolen",
            if *is_busy { "busy" } else { "quiet" }
        );
    }
    Ok(phases)
}
