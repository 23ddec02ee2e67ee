//! Polls the status of a database's consumers, and describes why a receiver is not ready.

use super::reason::{Reason, remedy};
use super::state::{CHECK_INTERVAL, Monitor, POLL_INTERVAL};
use crate::receive::{Receiver, Trouble};
use postbox_sources::internal::queue::Queue;
use std::time::{Duration, Instant};

/// The status counts the whole queue, so it may take only a twentieth of the time.
const COST_FACTOR: u32 = 20;
const POLL_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs until the future is dropped.
pub(super) async fn poll(monitor: &Monitor, queue: &Queue) {
    let source = monitor.source.as_deref();
    let list = || Vec::from_iter(monitor.queue_sinks.iter().flat_map(|sink| sink.consumers_in(source)));

    loop {
        let started = Instant::now();
        let listed = list();
        let queue = queue.including(listed.clone());

        // A receiver or a stream reports a database that fails.
        if let Ok(Ok(consumers)) = tokio::time::timeout(POLL_TIMEOUT, queue.consumers()).await {
            let mut observations = monitor.lock();
            observations.consumers = consumers;
            observations.polled_at = Some(Instant::now());
        }

        let next_poll = Instant::now() + (started.elapsed() * COST_FACTOR).clamp(POLL_INTERVAL, POLL_TIMEOUT);
        while Instant::now() < next_poll && list() == listed {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}

pub(super) fn reason_not_ready(receiver: &Receiver) -> Option<Reason> {
    let (reason, what, means) = match receiver.trouble()? {
        Trouble::Starting => ("starting", "the receiver is connecting".into(), "no messages are received yet"),
        Trouble::Database(error) => {
            ("database", error, "the receiver cannot use its database; messages wait in the broker")
        }
        Trouble::Broker(error) => {
            ("broker", error, "the receiver cannot read a topic; its messages wait in the broker")
        }
        Trouble::Full(error) => ("full", error, "the receiver pauses; messages wait in the broker"),
    };
    let mend = remedy(&what).unwrap_or("postbox check").into();
    Some(Reason { stream: receiver.name.clone(), shards: Vec::new(), reason, what, means, mend })
}
