//! The events that `postbox reconcile` looks for in one destination.
//!
//! The command fills a [`Search`], and a sink reads the destination and marks the events that it finds. The sink also
//! returns an [`Expiry`], which tells whether the broker's retention can explain an absent event.
//!
//! A replay is an event that was sent again on request, so it is out of order in the destination.

use postbox_engine::Message;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use uuid::Uuid;

/// Reading starts this long before the first event, in microseconds, because the clocks of the hosts differ.
const CLOCK_MARGIN: i64 = 600_000_000;

/// An event that the destination should have.
#[derive(Clone, Copy, Debug)]
pub struct ExpectedEvent {
    /// The event's id.
    pub id: [u8; 16],
    /// When it was written, in microseconds since the Unix epoch. Zero if that is unknown.
    pub written_at: i64,
    /// The event's index in the order in which the source has listed the events.
    number: u32,
    /// Its remainder by the count of partitions is the event's partition.
    placement: u32,
    is_found: bool,
}

/// Sorts events as they were written. Those of one transaction can have the same time, so their numbers decide.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Order {
    written_at: i64,
    number: u32,
}

impl ExpectedEvent {
    fn order(&self) -> Order {
        Order { written_at: self.written_at, number: self.number }
    }
}

/// The events that one destination should have.
#[derive(Debug)]
pub struct Search {
    /// Sorted by id, if `is_sorted`.
    events: Vec<ExpectedEvent>,
    is_sorted: bool,
    /// The events whose Kafka record has only Debezium's header `id`, by a hash of its value.
    aliases: HashMap<u128, [u8; 16]>,
    earliest: i64,
    remaining: usize,
    /// The first event that was found in the destination, apart from replays.
    first_original: Option<Order>,
    found: Arc<AtomicU64>,
}

/// Which messages a destination may have removed by design.
#[derive(Clone, Debug, Default)]
pub struct Expiry {
    /// For each partition: the time up to which messages may be gone, in microseconds since the Unix epoch.
    horizons: Vec<Option<i64>>,
    /// This event is still there, so the later ones have not expired.
    kept: Option<Order>,
    /// Why messages may be gone, as a clause for the operator.
    pub reason: String,
}

impl Search {
    /// `found` counts the events that were found, for a display of progress.
    pub fn new(found: Arc<AtomicU64>) -> Search {
        Search {
            events: Vec::new(),
            is_sorted: true,
            aliases: HashMap::new(),
            earliest: i64::MAX,
            remaining: 0,
            first_original: None,
            found,
        }
    }

    /// `placement` is from [`Connector::placement`](crate::connector::Connector::placement).
    pub fn add(&mut self, message: &Message, written_at: i64, placement: u32) {
        let id = message.event.event_id();
        // An alias is a value of the header `id` that differs from the event's UUID. Only an event whose source dictates the
        // whole record (`verbatim_bytes`), as in Debezium's format, can have one.
        let alias = message.event.verbatim_bytes().and_then(|_| message.headers.get("id"));
        if let Some(alias) = alias.filter(|alias| parse_id(alias) != Some(id)) {
            self.aliases.insert(xxhash_rust::xxh3::xxh3_128(alias), id);
        }

        // A message can carry a timestamp of its own, so reading must start before both times.
        let stamped_at = message.timestamp_ms().map_or(written_at, |millis| millis.saturating_mul(1_000));
        self.earliest = self.earliest.min(written_at).min(stamped_at);

        let number = self.events.len() as u32;
        self.events.push(ExpectedEvent { id, written_at, number, placement, is_found: false });
        self.is_sorted = false;
        self.remaining += 1;
    }

    /// The time from which to read, in microseconds since the Unix epoch.
    pub fn since(&self) -> i64 {
        self.earliest.saturating_sub(CLOCK_MARGIN).max(0)
    }

    /// Whether every event was found, so that reading can stop.
    pub fn is_complete(&self) -> bool {
        self.remaining == 0
    }

    /// Marks the event that a header's value names as found, if there is one.
    pub fn mark_found(&mut self, value: &[u8]) {
        let aliased_id =
            if self.aliases.is_empty() { None } else { self.aliases.get(&xxhash_rust::xxh3::xxh3_128(value)).copied() };

        if let Some(id) = aliased_id.or_else(|| parse_id(value)) {
            self.mark_id_found(id);
        }
    }

    /// Like `mark_found`, for a destination that is one log and is read in its order.
    pub fn mark_found_in_order(&mut self, value: &[u8], is_replay: bool) {
        self.mark_found(value);

        if self.first_original.is_none() && !is_replay {
            let index = parse_id(value).and_then(|id| self.events.binary_search_by_key(&id, |event| event.id).ok());
            self.first_original = index.map(|index| self.events[index].order());
        }
    }

