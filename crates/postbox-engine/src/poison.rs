//! An event whose handling ends the process leaves no word: it is found by what was in hand when relays ended in silence.
//! After the second such end in a row they have less in hand, at last one event at a time, and write down which. Nothing
//! is written before a send as long as relays live, or end cleanly.

use crate::read_ahead::repeated_max;
use crate::{ClaimLimit, HeldId};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// So many relays in a row must have ended while an event was alone in hand: a kill can hit an innocent one once, hardly twice.
pub(crate) const POISON_CRASHES: u32 = 3;
/// What is said of such an event begins so.
pub(crate) const ENDED: &str = "the relay ended";
/// What is in hand after the second end in silence: the root of a usual hand, so that two more ends find one event among thousands.
const REDUCED_EVENTS_MAX: usize = 64;
/// No event has this id.
pub(crate) const NO_SUSPECT: HeldId = (0, 0);
/// What was in hand at a crash comes first. After so long, more than any question to a database takes, it is behind us ..
const ISOLATION_MIN: Duration = Duration::from_secs(90);
/// .. once there has been nothing to do for this long.
const IDLE_MIN: Duration = Duration::from_secs(5);
/// So long an event waits to be alone in the process. Sends of others that take longer keep it from being blamed, not from going.
const EXCLUSIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// What a shard's lease tells of relays that ended without giving it back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Crashes {
    /// So many in a row, none of which got past what the one before had in hand.
    pub relays: u32,
    /// The event that was alone in hand at the last of them at which one was.
    pub suspect: Option<HeldId>,
    /// At so many of these in a row.
    pub alone: u32,
}

impl Crashes {
    /// How many events may be in hand; also the size of a page of the log, since the cursor passes whole pages.
    pub fn hand_max(&self) -> usize {
        match self.relays {
            0 | 1 => usize::MAX, // a kill, a power cut: it happens
            2 => REDUCED_EVENTS_MAX,
            _ => 1,
        }
    }

    /// When so many events have gone out and the next are asked for, all that was in hand at the last end has gone.
    fn suspect_events(&self, window: ClaimLimit) -> usize {
        match self.relays {
            0..=2 => repeated_max(window.events_max).saturating_add(window.events_max),
            _ => repeated_max(REDUCED_EVENTS_MAX),
        }
    }
}

/// A tenure after a crash.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Isolation {
    pub(crate) crashes: Crashes,
    /// Events still to go until it is over.
    pub(crate) events_left: usize,
    since: Instant,
    /// Other sources of the process were asked to let go of theirs, and did not; or the destination was out.
    pub(crate) shared_only: bool,
}

impl Isolation {
    pub(crate) fn after(crashes: Crashes, window: ClaimLimit) -> Option<Isolation> {
        (crashes.relays > 0).then(|| Isolation {
            crashes,
            events_left: crashes.suspect_events(window),
            since: Instant::now(),
            shared_only: false,
        })
    }

    /// With nothing to do until then it is over.
    pub(crate) fn idle_deadline(&self) -> Instant {
        (self.since + ISOLATION_MIN).max(Instant::now() + IDLE_MIN)
    }

    /// How often relays have ended over this event.
    pub(crate) fn crashes_blamed_on(&self, event: HeldId) -> u32 {
        if self.crashes.suspect == Some(event) { self.crashes.alone } else { 0 }
    }
}

/// What the sources of one process have in hand beside each other, so that an event can be alone in it: whatever ends the
/// process ends all of them.
#[derive(Debug, Default)]
pub struct Hands {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    shared: usize,
    exclusive: bool,
}

/// A source has something in hand, until this is dropped.
#[derive(Debug)]
pub(crate) struct Permit {
    hands: Arc<Hands>,
    exclusive: bool,
}

impl Hands {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// `None` while an event of another source is alone, or waits to be.
    pub(crate) fn try_enter(self: &Arc<Self>) -> Option<Permit> {
        let mut state = self.state();
        state.shared += usize::from(!state.exclusive);
        (!state.exclusive).then(|| Permit { hands: self.clone(), exclusive: false })
    }

    pub(crate) async fn enter(self: &Arc<Self>) -> Permit {
        loop {
            let changed = self.changed.notified();
            match self.try_enter() {
                Some(shared) => return shared,
                None => changed.await,
            }
        }
    }

    /// Waits until nobody else has anything in hand; `None` when that takes too long.
    pub(crate) async fn exclusive(self: &Arc<Self>) -> Option<Permit> {
        let exclusive = loop {
            let changed = self.changed.notified();
            if !std::mem::replace(&mut self.state().exclusive, true) {
                break Permit { hands: self.clone(), exclusive: true };
            }
            changed.await;
        };
        let free = async {
            loop {
                let changed = self.changed.notified();
                if self.state().shared == 0 {
                    return;
                }
                changed.await;
            }
        };
        timeout(EXCLUSIVE_TIMEOUT, free).await.ok().map(|()| exclusive)
    }
}

impl Permit {
    pub(crate) fn is_exclusive(&self) -> bool {
        self.exclusive
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.hands.state();
        if self.exclusive {
            state.exclusive = false;
        } else {
            state.shared -= 1;
        }
        drop(state);
        self.hands.changed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_event_is_alone_in_the_process_when_all_others_have_let_go_and_they_wait_for_it() {
        let hands = Arc::<Hands>::default();
        let shared = hands.enter().await;
        assert!(hands.exclusive().await.is_none(), "the other has not let go");
        let (wanted, other) = (hands.clone(), hands.clone());
        let exclusive = tokio::spawn(async move { wanted.exclusive().await.expect("the other lets go") });
        tokio::task::yield_now().await;
        assert!(hands.try_enter().is_none(), "who has something in hand gets no more meanwhile");
        drop(shared);
        let exclusive = exclusive.await.expect("no panic");
        let waits = tokio::spawn(async move { drop(other.enter().await) });
        tokio::task::yield_now().await;
        assert!(!waits.is_finished());
        drop(exclusive);
        waits.await.expect("it goes on");
        assert!(hands.try_enter().is_some());
    }
}
