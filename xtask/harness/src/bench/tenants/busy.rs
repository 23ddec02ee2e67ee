//! Measures a relay while a few tenants are busy, and some of the idle ones get their first event.
//!
//! A tenant is a customer with an outbox of its own. The relay finds an idle tenant's events with a periodic check, the
//! probe. An idle tenant that gets an event is called woken.

use super::Counts;
use crate::audit::Seen;
use crate::bench::{Scale, report_on, round};
use crate::latencies::{Latencies, ms};
use crate::load;
use crate::machine::CpuMonitor;
use crate::relay::Relay;
use crate::tenant_world::{ConnectionMonitor, Tenant, TenantWorld};
use crate::world::connect;
use anyhow::Result;
use postbox_engine::Rng;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::sleep_until;

/// For each busy tenant.
const EVENTS_PER_S: u64 = 200;
const WRITERS: u64 = 4;
/// A busy tenant starts as an idle one. It needs a probe interval to be found, and then drains its backlog.
const WARM_UP: Duration = Duration::from_secs(8);
const TIME: Duration = Duration::from_secs(30);
/// The part of the measurement in which idle tenants are woken. The last of them is then delivered under load too.
const WAKING_SHARE: f64 = 0.8;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The targets are printed, and never asserted.
const CONNECTIONS_TARGET: u64 = 30;
const RSS_TARGET_MB: u64 = 200;
const FIRST_EVENT_TARGET_MS: u64 = 5_000;

/// Numbers the events of all tenants for [`Latencies`]: those of the busy tenants by time, then one per woken tenant.
#[derive(Clone, Copy)]
struct Plan {
    /// Of `many` tenants in all, the first `busy` write steadily, and the next `woken` write one event each.
    counts: Counts,
    /// The events of each busy tenant, and how many of them belong to the warm-up.
    events: u64,
    events_unmeasured: u64,
}

impl Plan {
    fn is_busy(self, tenant: Tenant) -> bool {
        tenant.0 < self.counts.busy
    }

    /// The number of a tenant's event `n`. The busy tenants' numbers are interleaved, so all warm-up events come first.
    fn number(self, tenant: Tenant, n: u64) -> u64 {
        let busy = self.counts.busy;
        if self.is_busy(tenant) { n * busy + tenant.0 } else { self.first_events().start + tenant.0 - busy }
    }

    fn measured_events(self) -> Range<u64> {
        self.events_unmeasured * self.counts.busy..self.events * self.counts.busy
    }

    /// The numbers of the woken tenants' events. They come last, so the range ends at the total number of events.
    fn first_events(self) -> Range<u64> {
        let start = self.measured_events().end;
        start..start + self.counts.woken
    }

    /// Each tenant that writes, with its number of events.
    fn tenants(self) -> impl Iterator<Item = (Tenant, u64)> {
        let tenants = (0..self.counts.busy + self.counts.woken).map(Tenant);
        tenants.map(move |tenant| (tenant, if self.is_busy(tenant) { self.events } else { 1 }))
    }

    /// The events that must arrive. Tenants use the same aggregate ids, so `qualify` adds the tenant to each event's key.
    /// `Tenant::split` reverses that.
    fn expected(self) -> impl Iterator<Item = Seen> {
        self.tenants().flat_map(|(tenant, events)| (0..events).map(move |n| tenant.qualify(load::nth_event(n))))
    }
}

