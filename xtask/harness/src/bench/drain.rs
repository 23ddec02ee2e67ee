//! Draining a backlog into Kafka.
//!
//! The rates come from the topic's end offsets. One is for the whole backlog, including the start. The other is measured between
//! 50% and 95% of it, when a JVM is warm.
//! Deliveries are audited afterwards, so that the consumer does not compete with the relay.

use super::{Scale, report, round};
use crate::audit::{self, Listener};
use crate::load;
use crate::machine::CpuMonitor;
use crate::relay::Relay;
use crate::world::{MEMORY_TOPIC, Setup, TOPIC, World};
use anyhow::{Result, bail};
use std::time::{Duration, Instant};

/// The interval between end-offset queries. Each is a dozen small requests, which should barely load the broker.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The measurements of one drain.
pub(super) struct Drained {
    pub(super) events_per_s: f64,
    pub(super) overall_per_s: f64,
    pub(super) first_event_ms: f64,
    pub(super) rss_mb: f64,
    pub(super) cpu_us_per_event: f64,
    /// The cores that unrelated processes used meanwhile, which distort the result.
    pub(super) foreign_cores: f64,
}

/// The number of events that had arrived at a time since the start.
#[derive(Clone, Copy)]
struct Sample {
    seconds: f64,
    events: u64,
}

/// Drains two backlogs, the second while a transaction that began before it is still open.
pub(super) async fn open_transaction(scale: Scale) -> Result<()> {
    let size = scale.size;
    let events = scale.events(1_000_000);
    let world = World::start(Setup { bench: true, ..Setup::default() })?;
    // `prepare` publishes event 0, so the backlogs start at event 1.
    prepare(&world, size, 0).await?;

    load::fill(&world, 1, 1 + events, size).await?;
    warm(&world, events)?;
    let without = drain(&world, 1, events)?;

    let holder = world.connect().await?;
    // A transaction appears in other sessions' snapshots only once it has an id, which this function assigns.
    holder.batch_execute("BEGIN; SELECT pg_current_xact_id()").await?;
    load::fill(&world, 1 + events, 1 + 2 * events, size).await?;
    let with = drain(&world, 1 + events, events)?;
    holder.batch_execute("COMMIT").await?;

    let audit = Listener::start(&world.bootstrap(), |_| {})?.finish()?;
    let figures = vec![
        ("events", events.into()),
        ("size", size.into()),
        ("events_per_s", with.events_per_s.into()),
        ("overall_per_s", with.overall_per_s.into()),
        ("first_event_ms", with.first_event_ms.into()),
        ("baseline_per_s", without.events_per_s.into()),
        ("ratio_to_baseline", round(with.events_per_s / without.events_per_s).into()),
        ("relay_rss_mb", with.rss_mb.into()),
        ("relay_cpu_us_per_event", with.cpu_us_per_event.into()),
        ("foreign_cores", with.foreign_cores.max(without.foreign_cores).into()),
    ];
    report(&world, "open-transaction", figures, &audit, (0..1 + 2 * events).map(load::nth_event)).await
}

/// Initializes the stream: a relay publishes `1 + retained` events and stops.
pub(super) async fn prepare(world: &World, size: usize, retained: u64) -> Result<()> {
    let relay = world.relay("before")?;
    load::fill(world, 0, 1 + retained, size).await?;
    wait(world, 1 + retained, relay)?.stop()
}

/// Warms up the broker with in-memory events on another topic. A new broker spends a sixth of the machine's CPU on JIT
/// compilation.
pub(super) fn warm(world: &World, events: u64) -> Result<()> {
    drain_into(&world.bootstrap(), MEMORY_TOPIC, 0, events, || Ok(vec![world.relay_from_memory(events)?])).map(drop)
}

/// Measures a relay draining a backlog of `events`. The topic already contains `before` messages.
pub(super) fn drain(world: &World, before: u64, events: u64) -> Result<Drained> {
    drain_into(&world.bootstrap(), TOPIC, before, events, || Ok(vec![world.relay("bench")?]))
}

