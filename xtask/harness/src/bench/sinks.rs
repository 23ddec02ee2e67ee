//! `cargo x bench sinks`: drains a backlog into each sink, and compares the rate with that of the sink's bare client.
//!
//! A sink is the relay's connector for one broker. The bare client is that broker's client library without postbox.

use super::{Scale, line, median, round};
use crate::builds;
use crate::sink_world::{SINKS, SinkWorld, is_emulated};
use anyhow::{Context, Result, ensure};
use postbox_testkit::brokers;
use std::path::Path;
use std::time::{Duration, Instant};

/// The same as for the bare clients.
const AGGREGATES: u64 = 1_000;

pub(super) async fn run(scale: Scale) -> Result<()> {
    // A run with `--small` uses a debug build, fewer events and, by default, one round.
    let binary = builds::full_relay(scale.small)?;
    for sink in SINKS {
        let events = match sink {
            // An emulator is far slower than a real server.
            "sqs" => scale.events(100_000).div_ceil(20),
            // moto emulates SNS and EventBridge. Its time to read a queue grows with the square of its length.
            _ if is_emulated(sink) => scale.events(100_000).div_ceil(250),
            _ => scale.events(100_000),
        };

        let mut bare = Vec::new();
        let mut relayed = Vec::new();
        let mut rss_mb = 0.0_f64;
        for _ in 0..scale.rounds(3) {
            bare.push(bare_rate(sink, events, scale.size).await.with_context(|| format!("bare {sink} client"))?);
            let (rate, rss) = relay_rate(&binary, sink, events, scale.size).await.context(sink)?;
            relayed.push(rate);
            rss_mb = rss_mb.max(rss);
        }

        let ratio = median(relayed.iter().zip(&bare).map(|(relayed, bare)| relayed / bare).collect());
        let figures = vec![
            ("scenario", "sinks".into()),
            ("sink", sink.into()),
            ("events", events.into()),
            ("events_per_s", median(relayed).round().into()),
            ("bare_per_s", median(bare).round().into()),
            ("ratio_to_bare", round(ratio).into()),
            ("relay_rss_mb", rss_mb.into()),
        ];
        println!("{}", line(&figures));
    }
    Ok(())
}

async fn bare_rate(sink: &str, events: u64, size: usize) -> Result<f64> {
    let target = brokers::target(sink).await?;
    let body = crate::load::payload(1, size);
    let begun = Instant::now();
    target.send_bare(events as usize, body.as_bytes()).await?;
    Ok(events as f64 / begun.elapsed().as_secs_f64())
}

/// Events per second from the lease's acquisition to the last checkpoint, and the peak memory in MB.
async fn relay_rate(binary: &Path, sink: &str, events: u64, size: usize) -> Result<(f64, f64)> {
    let relay_settings = "";
    let mut world = SinkWorld::start(binary, sink, relay_settings).await?;
    world.write(events, AGGREGATES, size).await?;

    let mut relay = world.relay()?;
    let started = Instant::now();
    while relay.count_log_lines(&["lease acquired"]) == 0 {
        ensure!(started.elapsed() < Duration::from_secs(60), "the relay did not start:\n{}", relay.log_tail());
        tokio::time::sleep(Duration::from_millis(2)).await;
    }

    let begun = Instant::now();
    world.wait_for_published(events, &mut relay).await?;
    let result = (events as f64 / begun.elapsed().as_secs_f64(), relay.rss_max_mb()?);
    relay.stop()?;

    let (audit, lost) = world.audit().await?;
    // Reordering is a failure only if the destination promises order.
    let reordered = audit.reordered * u64::from(world.target.keeps_order());
    let duplicated = audit.duplicated;
    ensure!(lost + reordered + duplicated == 0, "{lost} lost, {reordered} reordered, {duplicated} duplicated");
    Ok(result)
}
