//! A simulated operator who retries, discards and replays events at random times while relays run. Each admin operation
//! is one transaction, as in a real database.

use crate::Kind;
use crate::plan::{between, chance, pick};
use crate::world::{HeldRow, KeyState, Shared, World};
use postbox_engine::{Event, EventParts, HeldState};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Runs random admin operations until the fault phase ends.
pub(crate) async fn operate(shared: Arc<Shared>) {
    let pause_max = shared.world().plan.operator_pause;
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
pub(crate) async fn decide(shared: Arc<Shared>) {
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
    fn act(&mut self, what: u64, rows: usize) {
        self.stats.acts += rows as u64;
        self.note(Kind::Admin, 0, what, rows as u64);
    }

    /// Picks a held event in one of `states`. Favours the most recently sent event, which may still be in flight.
    fn any_held(&mut self, states: &[HeldState]) -> Option<usize> {
        let fits = |&&i: &&usize| self.events[i].held.is_some_and(|row| states.contains(&row.state));
        let held: Vec<usize> = self.held.iter().filter(fits).copied().collect();
        let last = held.iter().copied().max_by_key(|&i| self.events[i].sent_at)?;
        Some(if chance(&mut self.rng, 600) { last } else { pick(&mut self.rng, &held) })
    }

    /// Retries all dead and failed events of one key.
    fn retry(&mut self) {
        let failed = [HeldState::Dead, HeldState::Retry];
        let Some(one) = self.any_held(&failed) else { return };
        self.acts += 1;
        let (key, mut rows) = (self.events[one].key, 0);
        for info in self.events.iter_mut().filter(|info| info.key == key) {
            if let Some(row) = info.held.as_mut().filter(|row| failed.contains(&row.state)) {
                *row = HeldRow { state: HeldState::Waiting, attempts: 0, due: 0, act: self.acts };
                (info.not_before, rows) = (None, rows + 1);
            }
        }
        self.act(0, rows);
    }

    fn discard(&mut self) {
        use HeldState::{Dead, Delayed, Replay, Retry, Waiting};
        self.discard_any(&[Dead, Retry, Waiting, Delayed, Replay]);
    }

    fn discard_any(&mut self, states: &[HeldState]) {
        let Some(i) = self.any_held(states) else { return };
        self.acts += 1;
        self.events[i].held = Some(HeldRow { state: HeldState::Discarded, attempts: 0, due: 0, act: self.acts });
        self.held.remove(&i);
        self.act(1, 1);
    }

    /// Replays a random range of published events at a random rate.
    fn replay(&mut self) {
        let published = |&i: &usize| self.events[i].event.replay() == 0 && self.events[i].published();
        let all: Vec<usize> = (0..self.events.len()).filter(published).collect();
        let from = self.rng.below(all.len() as u64 + 1);
        let some: Vec<usize> = all.into_iter().skip(usize::try_from(from).expect("an index")).take(30).collect();
        let gap = pick(&mut self.rng, &[0, 0, 20, 150]);
        self.acts += 1;
        let (act, mut due, mut keys) = (self.acts, self.db_now(), BTreeMap::new());
        for &i in &some {
            let (event, nature) = (again(&self.events[i].event, act), self.events[i].nature);
            let key = *keys.entry(self.events[i].key).or_insert_with(|| {
                self.keys.push(KeyState::default());
                self.keys.len() - 1
            });
            let i = self.add(event, key, nature, 0);
            let order = &mut self.keys[key].order;
            let info = &mut self.events[i];
            (info.committed, info.passed, info.place) = (true, true, Some(order.len()));
            info.held = Some(HeldRow { state: HeldState::Replay, attempts: 0, due, act });
            order.push(i);
            self.held.insert(i);
            due += gap;
        }
        self.act(2, some.len());
    }
}

/// Copies an event for the replay request with id `replay`.
fn again(event: &Event, replay: i64) -> Event {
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
