//! Decides which streams are ready. It passes the counters and the cached database status to each shard's diagnosis,
//! stores the resulting reasons for `/readyz`, and logs changes.
//!
//! A shard is a subset of a stream's aggregates, served by the relay that holds its lease. Of a stream's counters,
//! `snapshot()` has the totals, and `membership()` only what belongs to no single shard. A reason's `mend` is its fix.

use super::consumers;
use super::diagnosis::{Problem, Sample};
use super::reason::Reason;
use super::state::{CHECK_INTERVAL, Monitor, MonitoredStream, Observations, locked};
use postbox_engine::internal::split_hint;
use postbox_engine::{Closed, Snapshot};
use postbox_sources::admin::StreamStatus;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Updates the monitor's reasons at each interval, until the future is dropped.
pub(super) async fn run(monitor: &Monitor) {
    loop {
        let before = monitor.observations();
        let of_streams = monitor.served.iter().filter_map(|served| reason_not_ready(served, &before));
        let of_receivers = monitor.receivers.iter().filter_map(|receiver| consumers::reason_not_ready(receiver));
        let reasons: Vec<Reason> = of_streams.chain(of_receivers).collect();

        log_changes(&before.reasons, &reasons);
        monitor.lock().reasons = reasons;
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Diagnoses the stream and each of its shards, and describes the most fundamental problem. `None` means ready.
fn reason_not_ready(served: &MonitoredStream, observations: &Observations) -> Option<Reason> {
    let statuses: Vec<&StreamStatus> =
        observations.streams.iter().filter(|status| *status.stream == *served.stream).collect();

    // The database lists every shard, but this relay has counters only for those that it has served. The key `None` stands
    // for the stream as a whole.
    let mut shards: BTreeMap<Option<i16>, Option<Snapshot>> = statuses.iter().map(|s| (Some(s.shard), None)).collect();
    let local = served.counters.shards().into_iter().map(|(shard, own)| (Some(shard as i16), Some(own.snapshot())));
    shards.extend(local);
    shards.insert(None, Some(served.counters.membership()));

    // Events are counted per shard. For the stream as a whole, it only matters whether any relay holds a lease.
    let owner = statuses.iter().find_map(|status| status.owner.clone());
    let stream = StreamStatus { owner, ..StreamStatus::default() };
    // This is the number of sends that have delivered events, over all shards.
    let arrived = served.counters.snapshot().arrived;

    let mut histories = locked(&served.histories);
    let mut problems = Vec::new();
    let is_paused = served.is_paused(observations);
    for (shard, counters) in &shards {
        let status = match shard {
            Some(shard) => statuses.iter().find(|status| status.shard == *shard).copied(),
            None => statuses.first().map(|_| &stream),
        };
        let sample = Sample {
            counters: counters.as_ref(),
            // After a failed poll, the cached status is out of date.
            status: status.filter(|_| !observations.poll_failed),
            poll: observations.polls,
            // Not per shard, because a shard may have moved to another relay.
            poll_failed: observations.poll_failed && shard.is_none(),
            source_refused: shard.is_none() && served.counters.refused(),
            arrived,
            is_paused,
        };
        let problem = histories.entry(*shard).or_default().diagnose(Instant::now(), sample);
        problems.extend(problem.map(|problem| (problem, *shard)));
    }

    if served.counters.closed() == Some(Closed::Halted) {
        problems.push((Problem::Halted, None));
    }

    // A heartbeat behind an older pending event is part of a backlog, which has its own alert.
    let oldest = statuses.iter().filter_map(|status| status.oldest_pending).max();
    let backlog_age = oldest.map(|age| age + observations.polled_at.map_or(Duration::ZERO, |at| at.elapsed()));
    // A paused stream is not expected to deliver its heartbeat.
    if is_paused {
        locked(&served.heartbeat).outstanding = None;
    }
    if locked(&served.heartbeat).is_late_behind(backlog_age.unwrap_or_default()) {
        problems.push((Problem::HeartbeatLate, None));
    }

    // `Problem` sorts causes before their symptoms.
    let root_cause = problems.iter().map(|(problem, _)| *problem).min()?;
    let affected = || problems.iter().filter(|(problem, _)| *problem == root_cause).map(|(_, shard)| *shard);
    let error = affected().find_map(|shard| shards[&shard].as_ref()?.last_error.as_deref());
    Some(Reason::new(&served.stream, affected().flatten().collect(), root_cause, error, observations.finding.as_ref()))
}

/// Logs each problem when it appears, when its fix changes and when it is resolved, for operators who only read the log.
pub(super) fn log_changes(before: &[Reason], now: &[Reason]) {
    // `is_same` compares only the stream and the reason's name. `should_log` excludes `starting`, which every relay reports.
    let absent_from =
        |of: &[Reason], reason: &&Reason| reason.should_log() && !of.iter().any(|old| old.is_same(reason));
    let has_new_fix = |reason: &Reason| before.iter().any(|old| old.is_same(reason) && old.mend != reason.mend);

    for reason in now.iter().filter(|reason| absent_from(before, reason) || has_new_fix(reason)) {
        let Reason { stream, what, mend, .. } = reason;
        // `mend` has the hint.
        let what = split_hint(what).0;
        tracing::warn!(%stream, reason = reason.reason, %what, %mend, "not ready: {}", reason.means);
    }
    for reason in before.iter().filter(|reason| absent_from(now, reason)) {
        tracing::info!(stream = %reason.stream, reason = reason.reason, "readiness problem resolved");
    }
}
