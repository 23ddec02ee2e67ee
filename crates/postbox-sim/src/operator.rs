//! A simulated operator who retries, discards and replays events at random times while relays run. Each admin operation
//! is one transaction, as in a real database.
//!
//! A *held row* tracks an event that cannot be published yet, so that the cursor (the saved position in the outbox) can pass
//! it. A *key* stands for an aggregate, and `i` is an event's index. `chance` takes a probability in thousandths.

use crate::Kind;
use crate::plan::{between, chance, pick};
use crate::world::{HeldRow, KeyState, Shared, World};
use postbox_engine::{Event, EventParts, HeldState};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The most events that one replay covers.
const REPLAY_EVENTS_MAX: usize = 30;

/// An admin operation, with its number in the trace.
enum Operation {
    Retry = 0,
    Discard = 1,
    Replay = 2,
}

/// Runs random admin operations until the fault phase ends.
pub(crate) async fn operate(shared: Arc<Shared>) {
    let pause_max = shared.world().plan.operator_pause;
    // Zero means that this seed's plan has no operator.
    if pause_max == 0 {
        return;
    }

    loop {
        let pause = between(&mut shared.world().rng, 1, pause_max);
        sleep(Duration::from_millis(pause)).await;

        let mut world = shared.world();
        match world.rng.below(4) {
            0 => world.discard(),
            1 => world.replay(),
            _ => world.retry(),
        }
        drop(world);
        shared.progress.notify_waiters();
    }
}

/// Discards dead events that halt the stream. Without this, a halted stream could not finish the recovery phase.
pub(crate) async fn resolve_halts(shared: Arc<Shared>) {
    loop {
        sleep(Duration::from_secs(3)).await;

        let mut world = shared.world();
        while world.halted().is_some() {
            world.discard_any(&[HeldState::Dead]);
        }
        drop(world);
        shared.progress.notify_waiters();
    }
}

impl World {
    fn trace_operation(&mut self, operation: Operation, rows: usize) {
        self.stats.acts += rows as u64;
        // Process 0 stands for no relay.
        self.trace_step(Kind::Admin, 0, operation as u64, rows as u64);
    }

    /// Picks a held event in one of `states`. Favours the most recently sent event, which may still be in flight.
    fn pick_held(&mut self, states: &[HeldState]) -> Option<usize> {
        let fits = |&&i: &&usize| self.events[i].held.is_some_and(|row| states.contains(&row.state));
        let held: Vec<usize> = self.held.iter().filter(fits).copied().collect();
        let last = held.iter().copied().max_by_key(|&i| self.events[i].sent_at)?;
        Some(if chance(&mut self.rng, 600) { last } else { pick(&mut self.rng, &held) })
    }

    /// Retries all dead and failed events of one key.
    fn retry(&mut self) {
        let failed = [HeldState::Dead, HeldState::Retry];
        let Some(picked) = self.pick_held(&failed) else { return };
        let key = self.events[picked].key;
        self.last_operation += 1;

        let mut rows = 0;
        for info in self.events.iter_mut().filter(|info| info.key == key) {
            if let Some(row) = info.held.as_mut().filter(|row| failed.contains(&row.state)) {
                // The row waits only for its turn within the key. An operator's retry resets both the attempts and the
                // backoff.
                *row = HeldRow { state: HeldState::Waiting, attempts: 0, due: 0, operation: self.last_operation };
                info.not_before = None;
                rows += 1;
            }
        }
        self.trace_operation(Operation::Retry, rows);
    }

    fn discard(&mut self) {
        use HeldState::{Dead, Delayed, Replay, Retry, Waiting};
        self.discard_any(&[Dead, Retry, Waiting, Delayed, Replay]);
    }

    fn discard_any(&mut self, states: &[HeldState]) {
        let Some(i) = self.pick_held(states) else { return };
        self.last_operation += 1;

        self.events[i].held =
            Some(HeldRow { state: HeldState::Discarded, attempts: 0, due: 0, operation: self.last_operation });
        self.held.remove(&i);
        self.trace_operation(Operation::Discard, 1);
    }

    /// Replays a random range of published events at a random rate.
    fn replay(&mut self) {
        // `replay()` is 0 for an original event, so the copies from earlier replays are left out.
        let published = |&i: &usize| self.events[i].event.replay() == 0 && self.events[i].published();
        let all: Vec<usize> = (0..self.events.len()).filter(published).collect();
        let from = usize::try_from(self.rng.below(all.len() as u64 + 1)).expect("an index");
        let replayed: Vec<usize> = all.into_iter().skip(from).take(REPLAY_EVENTS_MAX).collect();
        // The milliseconds between the events' due times. Half of the replays have no rate limit.
        let gap = pick(&mut self.rng, &[0, 0, 20, 150]);

        self.last_operation += 1;
        let operation = self.last_operation;
        let mut due = self.db_now();
        // Replayed events are ordered only among themselves, so each original key maps to a new one.
        let mut keys = BTreeMap::new();

        for &i in &replayed {
            let event = copy_for_replay(&self.events[i].event, operation);
            let kind = self.events[i].kind;
            let key = *keys.entry(self.events[i].key).or_insert_with(|| {
                self.keys.push(KeyState::default());
                self.keys.len() - 1
            });
            let available_at = 0;
            let i = self.add(event, key, kind, available_at);

            let order = &mut self.keys[key].order;
            let info = &mut self.events[i];
            // The copy is only a held row, so it counts as committed and as already passed by the cursor.
            info.committed = true;
            info.passed = true;
            info.position = Some(order.len());
            info.held = Some(HeldRow { state: HeldState::Replay, attempts: 0, due, operation });
            order.push(i);
            self.held.insert(i);
            due += gap;
        }

        self.trace_operation(Operation::Replay, replayed.len());
    }
}

/// Copies an event for the replay request with id `replay`.
fn copy_for_replay(event: &Event, replay: i64) -> Event {
    Event::new(&EventParts {
        id: event.id(),
        event_id: event.event_id(),
        aggregate_type: event.aggregate_type(),
        aggregate_id: event.aggregate_id(),
        event_type: event.event_type(),
        payload: event.payload(),
        headers: event.headers(),
        replay,
        ..EventParts::default()
    })
}
