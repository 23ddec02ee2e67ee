//! `cargo x bench reconcile`: the time and memory that `postbox reconcile` needs for a backlog that has just drained.
//!
//! That command looks for published events that the broker does not have.

use super::{Scale, drain, line, round};
use crate::load;
use crate::relay::Relay;
use crate::world::{Setup, World};
use anyhow::{Result, ensure};
use std::time::{Duration, Instant};

pub(super) async fn run(scale: Scale) -> Result<()> {
    let events = scale.events(1_000_000);
    let world = World::start(Setup { bench: true, ..Setup::default() })?;

    // `prepare` initializes the stream by publishing event 0, with no further retained events. So the backlog starts at 1.
    drain::prepare(&world, scale.size, 0).await?;
    load::fill(&world, 1, 1 + events, scale.size).await?;

    // Warming up keeps the broker's JIT compilation out of the drain time, with which the command's time is compared.
    // The 1 tells `drain` that the topic already has event 0.
    drain::warm(&world, events)?;
    let drain_seconds = events as f64 / drain::drain(&world, 1, events)?.overall_per_s;

    let log = tempfile::NamedTempFile::new()?;
    let begun = Instant::now();
    // `Relay` can supervise any `postbox` command. This one starts no relay.
    let mut command = Relay::spawn(world.postbox(&["reconcile", "--since", "1h"]), log.path().into())?;
    let mut rss_mb = 0.0;
    // A process that has exited reports no memory. That ends the loop, and leaves the last reading of its peak.
    while let Ok(peak) = command.rss_max_mb() {
        rss_mb = peak;
        std::thread::sleep(Duration::from_millis(10));
    }

    let seconds = begun.elapsed().as_secs_f64();
    ensure!(command.ended(Duration::from_secs(60))?.success(), "the result is not complete:\n{}", command.log_tail());

    let figures = vec![
        ("scenario", "reconcile".into()),
        ("events", events.into()),
        ("seconds", round(seconds).into()),
        ("ratio_to_drain", round(seconds / drain_seconds).into()),
        ("rss_mb", rss_mb.into()),
    ];
    println!("{}", line(&figures));
    Ok(())
}