pub(super) async fn run(world: &TenantWorld, relay: &Relay, counts: Counts, scale: Scale) -> Result<()> {
    let warm_up = scale.pause(WARM_UP);
    let time = scale.time(TIME);
    let written_in = |time: Duration| (EVENTS_PER_S as f64 * time.as_secs_f64()) as u64;
    let plan = Plan { counts, events: written_in(warm_up + time), events_unmeasured: written_in(warm_up) };

    let latencies = Latencies::new(plan.first_events().end);
    let busy_delivered = Arc::new(AtomicU64::new(0));
    let listener = world.listen({
        let latencies = latencies.clone();
        let busy_delivered = busy_delivered.clone();
        move |seen| {
            let (tenant, event) = Tenant::split(seen);
            latencies.arrived(plan.number(tenant, load::number(event)));
            busy_delivered.fetch_add(u64::from(plan.is_busy(tenant)), Relaxed);
        }
    })?;

    let begin = Instant::now();
    let measured = begin + warm_up..begin + warm_up + time;
    let writers = start_writers(world, plan, begin, &measured, scale.size, &latencies);
    let cpu = CpuMonitor::start()?;
    let monitor = ConnectionMonitor::start(world).await?;

    sleep_until(measured.start.into()).await;
    let delivered_before = busy_delivered.load(Relaxed);
    sleep_until(measured.end.into()).await;
    let rate = (busy_delivered.load(Relaxed) - delivered_before) as f64 / time.as_secs_f64();

    load::all(writers).await?;
    listener.wait_for(plan.first_events().end, WAIT_TIMEOUT); // the audit counts missing events
    let connections = monitor.finish().await?;

    let busy = latencies.of(plan.measured_events())?;
    let first = latencies.of(plan.first_events())?;
    let figures = vec![
        ("tenants", counts.many.into()),
        ("busy", counts.busy.into()),
        ("connections_peak", connections.peak.into()),
        ("connections_mean", round(connections.mean).into()),
        ("connections_target", CONNECTIONS_TARGET.into()),
        ("relay_rss_mb", relay.rss_max_mb()?.into()),
        ("relay_rss_target_mb", RSS_TARGET_MB.into()),
        ("busy_offered_per_s", (counts.busy * EVENTS_PER_S).into()),
        ("busy_delivered_per_s", round(rate).into()),
        ("busy_p50_ms", ms(&busy, 50.0).into()),
        ("busy_p99_ms", ms(&busy, 99.0).into()),
        ("busy_max_ms", ms(&busy, 100.0).into()),
        ("first_events", counts.woken.into()),
        ("first_event_p50_ms", ms(&first, 50.0).into()),
        ("first_event_max_ms", ms(&first, 100.0).into()),
        ("first_event_target_ms", FIRST_EVENT_TARGET_MS.into()),
        // CPU use by processes outside the benchmark shows whether the run was disturbed.
        ("foreign_cores", cpu.foreign_cores()?.into()),
    ];

    // This audits the deliveries and reports the figures, for the server that has the listing.
    report_on(&connect(&world.listing_url()).await?, "tenants", figures, &listener.finish()?, plan.expected()).await
}

/// The busy tenants write from `begin`. Each woken tenant writes at a random time, and so at any phase of its probes.
fn start_writers(
    world: &TenantWorld,
    plan: Plan,
    begin: Instant,
    measured: &Range<Instant>,
    size: usize,
    latencies: &Arc<Latencies>,
) -> JoinSet<Result<()>> {
    let waking = (measured.end - measured.start).mul_f64(WAKING_SHARE);
    let mut random = Rng::new(1);
    let mut tasks = JoinSet::new();

    for (tenant, events) in plan.tenants() {
        let start = if plan.is_busy(tenant) { begin } else { measured.start + waking.mul_f64(random.unit()) };
        let url = world.url(tenant);
        let latencies = latencies.clone();
        let committed = move |n| latencies.committed(plan.number(tenant, n));

        tasks.spawn(async move {
            // Connecting all writers in advance would nearly exhaust `max_connections`.
            sleep_until(start.into()).await;

            let target = (url.as_str(), load::INSERT);
            let writers = WRITERS.min(events);
            load::all(load::write_steadily(target, writers, 0..events, EVENTS_PER_S, size, start, committed)).await
        });
    }
    tasks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_event_has_its_own_number() {
        let plan = Plan { counts: super::super::SMALL, events: 7, events_unmeasured: 2 };

        let events = plan.expected().map(Tenant::split);
        let mut numbers = Vec::from_iter(events.map(|(tenant, event)| plan.number(tenant, load::number(event))));
        numbers.sort_unstable();

        assert_eq!(numbers, Vec::from_iter(0..plan.first_events().end));
    }
}
