//! Poison isolation: finds an event that crashes the process and therefore leaves no error behind.
//!
//! The lease counts consecutive crashes. After the second, the relay claims fewer events at a time. After the third, it
//! sends one at a time and persists that event's id first. An event that is blamed repeatedly becomes dead. Without
//! crashes, nothing is written before a send. The count expires once a relay has worked for a while.
//!
//! [`LogSource`](crate::LogSource) applies these rules to its claims.

use crate::read_ahead::repeated_max;
use crate::{ClaimLimit, HeldId};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// An event becomes dead after this many consecutive crashes while it was the only one in flight. An unrelated kill can
/// hit a harmless event once, but hardly twice.
pub(crate) const POISON_CRASHES: u32 = 3;
/// The claim limit after the second crash. It is about the square root of the usual limit, so two more crashes narrow
/// thousands of events down to one.
const REDUCED_EVENTS_MAX: usize = 64;
/// The id that the engine stores between two isolated sends. No event has it, so it clears the suspect but keeps the
/// crash history.
pub const NO_SUSPECT: HeldId = (0, 0);
/// The crash history expires once a relay has run for this long, and has recorded all events that it read in that time.
/// The events in flight at the crash are claimed first, and no database query takes longer than this.
const ISOLATION_MIN: Duration = Duration::from_secs(90);
/// How long the source must be idle for isolation to end.
const IDLE_MIN: Duration = Duration::from_secs(5);
/// How long an event waits for other sources to finish their sends. After that it is sent anyway, but cannot be blamed.
const EXCLUSIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The crash history on a shard's lease. A crash is a relay that exited without releasing the lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Crashes {
    /// Consecutive crashes in which no relay got past the events that its predecessor had in flight.
    pub relays: u32,
    /// The most recent event that was the only one in flight during a crash.
    pub suspect: Option<HeldId>,
    /// Consecutive crashes attributed to `suspect`.
    pub alone: u32,
}

impl Crashes {
    /// The maximum number of events in flight. It also limits the log's page size, because the cursor passes whole
    /// pages.
    pub fn hand_max(&self) -> usize {
        match self.relays {
            0 | 1 => usize::MAX, // a single crash is usually a kill or a power cut
            2 => REDUCED_EVENTS_MAX,
            _ => 1,
        }
    }

    /// How many events must be processed to cover all that could have been in flight at the last crash.
    ///
    /// `window` is the usual claim limit, and `repeated_max` bounds the events that are sent again after a crash.
    fn suspect_events(&self, window: ClaimLimit) -> usize {
        // The relay that crashed had counted one crash fewer, so up to the second crash it ran with the usual limit.
        match self.relays {
            0..=2 => repeated_max(window.events_max).saturating_add(window.events_max),
            _ => repeated_max(REDUCED_EVENTS_MAX),
        }
    }
}

/// The progress of poison isolation in a lease term that follows a crash.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Isolation {
    pub(crate) crashes: Crashes,
    /// Events left to claim before isolation ends.
    pub(crate) events_left: usize,
    since: Instant,
    /// Start of the relay's work without an outage of the sink. `None` during an outage, which tests no event.
    working_since: Option<Instant>,
    /// Events that were read after [`ISOLATION_MIN`] of such work.
    read_late: usize,
    /// Exclusive access was given up because other sources did not finish in time or the sink was unavailable.
    pub(crate) shared_only: bool,
    /// An event was published in this lease term.
    pub(crate) has_published: bool,
}

impl Isolation {
    pub(crate) fn after(crashes: Crashes, window: ClaimLimit) -> Option<Isolation> {
        (crashes.relays > 0).then(|| Isolation {
            crashes,
            events_left: crashes.suspect_events(window),
            since: Instant::now(),
            working_since: Some(Instant::now()),
            read_late: 0,
            shared_only: false,
            has_published: false,
        })
    }

    pub(crate) fn set_outage(&mut self, is_outage: bool) {
        if is_outage {
            self.working_since = None;
            self.read_late = 0;
        } else {
            self.working_since.get_or_insert_with(Instant::now);
        }
    }

    fn has_worked(&self) -> bool {
        self.working_since.is_some_and(|since| since.elapsed() >= ISOLATION_MIN)
    }

    pub(crate) fn count_read(&mut self, events: usize) {
        if self.has_worked() {
            self.read_late += events;
        }
    }

