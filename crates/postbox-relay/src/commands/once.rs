//! `postbox relay --once`: runs the streams until they have delivered what was due, and reports what is left.
//!
//! The stored status decides the exit code. So a run that gives up early can only report too much, never too little.

use crate::console::Console;
use crate::expiry::Expiry;
use crate::failure::Failure;
use crate::run::Runner;
use crate::service::{Leftovers, Run, Service};
use crate::signals::stdout_closed;
use futures_util::future::{join, join_all};
use postbox_engine::StreamCounters;
use std::sync::Arc;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The run's least length, and its wait for a failed event's next attempt. Retention also does its work in this time.
const SETTLING: Duration = Duration::from_secs(1);
/// How long the run waits for progress with unread events, beyond the lease that a crashed run may have left.
const PATIENCE: Duration = Duration::from_secs(5);
/// How long a backlog of expired rows may keep the run going. The next run continues with it.
const EXPIRY_MAX: Duration = Duration::from_secs(20);

pub(super) type Counters = [(Arc<str>, Arc<StreamCounters>)];

/// `stop` is a signal, or the end of the run's time.
pub(super) async fn run(
    service: &Service,
    mut runner: Runner,
    console: &Console,
    ignores_old_dead: bool,
    stop: impl Future<Output = ()> + Send,
) -> Result<(), Failure> {
    if runner.streams.is_empty() {
        return Err(
            Failure::usage("--once runs streams, and the configuration has none").remedy("run `postbox receive`")
        );
    }
    if !std::mem::take(&mut runner.receivers).is_empty() {
        console.notice("--once runs no receivers; hint: run `postbox receive` for them");
    }
    let (run, counters) = (service.begin_run().await?, runner.counters());
    let prints = service.settings.stream.values().all(|stream| stream.prints());

    let expiries = std::mem::take(&mut runner.expiries);
    let expired = tokio::time::timeout(EXPIRY_MAX, join_all(expiries.iter().map(Expiry::catch_up)));
    let stop = async {
        tokio::select! {
            biased; // a signal ends the run at once
            () = stop => {}
            () = stdout_closed(), if prints => {}
            _ = Box::pin(join(finished(service, &run, &counters, SETTLING), expired)) => {}
        }
    };
    runner.reporters.set_scheduled();
    runner.run(stop).await?;
    let leftovers = service.leftovers(&run).await?;
    let mut problems = Vec::new();
    for (left, (_, counters)) in leftovers.iter().zip(&counters) {
        let counters = counters.snapshot();
        console.notice(&format!("stream {}: {} delivered; {}", left.stream, counters.published, describe(left)));
        if left.has_work() || left.dead > 0 && (!ignores_old_dead || counters.dead > 0) {
            let cause =
                counters.last_error.as_ref().or(left.last_error.as_ref()).and_then(|error| error.lines().next());
            problems.push(format!(
                "stream {} has undelivered events{}",
                left.stream,
                cause.map(|cause| format!("; the last error was: {cause}")).unwrap_or_default()
            ));
        }
    }
    match problems.is_empty() {
        true => Ok(()),
        false => Err(Failure::unwell(problems.join("; ")).remedy(
            "a later run sends a failed event when its retry is due; dead events need `postbox events retry` or \
             `postbox events discard`, and a paused stream needs `postbox resume`",
        )),
    }
}

/// Resolves when nothing is left, or nothing has changed for as long as the remaining events deserve. It takes at
/// least `length_min`.
pub(super) async fn finished(service: &Service, run: &Run, counters: &Counters, length_min: Duration) {
    let (started, mut changed) = (Instant::now(), Instant::now());
    let (mut delivered_before, mut pending_before) = (0, u64::MAX);
    loop {
        let polled = Instant::now();
        let leftovers = service.leftovers(run).await.ok();
        let active = Vec::from_iter(leftovers.iter().flatten().filter(|left| !left.is_paused));
        let snapshots = Vec::from_iter(counters.iter().map(|(_, counters)| counters.snapshot()));
        let delivered = snapshots.iter().map(|counters| counters.published + counters.dead).sum();
        // This also shows the progress of another relay that has the lease.
        let pending = active.iter().map(|left| left.pending).sum();
        if std::mem::replace(&mut delivered_before, delivered) < delivered
            || std::mem::replace(&mut pending_before, pending) > pending
        {
            changed = Instant::now();
        }
        let is_trying = snapshots.iter().any(|counters| counters.tenures == 0 || counters.in_hand > 0);
        let longest = service.settings.relay.lease + PATIENCE;
        let patience = if leftovers.is_some() { patience(&active, is_trying, longest) } else { longest };
        if changed.elapsed() >= patience && started.elapsed() >= length_min {
            return;
        }
        // Counting a large backlog is costly, and must not slow its delivery down.
        tokio::time::sleep(POLL_INTERVAL.max(4 * polled.elapsed())).await;
    }
}

/// How long to wait for progress. `is_trying` means that a stream has events in flight, or has not had its lease yet.
fn patience(streams: &[&Leftovers], is_trying: bool, longest: Duration) -> Duration {
    let has_unread = streams.iter().any(|left| left.is_behind || left.has_old_position);
    let has_work = streams.iter().any(|left| left.has_work());
    // Waiting events that no failed one holds back are due, however long the relay takes to load them.
    let has_due = streams.iter().any(|left| left.waiting > 0 && left.retry + left.dead == 0);

    if has_unread || has_due {
        longest
    } else if !has_work {
        Duration::ZERO
    } else if is_trying {
        longest
    } else {
        SETTLING
    }
}

/// Such as "left: 2 retry, 1 dead; 5 delayed are not due".
fn describe(left: &Leftovers) -> String {
    let pending = if left.is_behind { left.pending } else { 0 };
    let counts = [
        (pending, "pending"),
        (left.retry, "retry"),
        (left.waiting, "waiting"),
        (left.replay, "replay"),
        (left.dead, "dead"),
    ];
    let mut parts =
        Vec::from_iter(counts.iter().filter(|(count, _)| *count > 0).map(|(count, state)| format!("{count} {state}")));
    parts.extend((left.is_behind && pending == 0).then(|| "events that are not read yet".into()));
    let mut text = if parts.is_empty() { "nothing is left".into() } else { format!("left: {}", parts.join(", ")) };
    text.extend((left.delayed > 0).then(|| format!("; {} delayed, not due yet", left.delayed)));
    text.extend(left.is_paused.then_some("; the stream is paused"));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_waits_for_due_events_but_not_for_blocked_ones() {
        let longest = Duration::from_secs(60);
        let wait_for = |left: Leftovers| patience(&[&left], false, longest);

        assert_eq!(wait_for(Leftovers { waiting: 1, ..Leftovers::default() }), longest);
        assert_eq!(wait_for(Leftovers { waiting: 1, dead: 1, ..Leftovers::default() }), SETTLING);
        assert_eq!(wait_for(Leftovers { waiting: 1, retry: 1, ..Leftovers::default() }), SETTLING);
        assert_eq!(wait_for(Leftovers { delayed: 1, ..Leftovers::default() }), Duration::ZERO);
    }
}
