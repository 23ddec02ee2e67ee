//! An event that makes the whole way: written like any other, carried through each stream, told by the tables when it has
//! arrived. Written only while this relay works for a shard, so that those who stand by add none.

use super::{LOOK_EVERY, Monitor, Served, locked};
use postbox::Event;
use postbox_sources::admin::Admin;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// Which shard an event is in depends on its aggregate: each heartbeat has another one, so that all have their turn.
const AGGREGATES: u64 = 256;
/// A stream that takes longer is late, and the others' next heartbeat waits for it no longer.
const LATE: Duration = Duration::from_secs(30);

/// One stream's heartbeats.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Beat {
    /// The oldest of those since the last that arrived, and when it was written.
    missing: Option<(Instant, uuid::Uuid)>,
    /// From the last one's writing until it was recorded as published, by the database's clock.
    took: Option<Duration>,
}

impl Beat {
    /// How long the last one took, or by now one that is late.
    pub(crate) fn duration(&self) -> Option<Duration> {
        self.took.max(self.missing.map(|(since, _)| since.elapsed()).filter(|_| self.is_late()))
    }
    fn is_late(&self) -> bool {
        self.is_late_in(Duration::ZERO)
    }
    /// The oldest event that waits is as old as `queue`: a younger heartbeat has its turn later.
    pub(super) fn is_late_in(&self, queue: Duration) -> bool {
        self.missing.is_some_and(|(since, _)| since.elapsed() >= LATE.max(queue))
    }
}

pub(super) async fn beat(watch: &Monitor, every: Duration, admin: &dyn Admin) {
    for n in 0.. {
        while !watch.served.iter().any(|served| served.counters.membership().leading) {
            forget(watch); // another relay writes its own
            sleep(LOOK_EVERY).await;
        }
        let (begun, event) = (Instant::now(), Event::new("postbox", (n % AGGREGATES).to_string(), "postbox.heartbeat"));
        let event = event.json_text("{}");
        for served in &watch.served {
            locked(&served.beat).missing.get_or_insert((begun, event.id()));
        }
        match admin.publish(&event).await {
            Ok(()) => arrive(watch, admin, event.id(), begun).await,
            Err(error) => {
                tracing::warn!(%error, "no heartbeat could be written");
                forget(watch); // what is not there cannot arrive
            }
        }
        sleep(every.saturating_sub(begun.elapsed())).await;
    }
}

fn forget(watch: &Monitor) {
    watch.served.iter().for_each(|served| locked(&served.beat).missing = None);
}

/// Waits until it has arrived in each stream, or an older one that is late.
async fn arrive(watch: &Monitor, admin: &dyn Admin, newest: uuid::Uuid, begun: Instant) {
    while begun.elapsed() < LATE {
        sleep(LOOK_EVERY).await;
        let missing = |served: &Served| locked(&served.beat).missing.map(|(_, id)| id);
        let under_way: BTreeSet<_> = watch.served.iter().filter_map(missing).chain([newest]).collect();
        for id in under_way {
            for (stream, took) in admin.latencies(&id.to_string()).await.unwrap_or_default() {
                let waits = |served: &&Served| missing(served).is_some_and(|oldest| id == oldest || id == newest);
                for served in watch.served.iter().filter(|served| *served.stream == *stream).filter(waits) {
                    *locked(&served.beat) = Beat { missing: None, took: Some(took) };
                }
            }
        }
        if watch.served.iter().all(|served| missing(served).is_none()) {
            return;
        }
    }
}
