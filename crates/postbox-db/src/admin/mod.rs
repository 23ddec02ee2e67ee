//! What operators can ask of a source or a queue: the [`Admin`] interface and its results. The engine does not use this
//! module.

pub mod acts;
pub mod attempts;
pub mod destinations;
pub mod erasure;
mod finding;
pub mod history;
mod interface;
pub mod leases;
pub mod pause;
pub mod scan;
pub mod schedules;
pub mod search;
mod types;

pub use finding::Finding;
pub use interface::{Admin, Progress, StatusUpdates, find_part, unsupported};
pub use pause::{Pause, PauseChange};
pub use search::{ErrorMatch, Filter, SearchIndex};
pub use types::{
    Activity, Attempt, Migrated, Preview, Resend, Roles, RoutingSample, SlotStatus, StreamActivity, StreamStatus, Trace,
};

/// The two ways to end the wait of a copy's relays and workers. It has a placeholder, so that nobody deletes a
/// database's events by pasting it.
pub const COPY_HINT: &str = "if this database replaces the original, run `postbox rebase`; if it is for staging, \
     delete all its events with `postbox reset-copy DATABASE`, where DATABASE is its name";

/// Times in RFC 3339 format, by event id or by the name of a stream.
pub type DueTimes = std::collections::HashMap<String, String>;

/// Microseconds since the Unix epoch, in RFC 3339 format.
pub fn rfc3339(micros: i64) -> String {
    jiff::Timestamp::from_microsecond(micros).map(|time| format!("{time:.6}")).unwrap_or_default()
}
