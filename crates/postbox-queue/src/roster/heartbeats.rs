//! What follows from the workers' heartbeats: whether a worker runs, and whether its list of types may filter events.

use std::time::Duration;

/// Heartbeats come every second. A worker is silent after this long without one. A worker with one connection sends none
/// while its handler runs, so one that holds a lease also gets its handlers' time limit.
pub const SILENCE_MAX: Duration = Duration::from_secs(15);
/// With [`Unlisted::IgnoreWhileWorkersRun`], the roster's guard requires a heartbeat that is at most this old.
pub(crate) const HEARTBEAT_AGE_MAX: Duration = Duration::from_secs(3);

/// What becomes of an event whose type the consumer does not list, and that is not new.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) enum Unlisted {
    /// No worker declares the consumer's types.
    #[default]
    Ignore,
    /// No worker with a list runs, or one without a list does.
    Queue,
    /// Workers with a list run.
    IgnoreWhileWorkersRun,
}
