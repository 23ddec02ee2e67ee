//! Monitors the tenants as if they were one outbox: a stream's status is the sum over all tenants. So the usual metrics
//! and alerts apply, and their labels do not grow with the number of tenants.
//!
//! The data comes from the [`Board`], which holds the last known health of each tenant.

use super::diagnosis::Problem;
use super::readiness::log_changes;
use super::reason::Reason;
use super::state::{CHECK_INTERVAL, Monitor};
use crate::tenants::{Activity, Board, Health};
use postbox_sources::admin::StreamStatus;
use std::time::Instant;

/// Copies the board into the monitor at each interval, until the future is dropped.
pub(super) async fn run(monitor: &Monitor, board: &Board) {
    loop {
        let tenants = board.tenants();
        let names = || monitor.served.iter().map(|served| &*served.stream);
        let reasons = Vec::from_iter(names().filter_map(|stream| reason_not_ready(stream, board, &tenants)));

        // The metrics read retention errors from each shard's meter. `retention_is` sets or clears the error there.
        let retention_error = tenants.iter().find_map(|tenant| tenant.retention_error.as_ref());
        for (_, totals) in monitor.served.iter().flat_map(|served| served.counters.shards()) {
            totals.source().retention_is(retention_error.cloned());
        }

        {
            let mut observations = monitor.lock();
            log_changes(&observations.reasons, &reasons);
            observations.reasons = reasons;
            observations.streams = names().map(|stream| total(stream, &tenants)).collect();
            observations.polled_at = Some(Instant::now());
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// The sum of a stream's status in all tenants. The events of a paused stream count, but their age does not, so that a
/// deliberate pause does not look like a delay of the whole stream.
fn total(stream: &str, tenants: &[Health]) -> StreamStatus {
    // An idle tenant has no lease holder, and needs none.
    let mut total = StreamStatus { stream: stream.into(), owner: Some("tenants".into()), ..StreamStatus::default() };

    for tenant in tenants {
        let Some(status) = tenant.streams.iter().find(|status| status.stream == stream).cloned() else { continue };
        let counted = if tenant.paused.contains(&status.stream) {
            StreamStatus { oldest_unpublished: None, oldest_pending: None, oldest_held: None, ..status }
        } else {
            status
        };
        total = total.and(counted);
    }
    total
}

/// Only a problem of all tenants makes the relay unready. One broken tenant must not block a deployment.
fn reason_not_ready(stream: &str, board: &Board, tenants: &[Health]) -> Option<Reason> {
    // The reason names no shards, and has no finding from a check of the database.
    let reason = |problem, error: Option<&str>| Some(Reason::new(stream, Vec::new(), problem, error, None));

    // The listing is the query or file that names the tenants.
    let listing = board.listing();
    if listing.read_at.is_none() {
        let problem = if listing.error.is_some() { Problem::SourceRefused } else { Problem::Starting };
        return reason(problem, listing.error.as_deref());
    }

    if tenants.iter().all(|tenant| tenant.error.is_some()) {
        // An empty listing also gets here, and leaves the relay ready.
        return reason(Problem::SourceRefused, tenants.first()?.error.as_deref());
    }

    // Only a tenant in its turn uses the sink, so the others say nothing about an outage.
    let mut running = tenants.iter().filter(|tenant| tenant.activity == Activity::Running);
    let outage = running.next()?.outages.get(stream)?;
    let affects_all = running.all(|tenant| tenant.outages.contains_key(stream));
    if affects_all { reason(Problem::SinkUnavailable, Some(outage)) } else { None }
}