/// Starts `relays`, measures them until `events` more messages are in `topic`, and stops them.
pub(super) fn drain_into(
    bootstrap: &str,
    topic: &str,
    before: u64,
    events: u64,
    relays: impl FnOnce() -> Result<Vec<Relay>>,
) -> Result<Drained> {
    let client = audit::client(bootstrap)?;
    let start = Instant::now();
    let cpu_monitor = CpuMonitor::start()?;
    let mut relays = relays()?;

    let mut samples = vec![Sample { seconds: 0.0, events: 0 }];
    let mut first = None;
    let mut last_progress = Instant::now();
    while samples.last().is_none_or(|sample| sample.events < events) {
        // Samples are frequent until the first event arrives, because they set the precision of `first_event_ms`.
        std::thread::sleep(if first.is_none() { Duration::from_millis(2) } else { SAMPLE_INTERVAL });
        let now = start.elapsed().as_secs_f64();
        let arrived = audit::messages(&client, topic)?.saturating_sub(before);

        if arrived > 0 && first.is_none() {
            first = Some(now);
        }
        if samples.last().is_some_and(|sample| sample.events < arrived) {
            last_progress = Instant::now();
        }
        samples.push(Sample { seconds: now, events: arrived });

        if last_progress.elapsed() > WAIT_TIMEOUT {
            bail!("{arrived} of {events} arrived, then nothing for {WAIT_TIMEOUT:?}:\n{}", relays[0].log_tail());
        }
        relays.iter_mut().try_for_each(Relay::alive)?;
    }

    let mut cpu = 0;
    let mut rss_mb = 0.0;
    let foreign_cores = cpu_monitor.foreign_cores()?;
    for relay in relays {
        cpu += relay.cpu_us()?;
        rss_mb += relay.rss_max_mb()?;
        relay.stop()?;
    }

    let rate = |from_percent: u64, to_percent: u64| {
        let from = events * from_percent / 100;
        let to = events * to_percent / 100;
        ((to - from) as f64 / (reached(&samples, to) - reached(&samples, from))).round()
    };
    let tenths = Vec::from_iter((0..10).map(|tenth| rate(tenth * 10, tenth * 10 + 10)));
    let total_s = samples.last().map_or(0.0, |sample| sample.seconds);
    let first_event_ms = round(first.unwrap_or_default() * 1_000.0);
    eprintln!("{events} events in {total_s:.2} s, the first after {first_event_ms} ms; by tenth: {tenths:.0?}");

    Ok(Drained {
        events_per_s: rate(50, 95),
        overall_per_s: (events as f64 / total_s).round(),
        first_event_ms,
        rss_mb,
        cpu_us_per_event: round(cpu as f64 / events as f64),
        foreign_cores,
    })
}

/// Returns the time at which the count reached `goal`, interpolating linearly between samples.
fn reached(samples: &[Sample], goal: u64) -> f64 {
    // For a goal of 0, the first sample matches, and it has no predecessor.
    let index = samples.iter().position(|sample| sample.events >= goal).unwrap_or(samples.len() - 1).max(1);
    let before = samples[index - 1];
    let after = samples[index];

    let events_between = (after.events - before.events).max(1) as f64;
    before.seconds + (after.seconds - before.seconds) * (goal - before.events) as f64 / events_between
}

/// Waits until the topic holds that many messages.
pub(super) fn wait(world: &World, events: u64, relay: Relay) -> Result<Relay> {
    wait_on(&world.bootstrap(), TOPIC, events, relay)
}

/// Like `wait`, for another topic.
pub(super) fn wait_on(bootstrap: &str, topic: &str, events: u64, mut relay: Relay) -> Result<Relay> {
    let client = audit::client(bootstrap)?;
    let mut last = 0;
    let mut last_progress = Instant::now();

    while last < events {
        std::thread::sleep(SAMPLE_INTERVAL);
        let now = audit::messages(&client, topic)?;
        if now > last {
            last = now;
            last_progress = Instant::now();
        }

        relay.alive()?;
        if last_progress.elapsed() > WAIT_TIMEOUT {
            bail!("{last} of {events} arrived, then nothing for {WAIT_TIMEOUT:?}:\n{}", relay.log_tail());
        }
    }
    Ok(relay)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_goal_between_two_samples_is_interpolated() {
        let samples = [(0.0, 0), (1.0, 100), (2.0, 300)].map(|(seconds, events)| Sample { seconds, events });

        assert_eq!(reached(&samples, 50), 0.5);
        assert_eq!(reached(&samples, 200), 1.5);
        assert_eq!(reached(&samples, 300), 2.0);
    }
}
