//! The WAL source: reads committed inserts and logical messages from a replication slot, one slot per stream.
//!
//! The slot may pass an event only once it is published, or once `wal_event` has a full copy. That table is an outbox
//! like any other, so leases, held events, retention and admin operations are those of the table source.
//!
//! An event's path: `start` carries out a `plan`, `receiver` collects the messages of `pgoutput`, `decode` makes events
//! of them, `pump` hands those to the engine, and `store` records the `position` and writes the `copies`.
//! Against gaps: `slot`, `standbys` and `replaced` check the slots. `tracker` compares the `publication`, its `members`
//! and the table's `keys` with a `baseline`. `reread` audits or saves a slot, and `scan` reads the existing rows.
//! The commands are in `admin`, and only they use `unsent`.

pub(super) mod admin;
pub(super) mod baseline;
pub(super) mod copies;
pub(super) mod decode;
pub(super) mod keys;
mod members;
mod pgoutput;
pub(super) mod plan;
mod position;
pub(super) mod publication;
mod pump;
mod receiver;
mod replaced;
mod reread;
pub(super) mod scan;
pub(super) mod slot;
pub(super) mod standbys;
mod start;
mod store;
pub(super) mod tracker;
pub(super) mod unsent;

pub(super) use pump::Pump;

use super::mapping::Mapping;
use super::state::lease::Lease;
use crate::config::SourceConfig;
use copies::Copies;
use position::Position;
use postbox_db::internal::sql::Connection;
use postbox_engine::{ClaimLimit, SourceError};
use std::sync::Arc;
use tracker::Tracker;

/// What the parts of one lease term share. A term lasts from acquiring the stream's lease until losing or releasing it.
pub(super) struct Context {
    /// The mapping of `wal_event`.
    pub(super) copies: Arc<Mapping>,
    pub(super) config: Arc<SourceConfig>,
    pub(super) lease: Arc<Lease>,
    pub(super) writing: Arc<Connection>,
    pub(super) reading: Arc<Connection>,
    pub(super) event_bytes_max: i64,
    /// The most to decode at a time. While a term starts, its lease is renewed only between such pages.
    pub(super) page_limit: ClaimLimit,
}

impl Context {
    /// Runs statements in one transaction that is fenced by the lease, and optionally moves the checkpoint. The commit is
    /// durable, and so is every earlier write of this lease term.
    async fn write(
        &self,
        action: &'static str,
        checkpoint: Option<Position>,
        mut statements: Vec<String>,
    ) -> Result<(), SourceError> {
        statements.push("SET LOCAL synchronous_commit = on".into());
        self.write_progress(action, checkpoint, false, statements).await
    }

    /// Like `write`, but a server crash may undo it. `has_settled` tells that events were published or became held.
    async fn write_progress(
        &self,
        action: &'static str,
        checkpoint: Option<Position>,
        has_settled: bool,
        mut statements: Vec<String>,
    ) -> Result<(), SourceError> {
        if checkpoint.is_some() {
            statements.push(slot::sign_checkpoint(&self.copies, &self.config.stream));
        }

        // A column that must keep its value is assigned to itself.
        let checkpoint = checkpoint.map_or("checkpoint".into(), |position| format!("'{position}'"));
        let settled_at = if has_settled { self.copies.dialect.now() } else { "settled_at" };
        let assignments = format!("checkpoint = {checkpoint}, settled_at = {settled_at}");
        self.lease.write(&self.writing, action, &assignments, statements).await
    }

    /// The statement that stores a tracker's baseline, which is the last state of the catalog in which no insert could
    /// be missing. `None` if the tracker has a problem, because the last safe baseline must then stay.
    fn store_baseline(&self, tracker: &Tracker) -> Option<String> {
        tracker.problem.is_none().then(|| self.lease.store_baseline(&tracker.baseline))
    }

    /// The statement that keeps the stream stopped until `postbox recover`.
    fn store_problem(&self, problem: &str) -> String {
        self.update_slot(&format!("problem = {}", self.copies.stored(problem)))
    }

    /// The stream's rows in `wal_event`.
    fn stream_copies(&self) -> Copies<'_> {
        Copies { mapping: &self.copies, stream: &self.config.stream }
    }

    /// The statement that changes the stream's row in `wal_slot`.
    fn update_slot(&self, assignments: &str) -> String {
        slot::update(&self.copies, &self.config.stream, assignments)
    }
}
