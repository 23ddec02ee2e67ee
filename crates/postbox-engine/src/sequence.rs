//! Detects gaps and regressions in `aggregate_seq` as events are read from the log. The results feed metrics and a
//! warning, and never affect delivery.

/// Number of aggregates tracked. An aggregate evicts another that maps to the same slot.
const SLOTS: usize = 1 << 14;

/// How a sequence number differs from the expected one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Anomaly {
    /// At least one number was skipped.
    Gap,
    /// The number is not greater than an earlier one.
    Regression,
}

/// A fixed-size cache of each key's highest sequence number, allocated on first use.
#[derive(Debug, Default)]
pub(crate) struct Sequences(Vec<Slot>);

#[derive(Clone, Copy, Debug, Default)]
struct Slot {
    key: u64,
    highest: i64,
}

impl Sequences {
    /// Records the key's next sequence number and returns its anomaly, if any. `key` is the hash of the event's aggregate.
    pub(crate) fn next(&mut self, key: u64, seq: i64) -> Option<Anomaly> {
        if self.0.is_empty() {
            self.0.resize(SLOTS, Slot::default());
        }

        let slot = &mut self.0[key as usize % SLOTS];
        if slot.key != key {
            // The aggregate is new or was evicted, so there is no number to compare with.
            *slot = Slot { key, highest: seq };
            return None;
        }

        let previous = slot.highest;
        // Keeping the highest number prevents one late event from also making the next one look like a gap.
        slot.highest = seq.max(previous);
        match seq.checked_sub(previous) {
            Some(1) => None,
            Some(2..) => Some(Anomaly::Gap),
            _ => Some(Anomaly::Regression),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_gaps_and_regressions() {
        use Anomaly::{Gap, Regression};

        let mut sequences = Sequences::default();
        let colliding_key = 7 + SLOTS as u64;
        let mut next = |key, seqs: &[i64]| seqs.iter().map(|seq| sequences.next(key, *seq)).collect::<Vec<_>>();

        assert_eq!(
            next(7, &[5, 6, 9, 9, 8, 10, 11]),
            [None, None, Some(Gap), Some(Regression), Some(Regression), None, None]
        );
        assert_eq!(next(8, &[1, 2]), [None, None]);
        assert_eq!(next(colliding_key, &[1, 1]), [None, Some(Regression)], "evicts key 7");
        assert_eq!(next(7, &[1]), [None], "key 7 was evicted");
    }
}
