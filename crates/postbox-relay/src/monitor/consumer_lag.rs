//! Measures the lag of each stream's `consumer_groups`, and caches it for `/metrics`.

use super::state::{Monitor, locked};
use std::collections::BTreeSet;
use std::time::Duration;

/// Each measurement connects anew and makes a request per partition.
const INTERVAL: Duration = Duration::from_secs(30);

/// Measures until the future is dropped. Returns immediately if no stream names a group.
pub(super) async fn run(monitor: &Monitor) {
    let watched = monitor.served.iter().filter(|served| !served.settings.consumer_groups.is_empty());
    // The relay has already built the same sinks, so no error is lost here.
    let watched =
        watched.filter_map(|served| Some((served, served.settings.sink_options(&served.stream).ok()?.build().ok()?)));
    let watched = Vec::from_iter(watched);

    // Only the first of a group's consecutive failures is logged.
    let mut failing = BTreeSet::new();
    while !watched.is_empty() {
        for (served, sink) in &watched {
            for group in &served.settings.consumer_groups {
                let measured = match sink.consumer_lag(group).await {
                    Ok(lag) if lag.is_empty() => Err("the group has committed no offset; hint: check its name".into()),
                    measured => measured,
                };

                let key = (&served.stream, group);
                let mut cached = locked(&served.consumer_lag);
                match measured {
                    Ok(lag) => {
                        failing.remove(&key);
                        cached.insert(group.clone(), lag);
                    }
                    Err(error) => {
                        // Otherwise, `/metrics` would keep showing the last lag as if it were current.
                        cached.remove(group);
                        if failing.insert(key) {
                            tracing::warn!(stream = %served.stream, group, %error, "could not measure the consumer lag");
                        }
                    }
                }
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
