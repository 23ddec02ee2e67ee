//! The one interface through which commands and monitoring reach any source.

use super::pause::{Pause, PauseChange};
use super::search::{Filter, SearchIndex};
use super::types::{
    Activity, Attempt, Migrated, Preview, Resend, Roles, RoutingSample, SlotStatus, StreamStatus, Trace,
};
use super::{DueTimes, Finding};
use crate::admin::acts::{Act, Counts, Done, Listed, Record, Selection, Shown};
use crate::admin::destinations::StoredDestinations;
use crate::admin::erasure::{Erased, Erasure};
use crate::admin::history::{Archive, ArchiveRequest};
use crate::admin::leases::{HeldLease, LeaseReport};
use crate::admin::scan::{Scanned, Visit};
use crate::admin::schedules::{ScheduleChange, ScheduleStatus};
use crate::error::refused;
use async_trait::async_trait;
use postbox::schema::Part;
use postbox_engine::SourceError;
use std::time::Duration;

/// Receives the number of events processed so far.
pub type Progress<'a> = &'a mut (dyn FnMut(u64) + Send);
/// Receives messages for the operator while a task is waiting.
pub type StatusUpdates<'a> = &'a mut (dyn FnMut(&str) + Send);

/// Inspects and changes one outbox, whether or not a relay is running.
///
/// A source implements `name`, `status` and `check`, and whichever other methods it supports. The rest fail with "not
/// supported by this source". Implementations must not block the async runtime.
///
/// # Errors
/// An error of kind `Refused` needs an operator. After any other error, the outcome of a change is unknown.
///
/// ```
/// # use postbox_db::internal as postbox_sources;
/// use postbox_engine::SourceError;
/// use postbox_sources::admin::{Admin, Finding, StreamStatus};
///
/// struct Minimal;
///
/// #[async_trait::async_trait]
/// impl Admin for Minimal {
///     fn name(&self) -> &'static str {
///         "minimal"
///     }
///     async fn status(&self) -> Result<Vec<StreamStatus>, SourceError> {
///         Ok(Vec::new())
///     }
///     async fn check(&self) -> Vec<Finding> {
///         Vec::new()
///     }
/// }
///
/// # #[tokio::main] async fn main() {
/// let error = Minimal.rebase().await.unwrap_err();
/// assert_eq!(error.message, "rebase is not supported by this source (minimal)");
/// # }
/// ```
#[async_trait]
#[allow(unused_variables, reason = "the default methods ignore their parameters")]
pub trait Admin: Send + Sync {
    /// The kind of source, for messages.
    fn name(&self) -> &'static str;

    /// One row for each shard of each stream that a relay has ever served.
    async fn status(&self) -> Result<Vec<StreamStatus>, SourceError>;

    /// Tests everything that a relay needs from the database. Changes nothing.
    async fn check(&self) -> Vec<Finding>;

    /// [`Admin::status`] for a running relay, which polls it. May skip checks that the relay makes itself.
    async fn poll_status(&self) -> Result<Vec<StreamStatus>, SourceError> {
        self.status().await
    }

    /// One row for each stream that reads a replication slot.
    async fn slots(&self) -> Result<Vec<SlotStatus>, SourceError> {
        Ok(Vec::new())
    }

    /// Why the last relay of each shard could not deliver, where it has said so.
    #[doc(hidden)]
    async fn lease_errors(&self) -> Result<Vec<LeaseReport>, SourceError> {
        Ok(Vec::new())
    }

    /// The leases that relays hold now, if the source reports them.
    #[doc(hidden)]
    async fn held_leases(&self) -> Result<Vec<HeldLease>, SourceError> {
        Ok(Vec::new())
    }

    /// Visits every event in the selection's period that the stream counts as published.
    #[doc(hidden)]
    async fn scan(&self, stream: &str, selection: &Selection, visit: Visit<'_>) -> Result<Scanned, SourceError> {
        Ok(Scanned::blind(&format!("this source ({}) keeps no record of published events", self.name())))
    }

