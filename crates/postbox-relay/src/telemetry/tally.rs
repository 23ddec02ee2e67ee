//! Counts a stream's delivery results by event type and destination, with a bounded number of label values.

use super::public_name;
use postbox_engine::DeliveryResult;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The most pairs of an event type and a destination that a stream counts separately.
const PAIRS_MAX: usize = 100;
/// Longer names are counted under `OTHER` too.
const NAME_BYTES_MAX: usize = 200;
const OTHER: &str = "_other";

/// The upper bounds of the histogram of attempts, before the unbounded bucket.
pub(crate) const ATTEMPT_BOUNDS: [u32; 6] = [1, 2, 3, 5, 10, 20];
const RESULTS: [(DeliveryResult, &str); 4] = [
    (DeliveryResult::Published, "published"),
    (DeliveryResult::Ignored, "ignored"),
    (DeliveryResult::Retried, "retried"),
    (DeliveryResult::Dead, "dead"),
];

#[derive(Default)]
pub(crate) struct Tally(Mutex<Counts>);

#[derive(Clone, Default)]
pub(crate) struct Counts {
    /// Sorted by event type and destination.
    pairs: Vec<Pair>,
    other: [u64; RESULTS.len()],
    /// The events that were published or died, by the number of attempts that they took. Not cumulative.
    pub(crate) attempts: [u64; ATTEMPT_BOUNDS.len() + 1],
    pub(crate) attempts_sum: u64,
}

#[derive(Clone)]
struct Pair {
    event_type: String,
    destination: String,
    results: [u64; RESULTS.len()],
}

impl Tally {
    /// Counts deliveries, given as event type, destination, result and attempt.
    pub(super) fn add<'a>(&self, deliveries: impl Iterator<Item = (&'a str, Option<&'a str>, DeliveryResult, u32)>) {
        let mut counts = self.lock();
        for (event_type, destination, result, attempt) in deliveries {
            if let Some(index) = RESULTS.iter().position(|(known, _)| *known == result) {
                counts.results_of(event_type, destination.unwrap_or_default())[index] += 1;
            }

            // An event without a destination was ignored or could not be routed, so it was never sent.
            let is_final_attempt = destination.is_some() && result != DeliveryResult::Retried;
            if is_final_attempt {
                counts.attempts[ATTEMPT_BOUNDS.partition_point(|bound| *bound < attempt)] += 1;
                counts.attempts_sum += u64::from(attempt);
            }
        }
    }

    pub(crate) fn counts(&self) -> Counts {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Counts {
    fn results_of(&mut self, event_type: &str, destination: &str) -> &mut [u64; RESULTS.len()] {
        // `public_name` reduces a URL to its host, because the rest can hold a secret. Most destinations have no colon, and
        // this check is cheaper than looking for a scheme.
        let destination = if destination.as_bytes().contains(&b':') { public_name(destination) } else { destination };
        let found =
            self.pairs.binary_search_by(|pair| (&*pair.event_type, &*pair.destination).cmp(&(event_type, destination)));

        // A name that equals `OTHER` gets no pair of its own, which could collide with the overflow series.
        let is_valid = |name: &str| name.len() <= NAME_BYTES_MAX && name != OTHER;
        let index = match found {
            Ok(index) => index,
            Err(_) if self.pairs.len() == PAIRS_MAX || !is_valid(event_type) || !is_valid(destination) => {
                return &mut self.other;
            }
            Err(index) => {
                let event_type = event_type.into();
                let destination = destination.into();
                self.pairs.insert(index, Pair { event_type, destination, results: [0; RESULTS.len()] });
                index
            }
        };
        &mut self.pairs[index].results
    }

    /// Each event type, destination and result with its count. A known pair has all results, so that the first failure
    /// shows as an increase.
    pub(crate) fn results(&self) -> impl Iterator<Item = (&str, &str, &'static str, u64)> {
        let pairs = self.pairs.iter().map(|pair| (&*pair.event_type, &*pair.destination, pair.results));
        let other = self.other.iter().any(|count| *count > 0).then_some((OTHER, OTHER, self.other));
        pairs.chain(other).flat_map(|(event_type, destination, counts)| {
            RESULTS.iter().zip(counts).map(move |((_, result), count)| (event_type, destination, *result, count))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use DeliveryResult::{Dead, Published, Retried};

    #[test]
    fn labels_are_bounded_and_no_event_is_uncounted() {
        let tally = Tally::default();
        let types = Vec::from_iter((0..1_000).map(|n| format!("type.{n}")));

        tally.add([(&*"x".repeat(201), Some("orders"), Published, 1)].into_iter());
        tally.add(types.iter().map(|event_type| (&**event_type, Some("orders"), Published, 1)));

        let counts = tally.counts();
        assert_eq!(counts.results().count(), (PAIRS_MAX + 1) * RESULTS.len());
        assert_eq!(counts.results().map(|(.., count)| count).sum::<u64>(), 1_001);
        // These are the 900 types beyond `PAIRS_MAX`, and the one whose name is too long.
        assert!(counts.results().any(|series| series == (OTHER, OTHER, "published", 901)));
    }

    #[test]
    fn a_url_keeps_only_its_host_and_a_retry_is_no_final_attempt() {
        let tally = Tally::default();
        let url = Some("https://user:secret@example.com:8443/secret?secret");

        tally.add(
            [("a", url, Retried, 1), ("a", url, Published, 2), ("a", url, Dead, 21), ("b", None, Dead, 1)].into_iter(),
        );

        let counts = tally.counts();
        assert!(counts.results().any(|series| series == ("a", "example.com:8443", "retried", 1)));
        // Only the attempts 2 and 21 count. The event `b` has no destination.
        assert_eq!((counts.attempts, counts.attempts_sum), ([0, 1, 0, 0, 0, 0, 1], 23));
    }
}
