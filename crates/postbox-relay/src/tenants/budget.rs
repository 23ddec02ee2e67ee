//! A fair semaphore for database connections: tenants get them in the order in which they ask. Each holder polls whether
//! it must give its connections back, and only as many holders do so as the waiting tenants need.

use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::Notify;

#[derive(Default)]
pub(super) struct Budget {
    counts: Mutex<Counts>,
    /// Held by the tenant that is next. Tokio's mutex is fair.
    queue: tokio::sync::Mutex<()>,
    /// Wakes that tenant.
    changed: Notify,
}

/// All are numbers of connections.
#[derive(Default)]
struct Counts {
    capacity: usize,
    used: usize,
    /// Asked for, but not granted yet.
    wanted: usize,
    /// The part of `used` whose holders have agreed to make room.
    leaving: usize,
}

/// Connections that return to the budget when this is dropped.
pub(super) struct Grant<'a> {
    budget: &'a Budget,
    connections: usize,
    state: State,
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    Wanted,
    Used,
    Leaving,
}

impl Budget {
    /// The relays share one limit, so the capacity changes with their number. It may fall below what is in use.
    pub(super) fn set_capacity(&self, capacity: usize) {
        self.counts().capacity = capacity;
        self.changed.notify_one();
    }

    /// Waits for the connections. If none are in use, even a request above the capacity is granted, or it would starve.
    pub(super) async fn take(&self, connections: usize) -> Grant<'_> {
        self.counts().wanted += connections;
        // The grant exists before the wait, so that a cancelled call takes its request out of `wanted`.
        let mut grant = Grant { budget: self, connections, state: State::Wanted };

        let _next = self.queue.lock().await;
        while !grant.try_use() {
            self.changed.notified().await;
        }
        grant
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Grant<'_> {
    fn try_use(&mut self) -> bool {
        let mut counts = self.budget.counts();
        if counts.used > 0 && counts.used + self.connections > counts.capacity {
            return false;
        }

        counts.wanted -= self.connections;
        counts.used += self.connections;
        self.state = State::Used;
        true
    }

    /// Returns the connections above `connections`.
    pub(super) fn reduce_to(&mut self, connections: usize) {
        if self.state == State::Used && connections < self.connections {
            self.budget.counts().used -= self.connections - connections;
            self.connections = connections;
            self.budget.changed.notify_one();
        }
    }

    /// Whether others need these connections. If so, the caller must end its work and drop the grant.
    pub(super) fn must_make_room(&mut self) -> bool {
        let mut counts = self.budget.counts();
        let demand = counts.used - counts.leaving + counts.wanted;
        let is_oversubscribed = demand > counts.capacity;
        // A holder that exceeds the capacity on its own may stay while nobody else needs connections.
        let has_competitors = demand > self.connections;

        if self.state == State::Used && is_oversubscribed && has_competitors {
            counts.leaving += self.connections;
            self.state = State::Leaving;
        }
        self.state == State::Leaving
    }

    /// Takes back the promise to make room soon, so that another holder does.
    pub(super) fn stay(&mut self) {
        if self.state == State::Leaving {
            self.budget.counts().leaving -= self.connections;
            self.state = State::Used;
        }
    }
}

impl Drop for Grant<'_> {
    fn drop(&mut self) {
        let mut counts = self.budget.counts();
        match self.state {
            State::Wanted => counts.wanted -= self.connections,
            State::Used => counts.used -= self.connections,
            State::Leaving => {
                counts.used -= self.connections;
                counts.leaving -= self.connections;
            }
        }
        self.budget.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    fn budget(capacity: usize) -> Budget {
        let budget = Budget::default();
        budget.set_capacity(capacity);
        budget
    }

    #[tokio::test]
    async fn one_holder_makes_room_for_the_tenant_that_asked_first() {
        let budget = budget(8);
        let mut first = budget.take(4).await;
        let mut second = budget.take(4).await;
        assert!(!first.must_make_room());

        let mut early = Box::pin(budget.take(4));
        assert!(early.as_mut().now_or_never().is_none());
        assert!(first.must_make_room());
        assert!(!second.must_make_room(), "one is enough");

        let mut late = Box::pin(budget.take(4));
        assert!(late.as_mut().now_or_never().is_none());
        drop(first);
        assert!(late.as_mut().now_or_never().is_none());
        assert!(early.now_or_never().is_some());
    }

    #[tokio::test]
    async fn another_holder_makes_room_if_the_first_is_slow() {
        let budget = budget(8);
        let mut slow = budget.take(4).await;
        let mut other = budget.take(4).await;
        let mut waiting = Box::pin(budget.take(4));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(slow.must_make_room());

        slow.stay();

        assert!(other.must_make_room());
    }

    #[tokio::test]
    async fn a_cancelled_request_needs_no_room() {
        let budget = budget(4);
        let mut holder = budget.take(4).await;

        assert!(budget.take(4).now_or_never().is_none());

        assert!(!holder.must_make_room());
    }

    #[tokio::test]
    async fn a_smaller_capacity_ends_all_but_the_last_holder() {
        let budget = budget(9);
        let mut first = budget.take(5).await;
        first.reduce_to(4);
        let mut second = budget.take(5).await;

        budget.set_capacity(3);

        assert!(first.must_make_room());
        assert!(!second.must_make_room());
    }
}