    /// Those of these row ids of postbox's own outbox whose events the stream does not count as published.
    #[doc(hidden)]
    async fn unpublished(&self, stream: &str, ids: &[i64]) -> Result<Vec<i64>, SourceError> {
        Err(unsupported("reading past events", self.name()))
    }

    /// Opens the files to which retention has copied expired events.
    #[doc(hidden)]
    async fn archive(&self, request: ArchiveRequest) -> Result<Archive, SourceError> {
        Err(unsupported("reading the archive in order", self.name()))
    }

    /// For a source that cannot count its unread events: the stream's stored position in the log, and the log's end.
    #[doc(hidden)]
    async fn log_positions(&self, stream: &str) -> Result<Option<(u64, u64)>, SourceError> {
        Ok(None)
    }

    /// Whether the stream has ever run with a configured sink other than stdout. Only the databases that can have a
    /// receive queue answer this.
    #[doc(hidden)]
    async fn has_sink(&self, stream: &str) -> Result<bool, SourceError> {
        Err(unsupported("reading a stream's sink", self.name()))
    }

    /// Reads the document in which the stream remembers its sinks and routes.
    #[doc(hidden)]
    async fn destinations(&self, stream: &str) -> Result<StoredDestinations, SourceError> {
        Ok(StoredDestinations::Absent)
    }

    /// Replaces that document if it is still `old`. After `false`, the caller reads it again.
    #[doc(hidden)]
    async fn replace_destinations(&self, stream: &str, old: &str, new: &str) -> Result<bool, SourceError> {
        Err(unsupported("storing destinations", self.name()))
    }

    /// Deletes what postbox stores of one aggregate, or only counts it. Safe to repeat.
    #[doc(hidden)]
    async fn erase(&self, erasure: &Erasure) -> Result<Erased, SourceError> {
        Err(unsupported("erase", self.name()))
    }

    /// The first problem that keeps every relay from working, if there is one.
    async fn blocking_problem(&self) -> Option<Finding> {
        self.check().await.into_iter().find(|finding| !finding.is_ok())
    }

    /// Like [`Admin::check`], for what only one stream needs, whether or not it has run.
    async fn check_stream(&self, stream: &str) -> Result<Vec<Finding>, SourceError> {
        Ok(Vec::new())
    }

    /// The distinct routing attributes of the stream's failed events, followed by those of the newest events.
    async fn routing_samples(&self, stream: &str) -> Result<Vec<RoutingSample>, SourceError> {
        Ok(Vec::new())
    }

    /// The stream's next event, if the source maps a table whose layout the operator should check.
    async fn preview(&self, stream: &str) -> Result<Option<Preview>, SourceError> {
        Ok(None)
    }

    /// The UUID of the event whose row has this id, whether or not the row exists. `None` if the source's ids are
    /// UUIDs.
    async fn event_uuid(&self, original_id: &str) -> Result<Option<uuid::Uuid>, SourceError> {
        Ok(None)
    }

    /// A warning to show before the first migration.
    async fn install_warning(&self) -> Option<String> {
        None
    }

    /// An event's state in each stream. Empty if the outbox does not have the event.
    async fn trace(&self, event_id: &str) -> Result<Vec<Trace>, SourceError> {
        Err(unsupported("trace", self.name()))
    }

    /// The newest events of a selection, at most `limit`.
    async fn list(&self, selection: &Selection, limit: usize) -> Result<Vec<Listed>, SourceError> {
        self.list_where(selection, &Filter::default(), limit).await
    }

    /// Like [`Admin::list`], for the events that also match `filter`. Sources implement this method.
    async fn list_where(
        &self,
        selection: &Selection,
        filter: &Filter,
        limit: usize,
    ) -> Result<Vec<Listed>, SourceError> {
        Err(unsupported("listing events", self.name()))
    }

    /// When these delayed events are due. An event without a due time is left out.
    #[doc(hidden)]
    async fn due_times(&self, events: &[uuid::Uuid]) -> Result<DueTimes, SourceError> {
        Ok(DueTimes::new())
    }

    /// When a failed event is attempted again, for each stream in which it has the state `retry`.
    #[doc(hidden)]
    async fn next_attempts(&self, event_id: &str) -> Result<DueTimes, SourceError> {
        Ok(DueTimes::new())
    }

