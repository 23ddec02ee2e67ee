//! Why an event is dead, as a typed code, and how that code is stored.
//!
//! The code is stored as a prefix of the held row's error, where the relays of release 0.7.0 write and read it. The view
//! `held_event` shows it as `is_poison`. Routing uses the code to decide what a dead letter may contain.
//!
//! A *dead* event has failed permanently. Its *held row* records that, and its *dead letter* is a copy for another topic.

/// The stored form of [`DeadCode::Poison`]. It must never change, because held rows have it. The text after it is only
/// for people.
const POISON_PREFIX: &str = "the relay ended";

/// The causes of a dead event that the relay treats differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeadCode {
    /// Sending the event crashed the process repeatedly; see [`crate::poison`].
    Poison,
    /// The event could not be routed, or the sink did not accept it.
    Undeliverable,
}

impl DeadCode {
    /// Reads the code from the error of a dead event's held row.
    pub(crate) fn from_stored(error: &str) -> DeadCode {
        if error.starts_with(POISON_PREFIX) { DeadCode::Poison } else { DeadCode::Undeliverable }
    }
}

/// The error to store for an event that is blamed for `crashes` consecutive crashes.
pub(crate) fn poison_error(crashes: u32) -> String {
    format!("{POISON_PREFIX} {crashes} times without a clean shutdown while this event was the only one in flight")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_poison_error_of_version_1() {
        let stored = "the relay ended 3 times without a word while it sent this event and no other";
        assert_eq!(DeadCode::from_stored(stored), DeadCode::Poison);
    }

    #[test]
    fn a_poison_error_has_the_stored_prefix() {
        let stored = poison_error(3);
        assert!(stored.starts_with("the relay ended"), "{stored}");
        assert_eq!(DeadCode::from_stored(&stored), DeadCode::Poison);
    }

    #[test]
    fn other_errors_are_not_poison() {
        for stored in ["", "message too large", "HTTP 422: the relay ended"] {
            assert_eq!(DeadCode::from_stored(stored), DeadCode::Undeliverable, "{stored}");
        }
    }
}
