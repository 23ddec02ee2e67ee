//! The [`Source`] trait: the relay claims events from a source and settles them there with a verdict.
//!
//! A source owns one shard of a stream through a fenced lease.
//!
//! A *shard* is a subset of the aggregates. A *lease term* lasts from acquiring the lease, a relay's exclusive right to send,
//! to giving it up or losing it. Each term has a higher *epoch* (fencing token). A *key* stands for an aggregate. A *held
//! row* tracks an event that cannot be published yet, so that the cursor (the saved position in the outbox) can pass it.

use crate::{Event, SourceMeter};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Supplies the events of one shard to one relay and records their outcomes.
///
/// The relay calls `acquire` first, and again after every error that ends the lease term. Every source must pass the
/// conformance suite in `postbox-testkit`.
pub trait Source: Send + Sync + 'static {
    /// Waits until it can acquire the lease, then reloads all state. Returns how long the lease remains valid, after
    /// subtracting the time that the request took. Must be cancel-safe.
    fn acquire(&self) -> impl Future<Output = Result<Duration, SourceError>> + Send;

    /// Verifies and extends the lease. Returns the remaining time, like `acquire`.
    ///
    /// # Errors
    /// `LeaseLost` if another relay holds the lease, or `Unavailable` if a retry may succeed.
    fn renew(&self) -> impl Future<Output = Result<Duration, SourceError>> + Send;

    /// Whether the source supports [`renew_with_window`](Source::renew_with_window), as of the last `acquire`. The relay
    /// then uses that method for every renewal.
    fn allows_early_takeover(&self) -> bool {
        false
    }

    /// Like `renew`, but also stores a promise: no send is in flight later than `window` from now, unless the relay renews
    /// again. After that time, another relay may take the lease if this one appears to have exited. The source must never
    /// shorten a stored window, and must not allow early takeover of a term that has stored none.
    fn renew_with_window(&self, _window: Duration) -> impl Future<Output = Result<Duration, SourceError>> + Send {
        self.renew()
    }

    /// Waits for ready events and claims at least one. For each key, the claim is a prefix of its unsettled events.
    /// Must be cancel-safe: a dropped call claims nothing.
    fn claim(&self, limit: ClaimLimit) -> impl Future<Output = Result<Claim, SourceError>> + Send;

    /// Records verdicts atomically and idempotently, fenced by the lease's epoch.
    ///
    /// The verdicts must apply to every claim that completes after this future is first polled, even before they are
    /// persisted, so that nothing overtakes a failed event. `sent` is an upper bound on when the events were passed to
    /// the sink, and is used for tracing events.
    ///
    /// # Errors
    /// `LeaseLost` means that nothing was recorded.
    fn settle(&self, settlements: &[Settlement], sent: Instant)
    -> impl Future<Output = Result<(), SourceError>> + Send;

    /// Reports slow keys, whose claimed events have long been queued behind each other. Returns the keys that the source
    /// parks: it stores their queues, and hands them out in small parts from now on, so that other keys can continue.
    /// Before it claims again, the relay releases all but the first claimed event of each. The default parks nothing.
    fn park(&self, _slow: &[u64]) -> Vec<u64> {
        Vec::new()
    }

    /// Whether an operator has paused the stream, as of the last `acquire` or `renew`. The relay then keeps the lease,
    /// but claims nothing.
    fn is_paused(&self) -> bool {
        false
    }

    /// Sets or clears the error that keeps this relay from sending. The next `renew` persists it for operators to see.
    fn trouble(&self, _: Option<&str>) {}

    /// The source's measurements. An implementation returns the same meter on every call. The default measures nothing.
    fn meter(&self) -> Arc<SourceMeter> {
        Arc::default()
    }

    /// Persists all verdicts and turns the undecided events before them into held rows. [`release`](Source::release)
    /// does the same, but then releases the lease even if the write failed.
    fn write_down(&self) -> impl Future<Output = Result<(), SourceError>> + Send {
        async { Ok(()) }
    }

    /// Releases the lease, so that another relay can take over immediately. Safe to call without a lease.
    fn release(&self) -> impl Future<Output = Result<(), SourceError>> + Send;
}

/// The maximum size of a claim.
#[derive(Clone, Copy, Debug)]
pub struct ClaimLimit {
    /// Maximum number of events.
    pub events_max: usize,
    /// Maximum total bytes. A larger event is claimed on its own.
    pub bytes_max: usize,
}