    /// `unrecorded` counts the events that the cursor has not passed. Time alone proves nothing, because a slow sink may not
    /// have reached the poison event yet.
    pub(crate) fn is_over(&self, unrecorded: usize) -> bool {
        // The cursor passes events in order. If only the late ones are left, it has passed all that were read before them.
        self.events_left == 0 || (self.has_worked() && unrecorded <= self.read_late)
    }

    /// When isolation ends if no event arrives first.
    pub(crate) fn idle_deadline(&self) -> Instant {
        (self.since + ISOLATION_MIN).max(Instant::now() + IDLE_MIN)
    }

    /// Number of crashes attributed to this event.
    pub(crate) fn crashes_blamed_on(&self, event: HeldId) -> u32 {
        if self.crashes.suspect == Some(event) { self.crashes.alone } else { 0 }
    }
}

/// Tracks which sources in a process have events in flight, like a read-write lock.
///
/// A crash takes down every source, so it can be attributed to an event only if that event was the only one in flight
/// in the whole process. See [`LogSource::beside`](crate::LogSource::beside).
#[derive(Debug, Default)]
pub struct Hands {
    state: Mutex<State>,
    changed: Notify,
    /// See [`for_short_terms`].
    pub(crate) has_short_terms: bool,
}

/// Creates the permits for sources that release their leases after seconds, before a crash history can expire.
///
/// Such a source clears the history when it releases its lease after publishing an event. A poison event is still found:
/// eventually it is the first event of a lease term. That term publishes nothing, so its crashes add up.
#[doc(hidden)]
pub fn for_short_terms() -> Arc<Hands> {
    Arc::new(Hands { has_short_terms: true, ..Hands::default() })
}

#[derive(Debug, Default)]
struct State {
    shared: usize,
    exclusive: bool,
}

/// Allows a source to have events in flight until it is dropped.
#[derive(Debug)]
pub(crate) struct Permit {
    permits: Arc<Hands>,
    exclusive: bool,
}

impl Hands {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a shared permit, or `None` while a source holds or awaits the exclusive permit.
    pub(crate) fn try_enter(self: &Arc<Self>) -> Option<Permit> {
        let mut state = self.state();
        if state.exclusive {
            return None;
        }

        state.shared += 1;
        Some(Permit { permits: self.clone(), exclusive: false })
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

    /// Waits until no other source has events in flight. Returns `None` on timeout.
    pub(crate) async fn exclusive(self: &Arc<Self>) -> Option<Permit> {
        // The permit is taken before the wait, so that new shared permits cannot starve it. A timeout drops it again.
        let exclusive = loop {
            let changed = self.changed.notified();
            let was_taken = std::mem::replace(&mut self.state().exclusive, true);
            if !was_taken {
                break Permit { permits: self.clone(), exclusive: true };
            }
            changed.await;
        };

        let shared_released = async {
            loop {
                let changed = self.changed.notified();
                if self.state().shared == 0 {
                    return;
                }
                changed.await;
            }
        };
        timeout(EXCLUSIVE_TIMEOUT, shared_released).await.ok().map(|()| exclusive)
    }
}

impl Permit {
    pub(crate) fn is_exclusive(&self) -> bool {
        self.exclusive
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.permits.state();
        if self.exclusive {
            state.exclusive = false;
        } else {
            state.shared -= 1;
        }

        drop(state);
        self.permits.changed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn exclusive_and_shared_permits_wait_for_each_other() {
        let permits = Arc::<Hands>::default();
        let shared = permits.enter().await;
        assert!(permits.exclusive().await.is_none(), "a shared permit is still held");

        let isolating = permits.clone();
        let other = permits.clone();
        let exclusive = tokio::spawn(async move { isolating.exclusive().await.expect("the shared permit is dropped") });
        tokio::task::yield_now().await;
        assert!(permits.try_enter().is_none(), "no shared permits while an exclusive one is awaited");

        drop(shared);
        let exclusive = exclusive.await.expect("no panic");
        let waiter = tokio::spawn(async move { drop(other.enter().await) });
        tokio::task::yield_now().await;
        assert!(!waiter.is_finished());

        drop(exclusive);
        waiter.await.expect("the waiting source continues");
        assert!(permits.try_enter().is_some());
    }
}
