//! Sends published events again, if the outbox still has them. Each gets a held row with a copy.

use super::events::{has_headers, only_held};
use crate::admin::acts::{self, Act, Counts, Done};
use crate::admin::{Filter, Progress};
use crate::keyed::items::Write;
use crate::keyed::state::lease;
use crate::keyed::state::operation::{BATCH_ROWS, Batch, CONFLICTS_MAX};
use crate::keyed::state::row::{Row, Stamp};
use crate::keyed::state::store::Store;
use crate::keyed::{Outbox, Written, now};
use postbox_db::internal::admin::scan::NOT_REPLAYABLE;
use postbox_db::internal::refused;
use postbox_engine::{Event, EventParts, HeldChange, HeldState, SourceError};
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

/// A batch ends at this size, so that its transaction stays small.
const BATCH_BYTES: usize = 2 << 20;

/// What a scan of the published events has found.
struct Selected {
    store: Store,
    /// The events to send.
    ids: HashSet<[u8; 16]>,
    counts: Counts,
}

/// The stream that replays its own events. Refuses any other kind of replay.
async fn replaying_stream(outbox: &Arc<dyn Outbox>, act: &Act) -> Result<Store, SourceError> {
    let hint = outbox.wording().instead_of_replay;
    if !outbox.keeps_events() {
        return Err(refused(format!("replay is not supported: {}; hint: {hint}", only_held(outbox))));
    }

    let streams = Vec::from_iter(lease::all(&**outbox).await?.into_iter().map(|stored| stored.stream));
    let (from, to) = acts::replay_streams(&streams, act).map_err(refused)?;
    if from != to || act.states() != ["published"] {
        return Err(refused(format!(
            "on this source, a stream can replay only what it has published itself; hint: {hint}"
        )));
    }

    Ok(Store::new(outbox, &from))
}

/// Scans the stream's published events for those that the operation selects.
async fn select(outbox: &Arc<dyn Outbox>, act: &Act, filter: &Filter) -> Result<Selected, SourceError> {
    let store = replaying_stream(outbox, act).await?;

    let selection = &act.selection;
    let named = HashSet::<_>::from_iter(selection.events.iter().map(|id| id.into_bytes()));
    let mut ids = HashSet::new();
    let mut counts = Counts::new();
    let mut visit = |event: &Event, written_at: Option<i64>| {
        let is_selected = (named.is_empty() || named.contains(&event.event_id()))
            && selection.has_names(event.event_type(), event.aggregate_type(), event.aggregate_id())
            && has_headers(event.headers(), &filter.headers);
        if !is_selected {
            return;
        }

        let state = if event.unreadable().is_some() {
            "unreadable"
        } else if written_at.is_none() && selection.since.or(selection.until).is_some() {
            "undated"
        } else {
            ids.insert(event.event_id());
            "published"
        };
        *counts.entry(state.into()).or_default() += 1;
    };

    let scanned = outbox.scan(&store, selection, &mut visit).await?;
    // A blind spot is the reason why the source cannot list its published events at present.
    if let Some(reason) = scanned.blind_spot {
        return Err(refused(format!("cannot replay: {reason}; hint: try again afterwards")));
    }
    if let Some(undated) = counts.get("undated") {
        return Err(refused(format!(
            "cannot replay by time: some documents have no date, or text without an offset ({undated}); hint: select by \
             --aggregate, --type or id instead"
        )));
    }

    // Adds the events that may have been published, but cannot be sent again safely. The scan does not pass them to
    // `visit`, so their counts are not narrowed by id, type, aggregate or header.
    counts.extend(scanned.others.into_iter().filter(|(state, _)| NOT_REPLAYABLE.contains(&state.as_str())));
    Ok(Selected { store, ids, counts })
}

pub(super) async fn count(outbox: &Arc<dyn Outbox>, act: &Act, filter: &Filter) -> Result<Counts, SourceError> {
    Ok(select(outbox, act, filter).await?.counts)
}

pub(super) async fn apply(
    outbox: &Arc<dyn Outbox>,
    act: &Act,
    filter: &Filter,
    progress: Progress<'_>,
) -> Result<Done, SourceError> {
    let Selected { store, ids, .. } = select(outbox, act, filter).await?;
    // The scan has kept only ids. This second pass reads the outbox oldest first, which is the order of the replay.
    let Some(mut kept) = outbox.kept(&store.existing_lease().await?.checkpoint).await? else {
        return Ok(Done::default());
    };

    let mut replay = Replay { store: &store, act, began: now(), done: Done::default() };
    let mut batch = Vec::new();
    while let Some(event) = kept.next().await.map_err(|error| error.for_stream(&store.stream))? {
        if !ids.contains(&event.event_id()) || event.unreadable().is_some() {
            continue;
        }

        batch.push(event);
        if batch.len() == BATCH_ROWS || batch.iter().map(Event::bytes).sum::<usize>() >= BATCH_BYTES {
            replay.queue(&std::mem::take(&mut batch)).await?;
            progress(replay.done.events);
        }
    }

    if !batch.is_empty() {
        replay.queue(&batch).await?;
    }
    Ok(replay.done)
}

/// A replay that is being queued, one batch at a time.
struct Replay<'a> {
    store: &'a Store,
    act: &'a Act,
    began: i64,
    done: Done,
}

impl Replay<'_> {
    /// Writes the rows and their log record in one transaction.
    async fn queue(&mut self, events: &[Event]) -> Result<(), SourceError> {
        let Replay { store, act, began, done } = *self;
        let stamp = Stamp { by: &act.who, at: began };

        for _ in 0..CONFLICTS_MAX {
            let number = store.existing_lease().await?.operation + 1;
            // The number of the first batch identifies the replay. `done.record` is 0 until that batch is written.
            let request = if done.record == 0 { number } else { done.record };

            let mut ids = Vec::new();
            let mut row_writes = Vec::new();
            for (position, event) in (done.events..).zip(events) {
                // A held row's id is the event's place in the replay, from 1, and the replay's number.
                let event = renumbered(event, position.cast_signed() + 1, request);
                let due = Duration::from_micros(acts::due(position, act.rate).unsigned_abs());
                let change = HeldChange { due, ..HeldChange::new(event.clone(), HeldState::Replay) };

                ids.push(event.held_id());
                let (_, writes) = Row::create(store, &Written { event, available_at: None }, &change, stamp);
                row_writes.extend(writes);
            }

            let log = store.log(&Batch::of(act, number, request, ids)).map(Write::from);
            if store.outbox.transact(log.into_iter().chain(row_writes).collect()).await? {
                self.done = Done { record: request, events: done.events + events.len() as u64 };
                return Ok(());
            }
        }
        Err(store.outbox.contended("replay"))
    }
}

fn renumbered(event: &Event, id: i64, replay: i64) -> Event {
    Event::new(&EventParts { id, replay, ..postbox_engine::internal::parts_of(event) })
}
