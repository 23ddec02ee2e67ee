//! Benchmark S2: end-to-end latency at a fixed write rate (an open loop). Latency runs from COMMIT returning in the
//! writer until a consumer in this process receives the event.

use super::{Beside, Scale, interference, report};
use crate::audit::Listener;
use crate::latencies::{Latencies, ms};
use crate::load::{self, place};
use crate::machine::CpuMonitor;
use crate::world::{Setup, World};
use anyhow::{Result, bail};
use std::time::{Duration, Instant};

/// The number of writer connections.
const WRITERS: u64 = 8;
/// Not measured: connections, plans and the JVM warm up.
const WARM_UP: Duration = Duration::from_secs(15);

pub(super) async fn run(scale: Scale) -> Result<()> {
    let Scale { rate, size, beside, .. } = scale;
    let stream = if beside == Some(Beside::Blocked) { "dead = \"block\"" } else { "" };
    let world = World::start(Setup { bench: true, stream, ..Setup::default() })?;
    let in_time = |time: Duration| (rate as f64 * time.as_secs_f64()) as u64;
    let warm_up = in_time(scale.pause(WARM_UP));
    let events = warm_up + in_time(scale.time(Duration::from_secs(60)));
    let latencies = Latencies::new(events);
    let listener = Listener::start(&world.bootstrap(), {
        let latencies = latencies.clone();
        move |seen| {
            if seen.key < load::KEYS {
                latencies.arrived(load::number(seen));
            }
        }
    })?;
    let relay = world.relay("bench")?;
    interference::begin(&world, scale).await?;
    let begin = Instant::now() + Duration::from_secs(1);
    let watch = CpuMonitor::start()?;
    let writers = load::write_steadily((world.url(), load::INSERT), WRITERS, 0..events, rate, size, begin, {
        let latencies = latencies.clone();
        move |n| latencies.committed(n)
    });
    let end = begin + Duration::from_secs_f64(events as f64 / rate as f64);
    let ((), hot) = tokio::try_join!(load::all(writers), interference::run_background(&world, scale, (begin, end)))?;
    let foreign_cores = watch.foreign_cores()?;
    let wrote = begin.elapsed().as_secs_f64();
    if !listener.wait_for(events + hot, Duration::from_secs(30)) {
        bail!("{} of {events} arrived:\n{}", listener.delivered(), relay.log_tail());
    }
    let (cpu, rss_mb) = (relay.cpu_us()?, relay.rss_max_mb()?);
    relay.stop()?;
    let audit = listener.finish()?;

    let latency = latencies.of(warm_up..events)?;
    let figures = vec![
        ("rate", rate.into()),
        ("size", size.into()),
        ("beside", beside.map(|beside| format!("{beside:?}").to_lowercase()).into()),
        ("events_per_s", (events as f64 / wrote).round().into()),
        ("p50_ms", ms(&latency, 50.0).into()),
        ("p95_ms", ms(&latency, 95.0).into()),
        ("p99_ms", ms(&latency, 99.0).into()),
        ("p999_ms", ms(&latency, 99.9).into()),
        ("max_ms", ms(&latency, 100.0).into()),
        ("measured", latency.len().into()),
        ("relay_rss_mb", rss_mb.into()),
        ("relay_cpu_us_per_event", super::round(cpu as f64 / events as f64).into()),
        ("foreign_cores", foreign_cores.into()),
    ];
    report(&world, "s2", figures, &audit, (0..events).map(place).chain((0..hot).map(interference::hot))).await
}
