//! Holds back a partition's messages until the producer's first message to that partition is acknowledged.
//!
//! A broker with no state for a producer accepts any sequence number. If it refused the first batch, it would still
//! accept the following ones, and librdkafka would treat their acknowledgement as covering the first batch too.

use super::lock;
use crate::kafka::placement::Placement;
use crate::kafka::topics::{METADATA_TTL, TOPICS_MAX};
use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Instant;

/// Tracks one producer's first message to each partition.
#[derive(Default)]
pub(super) struct FirstMessageGate {
    topics: Mutex<State>,
    /// The number of first messages awaiting a delivery report.
    in_flight: AtomicUsize,
}

#[derive(Default)]
struct State {
    /// For each topic, the state of each of its partitions.
    partitions: HashMap<Arc<str>, Vec<FirstMessage>>,
    /// When tracking began. The state expires, because brokers forget idle producers.
    since: Option<Instant>,
}

/// How far a partition's first message has come.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FirstMessage {
    None,
    InFlight,
    Accepted,
}

impl State {
    /// The state of the partition that `placement` selects.
    fn first(&mut self, topic: &str, placement: Placement<'_>) -> Option<&mut FirstMessage> {
        let states = self.partitions.get_mut(topic)?;
        let partition = placement.index(states.len());
        states.get_mut(partition)
    }
}

impl FirstMessageGate {
    /// Returns whether a message may be sent: it is the partition's first, or the first has been accepted. `accepted`
    /// caches, across calls, whether every partition of the topic has accepted a message.
    pub(super) fn admit(
        &self,
        accepted: &mut Option<bool>,
        topic: &Arc<str>,
        partitions: usize,
        placement: Placement<'_>,
    ) -> bool {
        if *accepted == Some(true) {
            return true;
        }

        let mut topics = lock(&self.topics);
        if accepted.is_none() {
            // A count of 0 means unknown. The whole topic then waits for one first message.
            *accepted = Some(self.all_accepted(&mut topics, topic, partitions.max(1)));
        }

        let Some(first) = topics.first(topic, placement) else { return false };
        if *first == FirstMessage::None {
            *first = FirstMessage::InFlight;
            self.in_flight.fetch_add(1, SeqCst);
            return true;
        }
        *first == FirstMessage::Accepted
    }

    /// Refreshes the topic's state and returns whether every partition has accepted a message.
    fn all_accepted(&self, topics: &mut State, topic: &Arc<str>, partitions: usize) -> bool {
        let expired = topics.since.get_or_insert_with(Instant::now).elapsed() >= METADATA_TTL;
        if (expired || topics.partitions.len() >= TOPICS_MAX) && self.in_flight.load(SeqCst) == 0 {
            // Resetting is safe: each partition just waits for a first message again.
            *topics = State::default();
        }

        let states = topics.partitions.entry(topic.clone()).or_default();
        // A new partition count maps keys to other entries. The change waits for the first messages in flight, because their
        // delivery reports must find the entries that admitted them.
        if states.len() != partitions && !states.contains(&FirstMessage::InFlight) {
            *states = vec![FirstMessage::None; partitions];
        }
        states.iter().all(|first| *first == FirstMessage::Accepted)
    }

    /// Records a message's outcome. If a first message failed, the partition's next message becomes the first.
    pub(super) fn record_outcome(&self, topic: &str, placement: Placement<'_>, accepted: bool) {
        // Every delivery report comes here, so the usual case avoids the lock.
        if self.in_flight.load(SeqCst) == 0 {
            return;
        }

        let mut topics = lock(&self.topics);
        let Some(first) = topics.first(topic, placement) else { return };
        if *first == FirstMessage::InFlight {
            *first = if accepted { FirstMessage::Accepted } else { FirstMessage::None };
            self.in_flight.fetch_sub(1, SeqCst);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn others_wait_for_the_first_of_their_partition() {
        let gate = FirstMessageGate::default();
        let topic = Arc::from("t");
        // With two partitions, "21" hashes to partition 0, and "abc" to partition 1.
        let even = Placement::Key(b"21");
        let odd = Placement::Key(b"abc");
        let admit = |partitions, key| gate.admit(&mut None, &topic, partitions, key);
        assert_eq!([admit(2, even), admit(2, even), admit(2, odd)], [true, false, true]);

        gate.record_outcome("t", even, false);
        assert_eq!([admit(2, even), admit(2, even)], [true, false]);

        gate.record_outcome("t", even, true);
        assert_eq!([admit(2, even), admit(2, even), admit(2, odd)], [true, true, false]);

        gate.record_outcome("t", odd, true);
        let mut accepted = None;
        assert!(gate.admit(&mut accepted, &topic, 2, odd));
        assert_eq!(accepted, Some(true));
    }

    #[test]
    fn a_named_partition_shares_its_gate_with_the_keys_that_hash_to_it() {
        let gate = FirstMessageGate::default();
        let topic = Arc::from("t");
        let admit = |placement| gate.admit(&mut None, &topic, 2, placement);
        assert_eq!([admit(Placement::Partition(1)), admit(Placement::Key(b"abc"))], [true, false]);

        gate.record_outcome("t", Placement::Partition(1), true);
        assert!(admit(Placement::Key(b"abc")));
    }

    #[test]
    fn new_partitions_wait_for_their_own_first_message() {
        let gate = FirstMessageGate::default();
        let topic = Arc::from("t");
        let admit = |partitions, key| gate.admit(&mut None, &topic, partitions, Placement::Key(key));
        assert!(admit(0, b"21"));

        gate.record_outcome("t", Placement::Key(b"21"), true);
        assert!(admit(0, b"abc"), "an unknown partition count is treated as one partition");
        assert_eq!([admit(2, b"21"), admit(2, b"21"), admit(2, b"abc")], [true, false, true]);
        assert!(!admit(3, b"abc"), "state is kept while a first message is in flight");
    }
}