    /// Marks the event with this id as found, if there is one.
    pub fn mark_id_found(&mut self, id: [u8; 16]) {
        self.sort();

        let first = self.events.partition_point(|event| event.id < id);
        for event in self.events[first..].iter_mut().take_while(|event| event.id == id) {
            if !event.is_found {
                event.is_found = true;
                self.remaining -= 1;
                self.found.fetch_add(1, Relaxed);
            }
        }
    }

    /// The ids of one part of the events, for a destination that looks them up. Empty after the last part.
    pub fn part(&mut self, number: usize, size: usize) -> Vec<Uuid> {
        self.sort();

        let events = self.events.chunks(size).nth(number).unwrap_or_default();
        events.iter().map(|event| Uuid::from_bytes(event.id)).collect()
    }

    /// The events that were not found.
    pub fn into_absent(mut self) -> Vec<ExpectedEvent> {
        self.events.retain(|event| !event.is_found);
        self.events.shrink_to_fit();
        self.events
    }

    fn sort(&mut self) {
        if !self.is_sorted {
            self.events.sort_unstable_by_key(|event| event.id);
            self.is_sorted = true;
        }
    }
}

fn parse_id(value: &[u8]) -> Option<[u8; 16]> {
    Uuid::try_parse_ascii(value).ok().map(Uuid::into_bytes)
}

impl Expiry {
    /// Messages up to this time may be gone.
    pub fn until(time: i64, reason: impl Into<String>) -> Expiry {
        Expiry::by_partition(vec![Some(time)], reason)
    }

    /// Any message may be gone.
    pub fn any(reason: impl Into<String>) -> Expiry {
        Expiry::until(i64::MAX, reason)
    }

    pub(crate) fn by_partition(horizons: Vec<Option<i64>>, reason: impl Into<String>) -> Expiry {
        Expiry { horizons, kept: None, reason: reason.into() }
    }

    /// Limits the expiry to the events before the first one found, for a log with deletions after its first message.
    ///
    /// All events of a backlog are written before any is sent, so only their order tells a deleted event from an expired
    /// one. For other logs the order proves too little, because the events of different aggregates overtake each other.
    pub fn with_holes(self, search: &Search) -> Expiry {
        Expiry { kept: search.first_original, ..self }
    }

    /// Whether the event may have expired. One that was written after the horizon was also sent after it, so it has not.
    pub fn covers(&self, event: &ExpectedEvent) -> bool {
        if self.kept.is_some_and(|kept| kept < event.order()) {
            return false;
        }

        // The default expiry has no horizons, and so covers no event.
        let partition = (event.placement as usize).checked_rem(self.horizons.len());
        let horizon = partition.and_then(|partition| self.horizons[partition]);
        horizon.is_some_and(|horizon| event.written_at <= horizon)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use postbox_engine::{Event, EventParts, Headers};

    #[test]
    fn a_hole_begins_after_the_first_event_that_is_no_replay() {
        let mut search = Search::new(Arc::default());
        for id in [4, 3, 2, 1] {
            let event = Event::new(&EventParts { event_id: [id; 16], ..EventParts::default() });
            search.add(&Message { event, destination: "t".into(), headers: Headers::default(), body: None }, 10, 0);
        }

        for (id, is_replay) in [(4, true), (2, false)] {
            search.mark_found_in_order(Uuid::from_bytes([id; 16]).to_string().as_bytes(), is_replay);
        }

        // The events were written in the order 4, 3, 2, 1, and 2 is the first original that was found. So 3 may have
        // expired, but 1 was deleted.
        let expiry = Expiry::until(20, "").with_holes(&search);
        let covered = search.into_absent().into_iter().map(|event| (event.id[0], expiry.covers(&event)));
        assert_eq!(Vec::from_iter(covered), [(1, false), (3, true)]);
    }

    #[test]
    fn an_absent_event_is_covered_only_by_the_horizon_of_its_partition() {
        let mut search = Search::new(Arc::default());
        for (id, written_at, placement) in [(4, 10, 2), (3, 11, 2), (2, 10, 3), (1, 10, 2)] {
            let event = Event::new(&EventParts { event_id: [id; 16], ..EventParts::default() });
            let message = Message { event, destination: "t".into(), headers: Headers::default(), body: None };
            search.add(&message, written_at, placement);
        }

        // Only event 1 counts, and only once. The other values are an unexpected id and a text that is no UUID.
        for value in [Uuid::from_bytes([1; 16]).to_string(), Uuid::from_bytes([9; 16]).to_string(), "1".into()] {
            search.mark_found(value.as_bytes());
            search.mark_found(value.as_bytes());
        }
        assert_eq!((search.remaining, search.found.load(Relaxed)), (3, 1));

        let absent = search.into_absent();
        let expiry = Expiry::by_partition(vec![Some(10), None], "");
        let covered = absent.iter().map(|event| (event.id[0], expiry.covers(event), Expiry::default().covers(event)));
        // Event 2 is in partition 1, which has no horizon. Event 3 was written after the horizon of partition 0.
        assert_eq!(Vec::from_iter(covered), [(2, false, false), (3, false, false), (4, true, false)]);
    }
}
