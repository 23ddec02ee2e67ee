//! What several sources share.
//!
//! `lease` is the shell of every source with one shard, and `capture` builds on it for those that read a change log. The
//! other modules are rules and formats that must be the same on every database.

#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub(crate) mod archive;
#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub(crate) mod blockers;
pub(crate) mod boxed;
#[allow(missing_docs, reason = "only `internal` exports it")]
pub(crate) mod capture;
pub(crate) mod crashes;
#[cfg(feature = "postgres")]
pub(crate) mod field_names;
#[cfg(feature = "postgres")]
pub(crate) mod id_header;
#[allow(missing_docs, reason = "only `internal` exports it")]
pub(crate) mod lease;
pub(crate) mod orphans;
#[cfg(feature = "postgres")]
pub(crate) mod presence;
#[cfg(feature = "postgres")]
pub(crate) mod probe;
#[cfg(feature = "postgres")]
pub(crate) mod schedules;
pub(crate) mod size_limit;
pub(crate) mod source;
pub(crate) mod timers;
