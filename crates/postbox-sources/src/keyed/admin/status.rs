//! The status of the streams that read an outbox. A change log cannot count its changes, so `pending` is the result of a
//! short read.

use crate::admin::StreamStatus;
use crate::keyed::state::lease::{self, Stored};
use crate::keyed::state::row::{Described, Row};
use crate::keyed::state::store::Store;
use crate::keyed::{Outbox, ReadError, Unread, now};
use postbox_engine::{HeldState, SourceError};
use std::sync::Arc;
use std::time::Duration;

pub(super) async fn all(outbox: &Arc<dyn Outbox>, events_max: usize) -> Result<Vec<StreamStatus>, SourceError> {
    let mut all = Vec::new();
    for stored in lease::all(&**outbox).await? {
        all.push(of_stream(outbox, &stored, events_max).await?);
    }
    Ok(all)
}

async fn of_stream(outbox: &Arc<dyn Outbox>, stored: &Stored, events_max: usize) -> Result<StreamStatus, SourceError> {
    let (unread, loss) = match outbox.unread(&stored.checkpoint, events_max).await {
        Ok(unread) => (unread, None),
        Err(ReadError::Failed(error)) => return Err(error),
        Err(lost) => {
            let message = format!("the pending events are unknown: {}", lost.for_stream(&stored.stream));
            (Unread::default(), Some(message))
        }
    };

    let now = now();
    let age = |time: i64| age_at(now, time);
    let mut status = StreamStatus {
        stream: stored.stream.clone(),
        owner: stored.live_owner().map(Into::into),
        oldest_pending: unread.oldest.map(age),
        pending: unread.events,
        pending_is_estimate: !unread.is_complete,
        last_settled: stored.settled_at.map(age),
        ..StreamStatus::default()
    };

    let mut newest_error = None;
    let count = |Described { row, created_at, error, .. }: Described| {
        // A row that was written ahead of the checkpoint does not count, because its event is still unread.
        if !row.is_committed(stored.last_id) {
            return;
        }
        count_row(&mut status, &row, created_at, now);
        if matches!(row.state, HeldState::Retry | HeldState::Dead) {
            newest_error = newest_error.take().max(error.map(|error| (row.changed_at, error)));
        }
    };
    Store::new(outbox, &stored.stream).each_row(count).await?;

    status.oldest_unpublished = status.oldest_pending.max(status.oldest_held);
    status.last_error = loss.or(stored.error.clone()).or(newest_error.map(|(_, error)| error));
    Ok(status)
}

/// Adds a held row to the count and the oldest age of its state.
fn count_row(status: &mut StreamStatus, row: &Row, created_at: i64, now: i64) {
    // A replay or a dead letter can be of a much older event, so its age counts from the row's last change.
    let held_since = if row.is_first_delivery() { created_at } else { row.changed_at };
    let age = Some(age_at(now, held_since));

    match row.state {
        HeldState::Retry => {
            status.retry += 1;
            status.oldest_held = status.oldest_held.max(age);
        }
        HeldState::Waiting => {
            status.waiting += 1;
            status.oldest_held = status.oldest_held.max(age);
        }
        HeldState::Dead => {
            status.dead += 1;
            status.oldest_dead = status.oldest_dead.max(age);
        }
        HeldState::Replay => status.replay += 1,
        HeldState::Delayed => {
            let overdue = row.due_at.filter(|due| *due <= now).map(|due| age_at(now, due));
            status.delayed += 1;
            status.oldest_pending = status.oldest_pending.max(overdue);
        }
        HeldState::Discarded | HeldState::Done => {}
    }
}

/// Zero for a time in the future.
fn age_at(now: i64, time: i64) -> Duration {
    Duration::from_micros(now.saturating_sub(time).max(0).unsigned_abs())
}
