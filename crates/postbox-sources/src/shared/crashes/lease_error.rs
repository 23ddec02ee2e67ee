//! The code of the error in a lease's `error` column. Only this module knows how the code is stored.
//!
//! The column holds text for operators, and the code is a prefix of that text. Relays of different releases read each
//! other's rows, so the prefix must never change. The message after it may have any wording.

const RETENTION_PREFIX: &str = "retention:";

/// Which part of a relay's work a stored error blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseError {
    /// Events cannot be delivered, for example because the sink is unavailable.
    Delivery,
    /// Expired events cannot be removed. Delivery continues.
    Retention,
}

impl LeaseError {
    /// Returns the text to store for `message`.
    pub(crate) fn encode(self, message: &str) -> String {
        // A sink's message can start with anything, and SQLite's LIKE ignores ASCII case.
        let ambiguous =
            message.get(..RETENTION_PREFIX.len()).is_some_and(|start| start.eq_ignore_ascii_case(RETENTION_PREFIX));

        match self {
            LeaseError::Retention => format!("{RETENTION_PREFIX} {message}"),
            LeaseError::Delivery if ambiguous => format!("delivery: {message}"),
            LeaseError::Delivery => message.to_owned(),
        }
    }

    /// Returns the SQL predicate that a lease's `error` has this code. It is NULL when there is no error.
    pub(crate) fn predicate(self) -> String {
        match self {
            LeaseError::Retention => format!("error LIKE '{RETENTION_PREFIX}%'"),
            LeaseError::Delivery => format!("error NOT LIKE '{RETENTION_PREFIX}%'"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::LeaseError::{Delivery, Retention};

    #[test]
    fn the_stored_form_is_that_of_version_1() {
        assert_eq!(Retention.encode("disk full"), "retention: disk full");
        assert_eq!(Delivery.encode("HTTP 503"), "HTTP 503");
        assert_eq!(Retention.predicate(), "error LIKE 'retention:%'");
    }

    #[cfg(feature = "sqlite")]
    #[test]
    fn no_message_changes_the_code() {
        let database = rusqlite::Connection::open_in_memory().unwrap();
        let sql = format!("SELECT {}, {} FROM (SELECT ?1 AS error)", Delivery.predicate(), Retention.predicate());
        for message in ["", "HTTP 503", "retention:", "retention: full", "ReTeNtIoN:x", " retention:", "retentioné"] {
            for code in [Delivery, Retention] {
                let stored = code.encode(message);
                let matched: (bool, bool) = database.query_row(&sql, [&stored], |row| row.try_into()).unwrap();
                assert_eq!(matched, (code == Delivery, code == Retention), "{stored}");
                assert!(stored.ends_with(message), "{stored}");
            }
        }
    }
}
