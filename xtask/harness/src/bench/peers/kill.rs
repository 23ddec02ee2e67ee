//! Kills a peer under a steady load, and measures the pause in delivery and the duplicates.
//!
//! A peer is one of the compared publishers: postbox in several setups, Debezium, or a textbook polling loop.

use super::delivery::require_at_least_once;
use super::publisher::{Peer, Publishers};
use crate::audit::Listener;
use crate::bench::Scale;
use crate::bench::schedule::WRITERS;
use crate::load::{self, nth_event};
use anyhow::{Result, ensure};
use postbox_engine::Rng;
use std::time::{Duration, Instant};

/// The load runs this long before the kill, and up to a second longer, so that the kill is not in step with a timer.
const BEFORE: Duration = Duration::from_secs(3);
const AFTER: Duration = Duration::from_secs(2);
/// Long enough for a JVM to start.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);

/// The process that replaces the killed one.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Successor {
    /// A new process that starts at once, as under a supervisor.
    Restart,
    /// A process that is already running.
    Standby,
}

pub(super) struct Killed {
    /// The longest time between two new events at the consumer.
    pub(super) pause_ms: u64,
    pub(super) duplicates: u64,
}

pub(super) async fn measure(
    publishers: &mut Publishers,
    peer: Peer,
    successor: Successor,
    scale: Scale,
    random: &mut Rng,
) -> Result<Killed> {
    let (deployment, mut victim) = publishers.running(peer).await?;
    let start = || publishers.start(peer, &deployment, &deployment.topic);
    let listener = Listener::start_on(&deployment.bootstrap, &deployment.topic, |_| {})?;
    let write = |events| {
        let target = (deployment.url.as_str(), &*peer.insert());
        load::write_steadily(target, WRITERS, events, scale.rate, scale.size, Instant::now(), |_| {})
    };
    let wait_for = |events, log: &crate::relay::Relay| {
        ensure!(listener.wait_for(events, RECOVERY_TIMEOUT), "{events} events did not arrive:\n{}", log.log_tail());
        Ok(())
    };

    // The victim must deliver a few events before a standby starts. Otherwise the standby could become the active process.
    load::all(write(0..WRITERS)).await?;
    wait_for(WRITERS, &victim)?;
    let standby = (successor == Successor::Standby).then(start).transpose()?;

    let before = BEFORE + Duration::from_millis(random.below(1_000));
    let events = WRITERS + (scale.rate as f64 * (before + AFTER).as_secs_f64()) as u64;
    let writers = write(WRITERS..events);
    tokio::time::sleep(before).await;

    let stall = listener.watch_stall();
    victim.kill()?;
    let process = standby.map_or_else(start, Ok)?;

    load::all(writers).await?;
    wait_for(events, &process)?;
    let pause_ms = stall.longest_so_far();
    process.stop()?;

    let audit = listener.finish()?;
    require_at_least_once(&audit, (0..events).map(nth_event))?;
    eprintln!("{peer:?}, {successor:?}: a pause of {pause_ms} ms, {} duplicates", audit.duplicated);
    Ok(Killed { pause_ms, duplicates: audit.duplicated })
}
