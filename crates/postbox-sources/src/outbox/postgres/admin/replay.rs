//! Replays events that are still in the outbox. It walks through the selected ids one batch at a time, and gives each
//! event in a selected state a held row in the target stream. `operations` calls it.
//!
//! `Act` is the operator's request. A stream has finished an event that it published, or skipped because it began
//! later.

use super::batch::{ReplayEvent, begin_batch, commit_batch, queue_replays};
use super::session::{AdminSession, IdRange, Parameters};
use crate::admin::Progress;
use crate::admin::acts::{Act, Counts, Done, FINISHED_STATES, replay_streams};
use postbox_engine::SourceError;
use postbox_postgres::internal::error::refused;

/// Counts the selected events by state.
pub(super) async fn count(admin: &AdminSession, act: &Act, progress: Progress<'_>) -> Result<Counts, SourceError> {
    let replay = Replay::new(admin, act).await?;
    let mut counts = Counts::new();

    let mut position = admin.ids.above;
    while position < admin.ids.up_to {
        let batch = admin.next_batch(&act.selection, position).await?;
        for event in replay.candidates(batch).await? {
            *counts.entry(event.state).or_default() += 1;
        }
        position = batch.up_to;
        progress(counts.values().sum());
    }
    Ok(counts)
}

/// Queues the replays, in one transaction per batch.
pub(super) async fn apply(admin: &AdminSession, act: &Act, progress: Progress<'_>) -> Result<Done, SourceError> {
    let replay = Replay::new(admin, act).await?;
    let mut done = Done::default();

    let mut position = admin.ids.above;
    while position < admin.ids.up_to {
        let batch = admin.next_batch(&act.selection, position).await?;
        replay.queue_batch(batch, &mut done).await?;
        position = batch.up_to;
        progress(done.events);
    }
    Ok(done)
}

/// One replay from the stream `from` into the stream `to`, which may be the same.
struct Replay<'a> {
    admin: &'a AdminSession,
    act: &'a Act,
    from: String,
    to: String,
}

impl<'a> Replay<'a> {
    async fn new(admin: &'a AdminSession, act: &'a Act) -> Result<Replay<'a>, SourceError> {
        let streams = admin.streams(None).await?;
        let (from, to) = replay_streams(&streams, act).map_err(refused)?;
        Ok(Replay { admin, act, from, to })
    }

    /// The selected events in one batch of ids, with their states.
    async fn candidates(&self, batch: IdRange) -> Result<Vec<ReplayEvent>, SourceError> {
        let streams = [self.from.clone(), self.to.clone()];
        let mut values = Parameters::default();
        let states = self.admin.batch_states_sql(&self.act.selection, batch, &streams, &mut values);
        let target = values.add(self.to.clone());

        // For each event, the row of the target stream comes last.
        let find_events = format!(
            "SELECT id, aggregate_type, aggregate_id, state
             FROM ({states}) e
             ORDER BY id, stream = {target}"
        );
        let rows = self.admin.rows("find the events", &find_events, &values).await?;

        // The original stream's state counts, unless only the target stream has yet to finish the event.
        let is_finished = |event: &ReplayEvent| FINISHED_STATES.contains(&event.state.as_str());
        let mut events: Vec<ReplayEvent> = Vec::with_capacity(rows.len());
        for row in &rows {
            let event = ReplayEvent::from_row(row);
            match events.last_mut().filter(|last| last.id == event.id) {
                Some(original) if is_finished(original) && !is_finished(&event) => *original = event,
                Some(_) => {}
                None => events.push(event),
            }
        }
        Ok(events)
    }

    /// Queues replays for the selected events in one batch of ids. The same transaction reads them, so retention cannot
    /// truncate their partitions before it commits.
    async fn queue_batch(&self, batch: IdRange, done: &mut Done) -> Result<(), SourceError> {
        let admin = self.admin;
        admin.begin().await?;

        let mut events = self.candidates(batch).await?;
        let states = self.act.states();
        events.retain(|event| states.contains(&event.state));
        if events.is_empty() {
            return admin.roll_back().await;
        }

        // This locks the target stream's leases until the commit, and records the batch in the table `act`.
        let act_id = begin_batch(admin, self.act, &self.to, done).await?;
        let queued = queue_replays(admin, self.act, &events, &self.to, act_id, done).await?;
        commit_batch(admin, &self.to, act_id, queued, done).await
    }
}
