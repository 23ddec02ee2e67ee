//! Measures the latency of one publisher at a steady rate, for the benchmarks that compare several.

use super::Scale;
use crate::audit::{Audit, Listener, Mismatch, Seen};
use crate::latencies::{Latencies, ms};
use crate::load::{self, place};
use crate::relay::Relay;
use crate::source_world::Deployment;
use anyhow::{Result, ensure};
use hdrhistogram::Histogram;
use std::time::{Duration, Instant};

/// The number of writer connections.
pub(super) const WRITERS: u64 = 8;

pub(super) struct Steady {
    pub(super) scale: Scale,
    /// Takes the same parameters as [`load::INSERT`].
    pub(super) insert: &'static str,
    /// The first events are not measured.
    pub(super) warm_up: Duration,
}

impl Steady {
    /// The times from COMMIT to the consumer, in microseconds. Stops the publisher.
    pub(super) async fn measure(self, deployment: &Deployment, publisher: Relay) -> Result<Histogram<u64>> {
        let scale @ Scale { rate, size, .. } = self.scale;
        let in_time = |time: Duration| (rate as f64 * time.as_secs_f64()) as u64;
        let warm_up = in_time(scale.pause(self.warm_up));
        let events = warm_up + in_time(scale.time(Duration::from_secs(15)));
        let latencies = Latencies::new(events);
        let listener = Listener::start_on(&deployment.bootstrap, &deployment.topic, {
            let latencies = latencies.clone();
            move |seen| latencies.arrived(load::number(seen))
        })?;
        let begin = Instant::now() + Duration::from_millis(500); // lets the writers connect
        let writers = load::write_steadily((&deployment.url, self.insert), WRITERS, 0..events, rate, size, begin, {
            let latencies = latencies.clone();
            move |n| latencies.committed(n)
        });
        load::all(writers).await?;
        let written_per_s = events as f64 / begin.elapsed().as_secs_f64();
        let arrived = listener.wait_for(events, Duration::from_secs(30));
        ensure!(arrived, "{} of {events} arrived:\n{}", listener.delivered(), publisher.log_tail());
        publisher.stop()?;
        require_exact(&listener.finish()?, events)?;
        let latency = latencies.of(warm_up..events)?;
        eprintln!("median latency {} ms at {written_per_s:.0} events/s", ms(&latency, 50.0));
        Ok(latency)
    }
}

/// Checks that each of the events `0..events` arrived exactly once, and in order.
pub(super) fn require_exact(audit: &Audit, events: u64) -> Result<()> {
    require_once(audit, (0..events).map(place))
}

/// Checks that each of the committed events arrived exactly once, and in order.
pub(super) fn require_once(audit: &Audit, truth: impl Iterator<Item = Seen>) -> Result<()> {
    require_complete(audit, truth)?;
    ensure!(audit.duplicated == 0, "{} duplicated", audit.duplicated);
    Ok(())
}

/// Fails unless exactly the committed events arrived, in order. Duplicates are allowed.
pub(super) fn require_complete(audit: &Audit, truth: impl Iterator<Item = Seen>) -> Result<()> {
    let (Mismatch { lost, phantom }, reordered) = (audit.against(truth), audit.reordered);
    ensure!(lost + phantom + reordered == 0, "{lost} lost, {reordered} reordered, {phantom} never committed");
    Ok(())
}
