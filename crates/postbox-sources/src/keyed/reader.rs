//! Cuts a feed into pages for the engine, and numbers the events in the order of their arrival.

use super::leases::KeyedLeases;
use super::progress::KeyedStore;
use super::state::lease::Acquired;
use super::{Feed, Written, now};
use crate::shared::capture::{ChangeReader, Mark, Page, Read, Unrecorded};
use crate::shared::lease::{Demand, Holder};
use async_trait::async_trait;
use postbox_engine::{Event, EventParts, SourceError};
use std::sync::Arc;
use uuid::Uuid;

pub(super) struct Reader {
    holder: Arc<Holder>,
    feed: Box<dyn Feed>,
    ids: Numbering,
}

/// Hands out event ids.
struct Numbering {
    last: i64,
    /// The id that is kept for the event that is suspected of crashing relays.
    reserved: Option<(Uuid, i64)>,
}

impl Numbering {
    /// Continues after the checkpoint's `last_id`. The first id is set aside, whether or not there is a suspect.
    fn after(last_id: i64, suspect: Option<Uuid>) -> Numbering {
        let reserved_id = last_id + 1;
        Numbering { last: reserved_id, reserved: suspect.map(|event| (event, reserved_id)) }
    }

    fn next(&mut self, event: Uuid) -> i64 {
        if let Some((_, id)) = self.reserved.take_if(|(suspect, _)| *suspect == event) {
            return id;
        }
        self.last += 1;
        self.last
    }
}

#[async_trait]
impl ChangeReader for Reader {
    type Leases = KeyedLeases;
    type Store = KeyedStore;

    /// The database trims its change log whatever the checkpoint is, so a read error can wait until the earlier pages
    /// are recorded.
    const HOLDS_LOG: bool = false;

    async fn open(
        holder: &Arc<Holder>,
        lease: &Arc<Acquired>,
    ) -> Result<(Self, Arc<Unrecorded<KeyedStore>>), SourceError> {
        let taken = &lease.taken;
        let feed = lease.store.outbox.follow(&taken.checkpoint, holder.meter.clone()).await;
        let feed = feed.map_err(|error| error.for_stream(&holder.config.stream))?;

        // The lease names the suspect by its UUID, because an event's number changes from one lease term to the next.
        let suspect = taken.suspect.as_deref().and_then(|name| name.parse().ok());
        let ids = Numbering::after(taken.last_id, suspect);
        let suspect_id = ids.reserved.map(|(_, id)| id);

        let store = KeyedStore::new(holder, lease, suspect_id);
        // `Unrecorded` keeps the pages whose results are not stored yet. It starts with 0 spooled bytes.
        let unrecorded = Unrecorded::new(store, taken.checkpoint.clone(), 0);
        Ok((Reader { holder: holder.clone(), feed, ids }, Arc::new(unrecorded)))
    }

    async fn next(&mut self, demand: &mut Demand<Mark>) -> Result<Read<String>, SourceError> {
        self.feed.wait().await.map_err(|error| error.for_stream(&self.holder.config.stream))?;
        // Waits until the engine asks for a page.
        let events_max = demand.wait().await;

        let now = now();
        let mut page = Page::default();
        let mut bytes = 0;
        while page.events.is_empty() || (page.events.len() < events_max && bytes < self.holder.window.bytes_max) {
            let Some(Written { event, available_at }) = self.feed.take(&mut |id| self.ids.next(id)) else { break };
            if let Some(due) = available_at
                && due > now
            {
                page.delays.push((page.events.len() as u32, due));
            }

            bytes += event.bytes();
            match without_excess(&event, self.holder.event_bytes_max) {
                Some(emptied) => {
                    page.events.push(emptied);
                    page.oversized.push(event);
                }
                None => page.events.push(event),
            }
        }

        Ok(Read::from_log(page, self.feed.checkpoint(), None))
    }
}

/// What the relay gets instead of an event that exceeds `bytes_max`. It has no content, and becomes dead.
pub(super) fn without_excess(event: &Event, bytes_max: usize) -> Option<Event> {
    let bytes = event.payload().map_or(0, <[u8]>::len) + event.headers().len();
    if bytes <= bytes_max {
        return None;
    }

    Some(Event::new(&EventParts {
        id: event.id(),
        replay: event.replay(),
        event_id: event.event_id(),
        aggregate_type: event.aggregate_type(),
        aggregate_id: event.aggregate_id(),
        aggregate_seq: event.aggregate_seq(),
        event_type: event.event_type(),
        schema_version: event.schema_version(),
        content_type: event.content_type(),
        created_at: event.created_at(),
        unreadable: Some(&format!(
            "the event has {bytes} bytes, which exceeds the stream's event_bytes_max; hint: raise the limit and \
             restart the relay, then run `postbox events retry`"
        )),
        ..EventParts::default()
    }))
}
