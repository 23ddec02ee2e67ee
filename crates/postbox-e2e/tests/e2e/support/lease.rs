//! The lease durations of the relays under test. A lease is the time-limited lock that lets one relay send.
//!
//! On a busy machine a short lease can expire at any moment, and the relay then sends events twice. So the fixtures use
//! [`LONG`], and a test that needs [`SHORT`] says why.

/// The variable that sets `relay.lease`.
pub(crate) const VARIABLE: &str = "POSTBOX__RELAY__LEASE";

/// Outlasts every deadline. A test that waits for this lease to be renewed or to expire therefore fails.
pub(crate) const LONG: &str = "10m";

/// For tests that wait for a renewal, which comes after a third of the lease, or for an expiry.
///
/// At a renewal, a relay notices admin operations such as a pause, retry, discard or replay, and stores its last error.
/// Except on PostgreSQL, a relay that was killed or dropped keeps its lease until it expires.
pub(crate) const SHORT: &str = "3s";
