//! Per-key event queues between the reader and the workers. At most one worker holds a key at a time, which keeps the
//! key's events in order. A key is a hash of the topic and the Kafka message key. Pure state: no clock and no I/O.

use crate::Delivery;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::time::Instant;

#[derive(Default)]
pub(crate) struct KeyQueues {
    queues: HashMap<u64, Queue>,
    /// Keys that a worker can take, longest waiting first.
    ready: VecDeque<u64>,
    /// Keys whose first event failed, ordered by retry time.
    waiting: BTreeSet<(Instant, u64)>,
    /// The approximate size of all queued and in-flight events.
    bytes: usize,
}

/// The approximate memory use of an event, excluding its payload.
const OVERHEAD_BYTES: usize = 500;

fn bytes(event: &Delivery) -> usize {
    OVERHEAD_BYTES + event.payload.as_ref().map_or(0, Vec::len)
}

#[derive(Default)]
struct Queue {
    events: VecDeque<Delivery>,
    /// A worker holds the key, or the key is waiting for a retry.
    busy: bool,
    /// The first event has failed before. It is retried outside a batch, so that it delays no other key.
    failed: bool,
}

impl KeyQueues {
    pub(crate) fn enqueue(&mut self, event: Delivery) {
        let key = event.key;
        let queue = self.queues.entry(key).or_default();
        if queue.events.is_empty() && !queue.busy {
            self.ready.push_back(key);
        }

        self.bytes += bytes(&event);
        queue.events.push_back(event);
    }

    /// Takes up to `limit` events. The caller holds their keys until it calls `release`.
    pub(crate) fn take(&mut self, limit: usize) -> Vec<Delivery> {
        let mut taken = Vec::new();
        while taken.len() < limit
            && let Some(key) = self.ready.pop_front()
        {
            let Some(queue) = self.queues.get_mut(&key).filter(|queue| !queue.busy) else { continue };
            if queue.failed && !taken.is_empty() {
                self.ready.push_front(key);
                break;
            }

            let run = if queue.failed { 1 } else { queue.events.len().min(limit - taken.len()) };
            taken.extend(queue.events.drain(..run));
            queue.busy = true;
            if queue.failed {
                break;
            }
        }
        taken
    }

    /// Releases a key and puts the `remaining` events back at the front of its queue. `until` delays the next attempt.
    pub(crate) fn release(&mut self, key: u64, remaining: Vec<Delivery>, until: Option<Instant>) {
        let Some(queue) = self.queues.get_mut(&key) else { return };
        for event in remaining.into_iter().rev() {
            queue.events.push_front(event);
        }
        queue.busy = until.is_some();
        queue.failed = until.is_some();

        match until {
            Some(until) => {
                self.waiting.insert((until, key));
            }
            None if queue.events.is_empty() => {
                self.queues.remove(&key);
            }
            None => self.ready.push_back(key),
        }
    }

    /// Subtracts a finished or abandoned event from the memory total.
    pub(crate) fn free(&mut self, event: &Delivery) {
        self.bytes -= bytes(event);
    }

    /// Sorts the numbered events of the aggregate at the front of the queue, because the event that closes a gap may be
    /// queued behind the event that waits for it. All other events keep their positions.
    pub(crate) fn sort(&mut self, key: u64) {
        let Some(queue) = self.queues.get_mut(&key) else { return };
        let Some(aggregate_type) = queue.events.front().map(|first| first.aggregate_type.clone()) else { return };

        // Aggregates of different types can have the same message key, but each has its own sequence.
        let is_sortable = |event: &Delivery| event.aggregate_seq.is_some() && event.aggregate_type == aggregate_type;
        let sortable: Vec<bool> = queue.events.iter().map(is_sortable).collect();
        let (mut numbered, others): (Vec<_>, Vec<_>) = queue.events.drain(..).partition(is_sortable);
        numbered.sort_by_key(|event| event.aggregate_seq);

        let mut numbered = numbered.into_iter();
        let mut others = others.into_iter();
        let next = |is_sortable| if is_sortable { numbered.next() } else { others.next() };
        queue.events = sortable.into_iter().filter_map(next).collect();
    }

    /// Makes the keys whose retry is due ready, and returns the time of the next retry.
    pub(crate) fn wake(&mut self, now: Instant) -> Option<Instant> {
        while let Some(&(at, key)) = self.waiting.first() {
            if at > now {
                return Some(at);
            }

            self.waiting.pop_first();
            self.release(key, Vec::new(), None);
            // `release` has cleared the flag, but the retry must still run outside a batch.
            if let Some(queue) = self.queues.get_mut(&key) {
                queue.failed = true;
            }
        }
        None
    }

