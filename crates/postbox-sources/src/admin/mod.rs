//! What operators can ask of a source: the [`Admin`] interface and its results. The engine does not use this module.

pub(crate) mod acts;
#[cfg(feature = "postgres")]
pub(crate) mod copies;
pub(crate) mod destinations;
#[allow(missing_docs, reason = "only `internal` exports it")]
pub(crate) mod erasure;
pub(crate) mod history;
pub(crate) mod inbox;
mod interface;
pub(crate) mod leases;
pub(crate) mod pause;
pub(crate) mod progress;
pub(crate) mod sample;
pub(crate) mod scan;
pub(crate) mod search;
mod types;

pub use history::Attempt;
pub(crate) use interface::find_part;
#[cfg(any(feature = "dynamodb", feature = "mongodb"))]
pub(crate) use interface::unsupported;
pub use interface::{Admin, Progress, StatusUpdates};
pub use pause::{Pause, PauseChange};
pub use search::{ErrorMatch, Filter, SearchIndex};
pub use types::{
    Activity, Finding, Migrated, Preview, Resend, Roles, RoutingSample, SlotStatus, StreamActivity, StreamStatus, Trace,
};

/// The result of one check, whose success is described by a text.
#[cfg(any(feature = "dynamodb", feature = "mongodb"))]
pub(crate) fn finding(result: Result<String, postbox_engine::SourceError>) -> Finding {
    match result {
        Ok(what) => Finding { ok: true, what, remedy: None },
        Err(error) => Finding { ok: false, what: error.problem().into(), remedy: error.hint().map(Into::into) },
    }
}

/// Microseconds since the Unix epoch, in RFC 3339 format.
pub(crate) fn rfc3339(micros: i64) -> String {
    jiff::Timestamp::from_microsecond(micros).map(|time| format!("{time:.6}")).unwrap_or_default()
}