    /// An event's recent failures in all streams. Empty if the event never failed, or the schema keeps no history.
    async fn attempts(&self, event_id: &str) -> Result<Vec<Attempt>, SourceError> {
        Ok(Vec::new())
    }

    /// The search indexes that exist and are usable.
    async fn indexes(&self) -> Result<Vec<SearchIndex>, SourceError> {
        Err(unsupported("a search index", self.name()))
    }

    /// Creates a search index or, if `exists` is false, drops it. Safe to repeat. Needs the privileges of the tables'
    /// owner.
    async fn set_index(&self, index: &SearchIndex, exists: bool) -> Result<(), SourceError> {
        Err(unsupported("a search index", self.name()))
    }

    /// The progress since the query that returned `position`. Without a position, only returns the current one. `None`
    /// if the source keeps no record of its progress over time.
    async fn activity(&self, position: Option<i64>) -> Result<Option<Activity>, SourceError> {
        Ok(None)
    }

    /// The streams that an operator has paused.
    async fn pauses(&self) -> Result<Vec<Pause>, SourceError> {
        Ok(Vec::new())
    }

    /// Pauses or resumes a stream that has run before. Relays notice the change at their next lease renewal. Returns
    /// the id of the record in the log of admin operations, or `None` if the stream was in that state already.
    async fn set_paused(&self, change: &PauseChange) -> Result<Option<i64>, SourceError> {
        Err(unsupported(change.verb(), self.name()))
    }

    /// The stored content of one event.
    async fn show(&self, event_id: &str) -> Result<Option<Shown>, SourceError> {
        Err(unsupported("showing an event", self.name()))
    }

    /// The newest admin operations, at most `limit`.
    async fn records(&self, limit: usize) -> Result<Vec<Record>, SourceError> {
        Err(unsupported("the log of admin operations", self.name()))
    }

    /// Counts the events in an operation's selection, by state. Changes nothing.
    async fn count(&self, act: &Act, progress: Progress<'_>) -> Result<Counts, SourceError> {
        self.count_where(act, &Filter::default(), progress).await
    }

    /// Like [`Admin::count`], for the events that also match `filter`. Sources implement this method.
    async fn count_where(&self, act: &Act, filter: &Filter, progress: Progress<'_>) -> Result<Counts, SourceError> {
        Err(unsupported(act.verb.name(), self.name()))
    }

    /// Counts the dead and discarded events of a retry that later events of their aggregate have, or may have,
    /// overtaken. `None` if the source cannot rule that out for any of them.
    #[doc(hidden)]
    async fn count_overtaken(&self, act: &Act, filter: &Filter) -> Result<Option<u64>, SourceError> {
        Ok(None)
    }

    /// Retries, discards or replays events in batches. Finished batches stay applied if a later one fails. Dropping the
    /// future does not necessarily stop the operation.
    async fn apply(&self, act: &Act, progress: Progress<'_>) -> Result<Done, SourceError> {
        self.apply_where(act, &Filter::default(), progress).await
    }

    /// Like [`Admin::apply`], for the events that also match `filter`. Sources implement this method.
    async fn apply_where(&self, act: &Act, filter: &Filter, progress: Progress<'_>) -> Result<Done, SourceError> {
        Err(unsupported(act.verb.name(), self.name()))
    }

    /// Writes one event in its own transaction.
    async fn publish(&self, event: &postbox::Event) -> Result<(), SourceError> {
        Err(unsupported("publish", self.name()))
    }

    /// The stored schedules, by name. Only postbox's own outbox on PostgreSQL and MySQL has any.
    #[doc(hidden)]
    async fn schedules(&self) -> Result<Vec<ScheduleStatus>, SourceError> {
        Ok(Vec::new())
    }

    #[doc(hidden)]
    async fn change_schedule(&self, change: ScheduleChange<'_>) -> Result<(), SourceError> {
        Err(unsupported("a schedule", self.name()))
    }

