//! `cargo x crash --sink NAME`: kills a relay again and again while it drains a backlog into one sink.
//!
//! A sink is the relay's connector for one broker. Poison isolation is the mode after repeated crashes in which a relay
//! sends few events at a time, to find one that causes them.

use crate::audit::Audit;
use crate::sink_world::{SinkWorld, is_emulated};
use crate::{Reported, builds};
use anyhow::{Result, ensure};
use postbox_engine::{Rng, repeated_max};
use serde_json::json;
use std::time::Duration;

const PAYLOAD_BYTES: usize = 200;

pub(super) async fn run(sink: &str, kills: u64, seed: u64) -> Result<()> {
    // The most events in flight. The emulators of AWS, such as moto, are slow.
    let events_max: u64 = if is_emulated(sink) { 12 } else { 200 };
    let aggregates = events_max / 4;
    // The short lease limits how long each relay waits for that of its killed predecessor.
    let settings = format!("lease = \"1s\"\nevents_max = {events_max}");
    // `with_failpoints` is the debug build with all features, and so with every sink. This run sets no failpoint.
    let mut world = SinkWorld::start(&builds::with_failpoints()?, sink, &settings).await?;

    let mut random = Rng::new(seed);
    let mut mid_drain = 0;
    // A crash can repeat this many events. Passing them ends the poison isolation that follows a crash.
    let repeated = repeated_max(events_max as usize) as u64;
    for _ in 0..kills {
        let published = world.published().await?;
        // The backlog is topped up to four times what the relay must publish before its kill, so that it is still busy then.
        // Each aggregate has several events among those in flight, so a sink that can reorder them will.
        world.write(published + 4 * repeated - world.written, aggregates, PAYLOAD_BYTES).await?;

        let mut relay = world.relay()?;
        world.wait_for_published(published + repeated + 1, &mut relay).await?;
        // The random delay spreads the kills over the steps of a delivery.
        tokio::time::sleep(Duration::from_micros(random.below(20_000))).await;
        relay.kill()?;

        mid_drain += u64::from(world.published().await? < world.written);
        if is_emulated(sink) {
            world.target.received().await?; // moto's time to read a queue grows with the square of its length
        }
    }

    let mut relay = world.relay()?;
    world.write(1, aggregates, PAYLOAD_BYTES).await?; // the last relay must have started before it is stopped
    world.wait_for_published(world.written, &mut relay).await?;
    relay.stop()?;

    let (Audit { delivered, reordered, duplicated, .. }, lost) = world.audit().await?;
    let keeps_order = world.target.keeps_order();
    println!(
        "{}",
        json!({ "sink": sink, "kills": kills, "kills_mid_drain": mid_drain, "written": world.written, "delivered": delivered,
            "lost": lost, "reordered": reordered, "duplicated": duplicated, "keeps_order": keeps_order })
    );

    let breaks_order = keeps_order && reordered > 0;
    ensure!(lost == 0 && !breaks_order, Reported(format!("{lost} lost, {reordered} reordered; seed {seed}")));
    ensure!(mid_drain > 0, Reported("every kill hit an idle relay, so the run shows nothing".into()));
    Ok(())
}
