//! Tells a duplicate from another event with the same id.

use sha2::{Digest as _, Sha256};

const PART_BITS: usize = 21;
const PART_MAX: i64 = (1 << PART_BITS) - 1;

/// Three short hashes: of an event's type, its aggregate's type and its aggregate's id. A name that the message lacks
/// is 0 and matches any, because not every envelope has all three. Inboxes store it, so this rule must never change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Digest(pub(super) i64);

impl Digest {
    /// An empty name is unknown.
    pub(crate) fn new(event_type: &str, aggregate_type: &str, aggregate_id: &str) -> Digest {
        let parts = [event_type, aggregate_type, aggregate_id].map(hash);
        Digest(parts.into_iter().fold(0, |bits, part| bits << PART_BITS | part))
    }

    /// Whether both can belong to the same event.
    pub(super) fn matches(self, other: Digest) -> bool {
        let mut pairs = self.parts().into_iter().zip(other.parts());
        pairs.all(|(own, other)| own == other || own == 0 || other == 0)
    }

    /// The condition that the digest in `column` is that of an event with one of these types.
    pub(crate) fn has_type_sql(column: &str, types: &[String]) -> String {
        let hashes = Vec::from_iter(types.iter().map(|name| hash(name).to_string()));
        format!("({column} >> {}) IN ({})", 2 * PART_BITS, hashes.join(", "))
    }

    fn parts(self) -> [i64; 3] {
        [2, 1, 0].map(|place| self.0 >> (place * PART_BITS) & PART_MAX)
    }
}

fn hash(name: &str) -> i64 {
    if name.is_empty() {
        return 0;
    }

    let bytes = *Sha256::digest(name).first_chunk().expect("a hash has 32 bytes");
    i64::from(u32::from_be_bytes(bytes)) % PART_MAX + 1
}

#[cfg(test)]
mod tests {
    use super::Digest;

    #[test]
    fn digests_never_change() {
        assert_eq!(Digest::new("order.placed", "order", "42"), Digest(4_942_644_997_280_718_927));
    }

    #[test]
    fn only_names_that_both_have_can_differ() {
        let placed = Digest::new("placed", "order", "42");

        for same in [placed, Digest::new("", "", "42"), Digest::default()] {
            assert!(placed.matches(same) && same.matches(placed));
        }
        for other in [Digest::new("paid", "order", "42"), Digest::new("", "cart", "42"), Digest::new("", "", "43")] {
            assert!(!placed.matches(other));
        }
    }
}