    /// For each stream that has published the event, the time from its write to that record.
    /// The monitor's heartbeat uses this to time its own test event.
    async fn latencies(&self, event_id: &str) -> Result<Vec<(String, Duration)>, SourceError> {
        Err(unsupported("the heartbeat", self.name()))
    }

    /// Creates or upgrades a schema part: `outbox`, `inbox`, `queue`, `requests` or `audit`. Safe to repeat and to run
    /// concurrently.
    async fn migrate(&self, part: &str) -> Result<Migrated, SourceError> {
        Err(unsupported("migrate", self.name()))
    }

    /// Stores the retention period, unless [`Admin::migrate`] does. Returns whether it has changed.
    #[doc(hidden)]
    async fn store_retention(&self, period: Duration) -> Result<bool, SourceError> {
        Ok(false)
    }

    /// Lets relays without an archive remove expired events, although another relay has had one.
    #[doc(hidden)]
    async fn stop_archiving(&self) -> Result<(), SourceError> {
        Ok(())
    }

    /// The SQL that [`Admin::migrate`] would run on an empty database.
    fn migrate_script(&self, part: &str) -> Result<String, SourceError> {
        Err(unsupported("printing migrations", self.name()))
    }

    /// Like [`Admin::migrate_script`], for a database that has version `installed` of the part. MySQL and SQLite need
    /// it, because their scripts cannot skip the applied versions by themselves. On PostgreSQL, it is only shorter.
    fn upgrade_script(&self, part: &str, installed: i32) -> Result<String, SourceError> {
        Err(unsupported("printing an upgrade", self.name()))
    }

    /// The least grants that the users of a schema part need.
    fn roles_script(&self, part: &str, roles: &Roles) -> Result<String, SourceError> {
        Err(unsupported("granting roles", self.name()))
    }

    /// Recreates dropped tables, and undoes changes that would make relays skip events. Returns one line per change.
    /// Needs the privileges of the tables' owner, and changes nothing if it fails.
    async fn repair(&self) -> Result<Vec<String>, SourceError> {
        Err(unsupported("repair", self.name()))
    }

    /// Resumes an outbox after a restore, copy or blue/green switch. Returns the number of pending events, or `None` if
    /// no rebase was needed. Needs the privileges of the tables' owner.
    /// These invalidate the transaction ids on which PostgreSQL's cursors rely.
    async fn rebase(&self) -> Result<Option<u64>, SourceError> {
        Err(unsupported("rebase", self.name()))
    }

    /// Describes what [`Admin::recover`] would do, and which events it cannot recover. `None` if the stream has not
    /// lost its position. Changes nothing.
    async fn plan_recovery(&self, stream: &str, resend: Resend) -> Result<Option<String>, SourceError> {
        Err(unsupported("recover", self.name()))
    }

    /// Restarts a stream whose position in a change log is lost. Refuses a stream that has not lost its position.
    async fn recover(&self, stream: &str, resend: Resend) -> Result<(), SourceError> {
        Err(unsupported("recover", self.name()))
    }

    /// Changes a stream's number of shards, and returns the previous number. Relays and writers may keep running.
    /// Refuses an unknown stream, and a backlog that is too large for the new number.
    async fn reshard(&self, stream: &str, shards: u16, updates: StatusUpdates<'_>) -> Result<u16, SourceError> {
        Err(unsupported("resharding", self.name()))
    }

    /// Deletes a stream's leases and progress, and returns 0. If the stream holds events that were never sent, it
    /// changes nothing and returns their number.
    async fn retire(&self, stream: &str) -> Result<u64, SourceError> {
        Err(unsupported("retire", self.name()))
    }
}

/// The error of a method that a source does not implement.
pub fn unsupported(task: &str, source: &str) -> SourceError {
    refused(format!("{task} is not supported by this source ({source})"))
}

/// Finds a schema part by its name.
pub fn find_part(parts: &'static [Part], name: &str) -> Result<&'static Part, SourceError> {
    parts.iter().find(|part| part.name == name).ok_or_else(|| {
        let names: Vec<&str> = parts.iter().map(|part| part.name).collect();
        refused(format!("unknown schema part {name}; hint: use one of {}", names.join(", ")))
    })
}
