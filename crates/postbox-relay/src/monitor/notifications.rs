//! Reports dead events to a stream's chat webhook (`dead_webhook`). Many dead events produce one notification, and
//! failed notifications are retried. Reported events are tracked only in memory, so a relay that takes over reports the
//! remaining dead events again.

use super::state::{Monitor, MonitoredStream, POLL_INTERVAL};
use crate::escape;
use postbox_engine::Closed;
use postbox_sources::acts::{Listed, Selection};
use postbox_sources::admin::Admin;
use std::collections::HashSet;
use tokio::time::sleep;

/// How many of the newest dead events are listed. Beyond this limit, only the count reveals new ones.
const LISTED_MAX: usize = 1_000;

/// What has already been reported for a stream.
#[derive(Default)]
struct Reported {
    ids: HashSet<String>,
    dead: u64,
    /// This process's count of event deaths at the last check.
    deaths: u64,
}

/// Checks for dead events until the future is dropped. Returns immediately if no stream has a webhook.
pub(super) async fn run(monitor: &Monitor, admin: &dyn Admin) {
    let enabled = |served: &&MonitoredStream| served.dead_webhook.is_some();
    let mut streams: Vec<(&MonitoredStream, Reported)> =
        monitor.served.iter().filter(enabled).map(|s| (s, Reported::default())).collect();
    while !streams.is_empty() {
        sleep(POLL_INTERVAL).await;
        for (served, reported) in &mut streams {
            if let Err(error) = notify_if_changed(monitor, served, reported, admin).await {
                tracing::warn!(stream = %served.stream, %error, "could not send the dead event notification, retrying");
            }
        }
    }
}

async fn notify_if_changed(
    monitor: &Monitor,
    served: &MonitoredStream,
    reported: &mut Reported,
    admin: &dyn Admin,
) -> Result<(), String> {
    // The relay that holds shard 0 sends the notifications. A halted stream has no lease holder, so every relay does.
    let leads = served.counters.shards().into_iter().any(|(shard, own)| shard == 0 && own.snapshot().leading);
    let responsible = leads || served.counters.closed() == Some(Closed::Halted);
    let deaths = served.counters.snapshot().dead;
    let dead: u64 =
        monitor.observations().streams.iter().filter(|status| *status.stream == *served.stream).map(|s| s.dead).sum();
    if !responsible || dead == 0 {
        *reported = Reported::default();
        return Ok(());
    }
    let selection =
        Selection { states: vec!["dead".into()], stream: Some(served.stream.to_string()), ..Selection::default() };
    let listed = admin.list(&selection, LISTED_MAX).await.map_err(|error| error.to_string())?;
    let dead = if listed.len() < LISTED_MAX { listed.len() as u64 } else { dead }; // the status may be stale
    let unreported: Vec<&Listed> = listed.iter().filter(|event| !reported.ids.contains(&event.event_id)).collect();
    // An event that was retried and died again keeps its id, but must be reported again.
    if !unreported.is_empty() || dead > reported.dead || dead > 0 && deaths > reported.deaths {
        let text = message(&served.stream, dead, &unreported);
        let url = served.dead_webhook.as_ref().map(|url| url.expose_secret()).unwrap_or_default();
        postbox_sinks::notify::send(url, &text).await?;
    }
    *reported = Reported { ids: listed.into_iter().map(|event| event.event_id).collect(), dead, deaths };
    Ok(())
}

/// Formats the notification, with details of the newest unreported event only.
fn message(stream: &str, dead: u64, unreported: &[&Listed]) -> String {
    let events = if dead == 1 { "1 event is dead".to_owned() } else { format!("{dead} events are dead") };
    let newest = unreported.first().map_or(String::new(), |event| {
        let Listed { event_type, aggregate_type, aggregate_id, event_id, error, .. } = event;
        // Later lines come from the receiver and may quote the payload, which must not reach a chat service.
        let error = error.as_deref().and_then(|error| error.lines().next()).unwrap_or("unknown error");
        let event = format!("{event_type} of {aggregate_type}/{aggregate_id}, {event_id}: {error}");
        format!(" Newest: {}", escape::chat(&event))
    });
    format!(
        "postbox: {events} in stream {stream}.{newest}\nTo list them: postbox events list --state dead --stream {stream}\n\
         After fixing the cause: postbox events retry --state dead --stream {stream}"
    )
}
