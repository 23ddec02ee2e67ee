//! What operators can ask of a source: the [`Admin`] interface and its results. The engine does not use this module.

pub(crate) mod acts;
#[cfg(feature = "postgres")]
pub(crate) mod copies;
pub(crate) mod history;
pub(crate) mod inbox;
pub(crate) mod progress;
pub(crate) mod sample;

pub use postbox_db::internal::admin::{
    Activity, Admin, Attempt, ErrorMatch, Filter, Finding, Migrated, Pause, PauseChange, Preview, Progress, Resend,
    Roles, RoutingSample, SearchIndex, SlotStatus, StatusUpdates, StreamActivity, StreamStatus, Trace,
};

/// The result of one check, whose success is described by a text.
#[cfg(any(feature = "dynamodb", feature = "mongodb"))]
pub(crate) fn finding(result: Result<String, postbox_engine::SourceError>) -> Finding {
    match result {
        Ok(what) => Finding::passed(what),
        Err(error) => Finding { remedy: error.hint().map(Into::into), ..Finding::failed(error.problem().into()) },
    }
}
