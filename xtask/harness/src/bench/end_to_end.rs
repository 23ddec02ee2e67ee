//! `cargo x bench end-to-end`: the time from the producer's commit to the commit of the consumer's effect, through a relay,
//! Kafka, a receiver and a worker. Both databases record their commit times.
//!
//! The receiver is the process that moves messages from Kafka into the consumer's database. An event's effect is the row
//! that the worker inserts into `effect`.

use super::{Scale, line};
use crate::builds;
use crate::latencies::ms;
use crate::load;
use crate::machine::CpuMonitor;
use crate::receive_world::{EFFECTS, ReceiveWorld};
use crate::world::{Setup, connect};
use anyhow::{Result, ensure};
use hdrhistogram::Histogram;
use std::time::{Duration, Instant};
use tokio_postgres::Client;

const WRITERS: u64 = 8;
/// The rate is low, because two databases, the broker and four more processes share the machine.
const EVENTS_PER_S: u64 = 200;
const WARM_UP: Duration = Duration::from_secs(30);
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) async fn run(scale: Scale) -> Result<()> {
    let setup = Setup { bench: true, commit_times: true, ..Setup::default() };
    let receive_settings = "";
    let world = ReceiveWorld::start(&builds::full_relay(scale.small)?, "kafka", setup, receive_settings).await?;
    let consumer = connect(&world.consumer_url).await?;
    consumer.batch_execute(EFFECTS).await?;

    let mut processes = [world.relay()?, world.receiver()?, world.worker()?];
    let cpu_monitor = CpuMonitor::start()?;

    // `scale.pause` and `scale.time` both shorten a period in a small run, but only `time` follows `--seconds`.
    let written_in = |time: Duration| (EVENTS_PER_S as f64 * time.as_secs_f64()) as u64;
    let warm_up = written_in(scale.pause(WARM_UP));
    let events = warm_up + written_in(scale.time(Duration::from_secs(30)));
    let target = (world.outbox_url.as_str(), load::INSERT);
    load::all(load::write_steadily(target, WRITERS, 0..events, EVENTS_PER_S, scale.size, Instant::now(), |_| {}))
        .await?;

    let deadline = Instant::now() + WAIT_TIMEOUT;
    while consumer.query_one("SELECT count(*) FROM effect", &[]).await?.get::<_, i64>(0) < events as i64 {
        processes.iter_mut().try_for_each(|process| process.alive())?;
        let [_, receiver, _] = &processes;
        ensure!(Instant::now() < deadline, "effects are missing:\n{}", receiver.log_tail());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    // A phantom is an effect without an event in the outbox.
    let (audit, mismatch) = world.audit_effects().await?;
    ensure!(mismatch.lost + mismatch.phantom + audit.reordered + audit.duplicated == 0, "wrong effects: {mismatch:?}");

    // The load cycles through the aggregates, so both orders are that of writing, with the warm-up first. The audit has
    // shown one effect per event, so the rows pair up by position.
    let written = commit_times(&world.outbox, "postbox.outbox ORDER BY aggregate_seq, aggregate_id::bigint").await?;
    let applied = commit_times(&consumer, "effect ORDER BY seq, aggregate").await?;
    let mut latency = Histogram::<u64>::new(3)?;
    for (written, applied) in written.iter().zip(applied).skip(warm_up as usize) {
        latency.record(u64::try_from(applied - written)?)?;
    }

    let figures = vec![
        ("scenario", "end-to-end".into()),
        ("rate", EVENTS_PER_S.into()),
        ("p50_ms", ms(&latency, 50.0).into()),
        ("p99_ms", ms(&latency, 99.0).into()),
        // These two show a disturbed run: the CPU that other processes used, and the time that the hypervisor took.
        ("foreign_cores", cpu_monitor.foreign_cores()?.into()),
        ("stolen_percent", cpu_monitor.stolen_percent()?.into()),
    ];
    println!("{}", line(&figures));
    Ok(())
}

/// Returns each row's commit time in microseconds. `rows` is the SQL that follows `FROM`.
async fn commit_times(client: &Client, rows: &str) -> Result<Vec<i64>> {
    let sql = format!("SELECT (extract(epoch FROM pg_xact_commit_timestamp(xmin)) * 1000000)::bigint FROM {rows}");
    Ok(client.query(&sql, &[]).await?.iter().map(|row| row.get(0)).collect())
}
