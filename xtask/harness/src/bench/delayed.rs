//! `cargo x bench delayed`: a million delayed events become due within one minute, with no other load. Measures how late they are
//! delivered and verifies their order.
//!
//! An event is delayed if its `available_at` is in the future. The relay tracks it in the table `held` until then.

use super::{Scale, report, round};
use crate::audit::Listener;
use crate::latencies::{Latencies, ms};
use crate::load::{self, KEYS, nth_event};
use crate::machine::CpuMonitor;
use crate::world::{Setup, World};
use anyhow::{Result, bail, ensure};
use std::time::{Duration, Instant};

/// A conservative rate for writing events and moving them to `held`. It determines when the first event is due.
const WRITTEN_PER_S: f64 = 6_000.0;
/// The tolerance for early deliveries. The database and the harness share a clock but read it at different moments.
const CLOCKS_APART: Duration = Duration::from_millis(10);

pub(super) async fn run(scale: Scale) -> Result<()> {
    let events = scale.events(1_000_000);
    let within = scale.time(Duration::from_secs(60));
    let world = World::start(Setup { bench: true, ..Setup::default() })?;

    let latencies = Latencies::new(events);
    let listener = Listener::start(&world.bootstrap(), {
        let latencies = latencies.clone();
        move |seen| latencies.arrived(load::number(seen))
    })?;
    let relay = world.relay("bench")?;

    let client = world.connect().await?;
    let setup_time = Duration::from_secs_f64(10.0 + events as f64 / WRITTEN_PER_S);
    // About 24 bytes of a payload are the JSON around the padding.
    let fill = i32::try_from(scale.size.saturating_sub(24))?;
    let step = within.as_secs_f64() / events as f64;
    let setup_start = Instant::now();
    // Event `n` gets the key and sequence number of `nth_event(n)`, which the audit expects. It is due `n` steps after
    // the setup time.
    let sql = format!(
        r#"INSERT INTO postbox.outbox (aggregate_type, aggregate_id, aggregate_seq, event_type, payload, available_at)
         SELECT 'order', (n % {KEYS})::text, n / {KEYS} + 1, 'order.reminded',
           ('{{"seq":' || n / {KEYS} + 1 || ',"fill":"' || repeat('x', $1) || '"}}')::json,
           now() + ($2::float8 + n * $3::float8) * interval '1 s'
         FROM generate_series(0, {events} - 1) n"#
    );
    client.execute(&sql, &[&fill, &setup_time.as_secs_f64(), &step]).await?;

    // Wait until the relay has moved every event to `held`, so that this work is not part of the measured lateness.
    let delayed = "SELECT sum(delayed)::bigint FROM postbox.lag";
    while client.query_one(delayed, &[]).await?.get::<_, Option<i64>>(0) != Some(events.cast_signed()) {
        ensure!(setup_start.elapsed() < setup_time, "events became due during setup; hint: lower --events");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    client.batch_execute("VACUUM ANALYZE postbox.held").await?; // autovacuum would do this during a long delay

    let sql = "SELECT extract(epoch FROM min(available_at) - clock_timestamp())::float8 FROM postbox.outbox";
    let due_in_s: f64 = client.query_one(sql, &[]).await?.get(0);
    ensure!(due_in_s > 0.0, "events became due during setup; hint: lower --events");
    let first_due = Instant::now() + Duration::from_secs_f64(due_in_s);
    let cpu_monitor = CpuMonitor::start()?;
    // Each latency counts from the event's due time instead of its commit.
    for n in 0..events {
        latencies.begins(n, first_due + Duration::from_secs_f64(n as f64 * step));
    }

    // The timeout limits the time without a new event, so it must cover the wait for the first one.
    let arrived =
        listener.wait_for(events, first_due.saturating_duration_since(Instant::now()) + Duration::from_secs(30));
    let took = first_due.elapsed().as_secs_f64();
    if !arrived {
        bail!("{} of {events} arrived:\n{}", listener.delivered(), relay.log_tail());
    }

    // This is the CPU that processes outside the benchmark have used, which shows a disturbed run.
    let foreign_cores = cpu_monitor.foreign_cores()?;
    let cpu = relay.cpu_us()?;
    let rss_mb = relay.rss_max_mb()?;
    relay.stop()?;

    let audit = listener.finish()?;
    let late = latencies.of(0..events)?;
    let early = latencies.early(CLOCKS_APART);
    ensure!(early == 0, "{early} events were delivered before they were due");

    let figures = vec![
        ("events", events.into()),
        ("due_within_s", within.as_secs_f64().into()),
        ("sent_within_s", round(took).into()),
        ("p50_ms", ms(&late, 50.0).into()),
        ("p99_ms", ms(&late, 99.0).into()),
        ("max_ms", ms(&late, 100.0).into()),
        ("relay_rss_mb", rss_mb.into()),
        ("relay_cpu_us_per_event", round(cpu as f64 / events as f64).into()),
        ("foreign_cores", foreign_cores.into()),
    ];
    // `report` prints the figures, and fails if an event was lost, reordered or duplicated.
    report(&world, "delayed", figures, &audit, (0..events).map(nth_event)).await
}