    /// Removes the matching queued events, such as those of revoked partitions.
    pub(crate) fn forget(&mut self, should_remove: impl Fn(&Delivery) -> bool) {
        for queue in self.queues.values_mut() {
            queue.events.retain(|event| {
                let is_removed = should_remove(event);
                if is_removed {
                    self.bytes -= bytes(event);
                }
                !is_removed
            });
        }

        // A busy key stays even without events. Otherwise a new event could reach a second worker while the first holds it.
        self.queues.retain(|_, queue| queue.busy || !queue.events.is_empty());
        self.ready.retain(|key| self.queues.contains_key(key));
    }

    /// Whether a worker can take events now.
    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns the approximate size of all queued and in-flight events.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use std::time::Duration;

    pub(crate) fn event(key: u64, offset: i64) -> Delivery {
        Delivery {
            id: postbox::EventId::nil(),
            event_type: String::new(),
            aggregate_type: String::new(),
            aggregate_id: String::new(),
            aggregate_seq: Some(offset),
            schema_version: 1,
            headers: Vec::new(),
            payload: None,
            topic: "t".into(),
            partition: 0,
            offset,
            attempts: 0,
            awaits_gap: false,
            disconnects: 0,
            key,
        }
    }

    fn offsets(events: &[Delivery]) -> Vec<i64> {
        events.iter().map(|event| event.offset).collect()
    }

    fn keys(events: &[(u64, i64)]) -> KeyQueues {
        let mut keys = KeyQueues::default();
        for &(key, offset) in events {
            keys.enqueue(event(key, offset));
        }
        keys
    }

    #[test]
    fn one_worker_takes_a_key_in_order() {
        let mut keys = keys(&[(1, 0), (2, 1), (1, 2), (1, 3)]);
        let first = keys.take(2);
        assert_eq!(offsets(&first), [0, 2]);
        assert_eq!(offsets(&keys.take(9)), [1], "the first key is busy");

        keys.enqueue(event(1, 4));
        assert!(keys.take(9).is_empty());

        keys.release(1, first[1..].to_vec(), None);
        assert_eq!(offsets(&keys.take(9)), [2, 3, 4]);

        for offset in 0..5 {
            keys.free(&event(1, offset));
        }
        keys.release(1, Vec::new(), None);
        keys.release(2, Vec::new(), None);
        assert!(keys.queues.is_empty() && keys.bytes() == 0);
    }

    #[test]
    fn a_retry_delays_only_its_own_key() {
        let mut keys = keys(&[(1, 0), (1, 1), (2, 2)]);
        let now = Instant::now();
        let second = Duration::from_secs(1);

        let taken = keys.take(1);
        keys.release(1, taken, Some(now + second));
        assert_eq!(offsets(&keys.take(9)), [2]);

        keys.enqueue(event(1, 3));
        assert_eq!((keys.wake(now), keys.take(9).len()), (Some(now + second), 0));

        assert_eq!(keys.wake(now + second), None);
        keys.enqueue(event(3, 4));
        assert_eq!(offsets(&keys.take(9)), [0], "a failed event is retried outside a batch");
        assert_eq!(offsets(&keys.take(9)), [4]);

        keys.release(1, Vec::new(), None);
        assert_eq!(offsets(&keys.take(9)), [1, 3]);
    }

    #[test]
    fn sorting_puts_the_missing_event_first() {
        let mut keys = keys(&[(1, 3)]);
        let without_number = Delivery { aggregate_seq: None, ..event(1, 7) };
        let other_aggregate = Delivery { aggregate_type: "invoice".into(), ..event(1, 1) };
        for event in [without_number, event(1, 2), other_aggregate] {
            keys.enqueue(event);
        }

        let taken = keys.take(1);
        keys.release(1, taken, Some(Instant::now()));
        keys.sort(1);

        keys.wake(Instant::now());
        assert_eq!(offsets(&keys.take(9)), [2]);

        keys.release(1, Vec::new(), None);
        assert_eq!(offsets(&keys.take(9)), [7, 3, 1]);
    }

    #[test]
    fn revoked_events_are_dropped() {
        let mut keys = keys(&[(1, 0), (1, 1), (2, 2), (3, 3)]);
        let taken = keys.take(1);
        keys.forget(|event| event.offset != 3);
        assert_eq!(keys.bytes(), 2 * OVERHEAD_BYTES, "one event is in flight");

        // The partition is assigned again while a worker still holds key 1.
        keys.enqueue(event(2, 2));
        keys.enqueue(event(1, 1));
        assert_eq!(offsets(&keys.take(9)), [3, 2]);

        keys.release(1, taken, None);
        assert_eq!(offsets(&keys.take(9)), [0, 1], "filtering revoked events on release is the job of group.rs");
    }
}
