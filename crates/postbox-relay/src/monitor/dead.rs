//! Dead events, told to people in a chat (`dead_webhook`): as many as there are in one word, by one relay of each stream.
//! What was told is in memory alone, so who takes over tells again of those that are still dead.

use super::{ASK_EVERY, Monitor, Served};
use crate::escape;
use postbox_engine::Closed;
use postbox_sources::acts::{Listed, Selection};
use postbox_sources::admin::Admin;
use std::collections::HashSet;
use tokio::time::sleep;

/// The newest that are looked at: beyond them their number tells that there are more.
const LISTED_MAX: usize = 1_000;

/// What a stream's people know.
#[derive(Default)]
struct Told {
    ids: HashSet<String>,
    dead: u64,
    /// How often an event had died in this process.
    died: u64,
}

pub(super) async fn tell(watch: &Monitor, admin: &dyn Admin) {
    let wanted = |served: &&Served| served.chat.is_some();
    let mut streams: Vec<(&Served, Told)> = watch.served.iter().filter(wanted).map(|s| (s, Told::default())).collect();
    while !streams.is_empty() {
        sleep(ASK_EVERY).await;
        for (served, told) in &mut streams {
            if let Err(error) = look(watch, served, told, admin).await {
                tracing::warn!(stream = %served.stream, %error, "nobody could be told of dead events: trying again");
            }
        }
    }
}

async fn look(watch: &Monitor, served: &Served, told: &mut Told, admin: &dyn Admin) -> Result<(), String> {
    // Of several relays the one with the first shard. Of a stream that halts no relay has one, and each says so.
    let leads = served.counters.shards().into_iter().any(|(shard, own)| shard == 0 && own.snapshot().leading);
    let first = leads || served.counters.closed() == Some(Closed::Halted);
    let died = served.counters.snapshot().dead;
    let dead: u64 = watch.seen().streams.iter().filter(|status| *status.stream == *served.stream).map(|s| s.dead).sum();
    if !first || dead == 0 {
        *told = Told::default();
        return Ok(());
    }
    let selection =
        Selection { states: vec!["dead".into()], stream: Some(served.stream.to_string()), ..Selection::default() };
    let listed = admin.list(&selection, LISTED_MAX).await.map_err(|error| error.to_string())?;
    let dead = if listed.len() < LISTED_MAX { listed.len() as u64 } else { dead }; // the status is some seconds old
    let news: Vec<&Listed> = listed.iter().filter(|event| !told.ids.contains(&event.event_id)).collect();
    // One that was retried and died again is no other event, and is news.
    if !news.is_empty() || dead > told.dead || dead > 0 && died > told.died {
        let text = words(&served.stream, dead, &news);
        let url = served.chat.as_ref().map(|url| url.expose_secret()).unwrap_or_default();
        postbox_sinks::notify::send(url, &text).await?;
    }
    *told = Told { ids: listed.into_iter().map(|event| event.event_id).collect(), dead, died };
    Ok(())
}

/// The newest one stands for all.
fn words(stream: &str, dead: u64, news: &[&Listed]) -> String {
    let events = if dead == 1 { "1 event is dead".to_owned() } else { format!("{dead} events are dead") };
    let newest = news.first().map_or(String::new(), |event| {
        let Listed { event_type, aggregate_type, aggregate_id, event_id, error, .. } = event;
        let error = error.as_deref().unwrap_or("no reason is known");
        let event = format!("{event_type} of {aggregate_type}/{aggregate_id}, {event_id}: {error}");
        format!(" The newest: {}", escape::chat(&event))
    });
    format!(
        "postbox: {events} in stream {stream}.{newest}\nAll of them: postbox events list --state dead --stream {stream}\n\
         Once it is mended: postbox events retry --state dead --stream {stream}"
    )
}
