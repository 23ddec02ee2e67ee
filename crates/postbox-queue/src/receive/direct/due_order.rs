//! Moves each delayed event behind the events of its aggregate that were written before it was due, as the relay did.

use std::collections::{BTreeMap, BTreeSet};

/// Takes events in the order of their ids, and holds the delayed ones back. Times are in microseconds since the Unix epoch.
pub(super) struct DueOrder<T> {
    /// By aggregate, due time and arrival.
    held: BTreeMap<(u64, i64, u64), T>,
    /// The same events by due time, arrival and aggregate.
    by_time: BTreeSet<(i64, u64, u64)>,
    arrivals: u64,
    /// The events whose place is decided, in their order.
    pub(super) ready: Vec<T>,
}

impl<T> DueOrder<T> {
    pub(super) fn new() -> DueOrder<T> {
        DueOrder { held: BTreeMap::new(), by_time: BTreeSet::new(), arrivals: 0, ready: Vec::new() }
    }

    /// `key` identifies the event's aggregate.
    pub(super) fn push(&mut self, event: T, key: u64, written_at: i64, due_at: Option<i64>) {
        while let Some((&(_, due, arrival), _)) =
            self.held.range((key, i64::MIN, 0)..=(key, written_at, u64::MAX)).next()
        {
            self.release((due, arrival, key));
        }

        let Some(due) = due_at else { return self.ready.push(event) };
        self.arrivals += 1;
        self.held.insert((key, due, self.arrivals), event);
        self.by_time.insert((due, self.arrivals, key));
    }

    /// Call this with a time before which none of the remaining events was written.
    pub(super) fn release_until(&mut self, time: i64) {
        while let Some(&first) = self.by_time.first().filter(|(due, ..)| *due <= time) {
            self.release(first);
        }
    }

    fn release(&mut self, (due, arrival, key): (i64, u64, u64)) {
        self.by_time.remove(&(due, arrival, key));
        self.ready.extend(self.held.remove(&(key, due, arrival)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timer_follows_the_events_that_were_written_before_it_was_due() {
        let mut order = DueOrder::new();
        order.push("placed", 1, 10, None);
        order.push("timeout", 1, 10, Some(30));
        order.push("reminder", 1, 10, Some(90));
        order.push("of another order", 2, 50, None);
        order.push("paid", 1, 20, None);
        order.push("shipped", 1, 40, None);
        order.release_until(i64::MAX);

        assert_eq!(order.ready, ["placed", "of another order", "paid", "timeout", "shipped", "reminder"]);
    }
}
