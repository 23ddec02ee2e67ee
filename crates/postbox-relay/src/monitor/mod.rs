//! Monitors a running relay for `/metrics`, `/readyz`, the log and the terminal's status line.
//!
//! Background loops poll the database, evaluate readiness, write heartbeats, measure consumer lag and notify operators.
//! Readers only see the results cached in a [`Monitor`], so frequent scrapes add no database load. Each database has its
//! own monitor and task, so an unresponsive database does not delay the others.

mod consumer_lag;
mod consumer_notifications;
mod consumers;
mod diagnosis;
mod heartbeat;
mod notifications;
mod readiness;
mod reason;
mod recipient;
mod state;
mod status_poll;
mod tenant_notifications;
mod tenants;

pub(crate) use reason::Reason;
pub(crate) use state::{Monitor, MonitoredStream, Observations, locked};

use std::sync::Arc;
use tokio::task::JoinSet;

/// Starts one task for each monitor. Dropping the returned set stops them.
pub(crate) fn spawn(monitors: &Arc<[Monitor]>) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    for n in 0..monitors.len() {
        let monitors = monitors.clone();
        tasks.spawn(async move { run(&monitors[n], &monitors).await });
    }
    tasks
}

/// A monitor stands for all tenants, for a database with consumers' queues, or for one source. Each needs other loops.
async fn run(monitor: &Monitor, all: &[Monitor]) {
    if let Some(board) = &monitor.tenants {
        let notifications = Box::pin(tenant_notifications::run(monitor, board));
        tokio::join!(tenants::run(monitor, board), notifications, Box::pin(consumer_lag::run(monitor)));
        return;
    }

    if let Some(queue) = &monitor.queue {
        // A consumer without a receiver is reported by the relay that fills its queue, whose streams other monitors list.
        let notifications = Box::pin(consumer_notifications::run(monitor, all));
        tokio::join!(readiness::run(monitor), consumers::poll(monitor, queue), notifications);
        return;
    }

    // The in-memory source has no `Admin`, and no database to poll.
    let Some(admin) = monitor.admin.as_deref() else {
        return readiness::run(monitor).await;
    };

    let heartbeats = async {
        if let Some(interval) = monitor.heartbeat_interval {
            heartbeat::run(monitor, interval, admin).await;
        }
    };
    let notifications = Box::pin(notifications::run(monitor, admin)); // a large future that few relays need
    let consumers = Box::pin(consumer_lag::run(monitor));
    tokio::join!(readiness::run(monitor), status_poll::run(monitor, admin), heartbeats, notifications, consumers);
}