/// Events claimed from a source, oldest first within each key.
#[derive(Clone, Debug, Default)]
pub struct Claim {
    /// The claimed events. Never empty.
    pub events: Vec<Claimed>,
}

/// An event that a relay has claimed and not yet settled.
#[derive(Clone, Debug)]
pub struct Claimed {
    /// The source's handle for the event, unique within a lease term. Passed back in the [`Settlement`].
    pub ticket: u64,
    /// The event as the application wrote it.
    pub event: Event,
    /// Failed attempts before this claim. Only a sink response about this specific event counts as an attempt.
    pub attempts: u32,
    /// Total backoff between those attempts; see [`Retry::failing_max`](crate::Retry::failing_max).
    pub failing: Duration,
    /// Consecutive relay crashes while this event was the only one in flight.
    pub crashes: u32,
    /// Set if the event is dead and this claim is for its dead letter.
    pub letter: Option<Letter>,
    /// Whether this is an additional delivery, such as a replay requested by an operator. A replay is marked in the
    /// message.
    pub replay: bool,
    /// Whether the event was scheduled for later, so that its age does not measure delivery latency.
    pub delayed: bool,
}

/// The failure details that a dead letter carries.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Letter {
    /// The error stored for the dead event.
    pub reason: Arc<str>,
    /// The dead event's failed attempts.
    pub attempts: u32,
}

/// A verdict on one claimed event.
#[derive(Clone, Debug, PartialEq)]
pub struct Settlement {
    /// The event's [`Claimed::ticket`].
    pub ticket: u64,
    /// The outcome to record.
    pub verdict: Verdict,
}

/// The outcome of a claimed event.
#[derive(Clone, Debug, PartialEq)]
pub enum Verdict {
    /// The sink acknowledged the event, or a route ignored it.
    Published,
    /// The event failed and is to be retried.
    Retry {
        /// The backoff, counted from the database's current time.
        after: Duration,
        /// Failed attempts, including this failure if it costs one.
        attempts: u32,
        /// The sink's error message.
        error: Arc<str>,
    },
    /// The event failed permanently. Only an operator can have it sent again.
    Dead {
        /// Failed attempts. A routing error does not count as one.
        attempts: u32,
        /// The sink's error message, or why the event could not be sent.
        error: Arc<str>,
    },
    /// The event was not sent or got no result, and can be claimed again. Costs no attempt.
    Release,
}

/// A failed source operation.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct SourceError {
    /// Determines how the relay reacts.
    pub kind: SourceErrorKind,
    /// The problem, the affected object and how to fix it.
    pub message: String,
    /// The underlying driver error, if any.
    #[source]
    pub source: Option<Box<dyn std::error::Error + Send + Sync>>,
}

/// The class of a source error, which determines how the relay reacts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SourceErrorKind {
    /// Another relay owns the shard. The relay stops sending and stands by.
    LeaseLost,
    /// The database is unreachable or the outcome is unknown. The relay backs off and acquires the lease again. A
    /// failed renewal is first retried while the lease is valid.
    Unavailable,
    /// The connection that this lease term depends on is gone, so renewing cannot help. The relay backs off and
    /// acquires the lease again.
    Disconnected,
    /// An operator must fix the problem, such as a missing schema, missing privileges or the wrong cluster. The relay
    /// stops with this error.
    Refused,
}

impl SourceError {
    /// Creates an error without an underlying cause.
    pub fn new(kind: SourceErrorKind, message: impl Into<String>) -> SourceError {
        SourceError { kind, message: message.into(), source: None }
    }

    /// Attaches the underlying cause.
    pub fn caused_by(mut self, source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> SourceError {
        self.source = Some(source.into());
        self
    }

    /// The message without its hint.
    pub fn problem(&self) -> &str {
        split_hint(&self.message).0
    }

    /// The part of the message that says how to fix the problem, if it has one.
    pub fn hint(&self) -> Option<&str> {
        split_hint(&self.message).1
    }

    /// Creates a `LeaseLost` error.
    pub fn lease_lost() -> SourceError {
        SourceError::new(SourceErrorKind::LeaseLost, "another relay owns the lease")
    }
}

/// Splits an error's text into the problem and its hint. The released error types, and stored errors, have one text for both.
pub fn split_hint(message: &str) -> (&str, Option<&str>) {
    match message.split_once("; hint: ") {
        Some((problem, hint)) => (problem, Some(hint)),
        None => (message, None),
    }
}
