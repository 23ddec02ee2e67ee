//! Turns the id of a row into the UUID that every event has.
//!
//! A UUID stays as it is. Any other id becomes a version 8 UUID that depends only on a namespace, the table's name and
//! the id, so a repeated delivery has the same UUID. These rules must never change.
//!
//! A namespace is a random value, which keeps two databases from deriving the same UUID. The first one is in
//! `table_identity`. A table gets further ones when its keys may repeat; see `history`.

mod history;

pub(super) use history::{Entry, IdHistory, Origin};

use sha2::{Digest, Sha256};
use uuid::Uuid;

/// The namespaces of one table.
#[derive(Clone)]
pub(super) struct Ids {
    first: Namespace,
    /// Each applies to the integers above its number. The last one that applies wins.
    later: Vec<(i64, Namespace)>,
}

#[derive(Clone)]
struct Namespace {
    name: String,
    /// The text that precedes an id when it is hashed.
    prefix: String,
    /// The first 8 bytes of the hash of `prefix`. They fill the bytes of an integer id's UUID that the number leaves
    /// free.
    integer_prefix: [u8; 8],
}

impl Ids {
    pub(super) fn new(namespace: &str, table: &str) -> Ids {
        Ids { first: Namespace::new(namespace, table), later: Vec::new() }
    }

    /// The text that precedes an id when it is hashed.
    pub(super) fn prefix(&self) -> &str {
        &self.first.prefix
    }

    /// The namespace of the rows that are written now.
    pub(super) fn newest_namespace(&self) -> &str {
        &self.namespace_of(i64::MAX).name
    }

    /// The id above which the newest namespace applies. `None` if it applies to all.
    pub(super) fn boundary(&self) -> Option<i64> {
        self.later.last().map(|(above, _)| *above)
    }

    fn namespace_of(&self, number: i64) -> &Namespace {
        self.later.iter().rfind(|(above, _)| number > *above).map_or(&self.first, |(_, namespace)| namespace)
    }

    /// An integer is embedded in its UUID, so that a lookup can use the table's index. Other text is hashed.
    pub(super) fn uuid(&self, id: &str) -> Uuid {
        if let Ok(uuid) = Uuid::try_parse(id) {
            return uuid;
        }

        // "007" and "+7" are other ids than "7", so they count as text.
        let mut bytes = match id.parse::<i64>() {
            Ok(number) if number.to_string() == id => self.namespace_of(number).embed(number),
            _ => self.first.hash(id),
        };

        bytes[6] = bytes[6] & 0x0f | 0x80; // version 8
        bytes[8] = bytes[8] & 0x3f | 0x80; // the standard variant
        Uuid::from_bytes(bytes)
    }

    /// The integer id behind a UUID, if it was derived from one.
    pub(super) fn integer(&self, uuid: Uuid) -> Option<i64> {
        let bytes = uuid.as_bytes();
        let mut embedded = [0; 8];
        embedded[0] = bytes[7];
        embedded[1..].copy_from_slice(&bytes[9..]);

        let number = i64::from_be_bytes(embedded);
        // Any UUID yields some number, so derive the UUID again to tell whether it came from that number.
        (self.uuid(&number.to_string()) == uuid).then_some(number)
    }
}

impl Namespace {
    fn new(name: &str, table: &str) -> Namespace {
        let prefix = format!("{name}/{table}/");
        let integer_prefix = *Sha256::digest(&prefix).first_chunk().expect("a digest has 32 bytes");
        Namespace { name: name.into(), prefix, integer_prefix }
    }

    fn embed(&self, number: i64) -> [u8; 16] {
        let number = number.to_be_bytes();

        // Byte 8 holds the variant, so the number's first byte moves in front of it.
        let mut bytes = [0; 16];
        bytes[..7].copy_from_slice(&self.integer_prefix[..7]);
        bytes[7] = number[0];
        bytes[8] = self.integer_prefix[7];
        bytes[9..].copy_from_slice(&number[1..]);
        bytes
    }

    fn hash(&self, id: &str) -> [u8; 16] {
        let digest = Sha256::new_with_prefix(&self.prefix).chain_update(id).finalize();
        *digest.first_chunk().expect("a digest has 32 bytes")
    }
}

#[cfg(test)]
mod tests {
    use super::Ids;

    #[test]
    fn derived_ids_never_change() {
        let ids = Ids::new("namespace", "public.outbox");
        assert_eq!(ids.uuid("42").to_string(), "912bf3a6-f463-8300-8c00-00000000002a");
        assert_eq!(ids.uuid("order-42").to_string(), "598fdcaa-67a4-874a-a39b-1cc0586a62e0");
    }

    #[test]
    fn integers_can_be_recovered() {
        let ids = Ids::new("namespace", "public.outbox");
        for number in [i64::MIN, -1, 0, 1, 1 << 56, i64::MAX] {
            assert_eq!(ids.integer(ids.uuid(&number.to_string())), Some(number));
        }
        assert_eq!(ids.integer(ids.uuid("007")), None, "007 and 7 are different ids");
        assert_eq!(ids.integer(Ids::new("another", "public.outbox").uuid("7")), None);
    }
}
