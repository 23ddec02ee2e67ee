//! Acquires and keeps a stream's lease in the side tables, for a polled table and for the WAL. Losing either connection
//! ends the lease term, because after a failover the same keys can belong to other rows.
//!
//! The side tables are postbox's `table_*` tables. A lease term is one relay's unbroken hold on the lease, and a
//! standby is a relay that waits for the lease. A mapping says which column of the source table holds which event
//! field.

use super::definition::{Table, TableKind};
use super::maintenance::Maintenance;
use super::mapping::Mapping;
use super::rows::{Detail, Fetcher};
use super::state::lease::{self, Candidate, Stored};
use super::state::restore::{self, Adopter, HighestKey};
use super::state::{rehearsal, retention, schema, start};
use crate::config::SourceConfig;
use crate::shared::crashes;
use crate::shared::lease::{Attempt, Holder, Lease, LeaseStore, RETRY_PAUSE, Renewal};
use async_trait::async_trait;
use postbox_db::internal::sql::{Connection, Purpose};
use postbox_engine::{Crashes, SourceError};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Mutex;

/// One relay's access to a stream's lease, across all of its lease terms.
pub(crate) struct TableLeases {
    table: Arc<Table>,
    highest_key: HighestKey,
    /// Whether the connection for the lease holds this relay's advisory lock. A standby takes over early if it finds
    /// that lock free, because the holder has then disconnected.
    early_takeover: AtomicBool,
    /// What a standby keeps between its attempts.
    standby: Mutex<Option<(Connection, Arc<Mapping>)>>,
    /// What the search for dead events keeps between its calls.
    watch: Mutex<Option<(Connection, Maintenance)>>,
}

/// An acquired lease, with the connections and the mapping of its term.
pub(crate) struct TableLease {
    pub(super) mapping: Arc<Mapping>,
    pub(super) config: Arc<SourceConfig>,
    /// Every write goes through this, so that it fails once the lease is lost.
    pub(super) fence: Arc<lease::Lease>,
    /// The lease's row when the term began.
    pub(super) stored: Stored,
    /// Writes the lease and the results, so that a slow read delays neither.
    pub(super) writing: Arc<Connection>,
    pub(super) reading: Arc<Connection>,
}

impl TableLeases {
    pub(super) fn new(table: Arc<Table>, highest_key: HighestKey) -> TableLeases {
        TableLeases {
            table,
            highest_key,
            early_takeover: AtomicBool::new(false),
            standby: Mutex::default(),
            watch: Mutex::default(),
        }
    }

    /// Takes the connection that a standby has kept, or opens one. A new connection also maps the table, and takes this
    /// relay's advisory lock if early takeover is supported.
    async fn connect(&self, holder: &Holder) -> Result<(Connection, Arc<Mapping>), SourceError> {
        if let Some(kept) = self.standby.lock().await.take() {
            return Ok(kept);
        }

        let connection = self.table.connect(Purpose::Relay).await?;
        let mapping = schema::open(&connection, &self.table).await?;
        retention::announce(&connection, &self.table, holder.config.retention).await?;

        let is_announced = lease::announce(&connection, &self.table, &holder.id).await?;
        self.early_takeover.store(is_announced, Relaxed);
        Ok((connection, mapping))
    }

    /// Ends an attempt without the lease, and keeps the connection for the next one.
    async fn stand_by(
        &self,
        kept: (Connection, Arc<Mapping>),
        wait: Duration,
    ) -> Result<Attempt<TableLease>, SourceError> {
        *self.standby.lock().await = Some(kept);
        Ok(Attempt::Wait(wait))
    }

    /// Maps and verifies the table. In a restored database, new rows first get a namespace of their own.
    async fn map_for_term(
        &self,
        holder: &Holder,
        connection: &Connection,
        stored: &Stored,
    ) -> Result<Arc<Mapping>, SourceError> {
        loop {
            let mapping = schema::open(connection, &self.table).await?;
            let candidate = Candidate::new(holder, connection, &mapping);
            reported(&candidate, verify(connection, &mapping, stored).await).await?;

            let adopt = restore::adopt(connection, &mapping, self.highest_key, Adopter::Relay(&stored.stream));
            let is_outdated = reported(&candidate, Box::pin(adopt).await).await?;
            if !is_outdated {
                return Ok(mapping);
            }
        }
    }

    /// Reads the stream's lease row, and creates it for a new stream.
    async fn find_or_register(&self, candidate: &Candidate<'_>) -> Result<Option<Stored>, SourceError> {
        if let Some(stored) = reported(candidate, candidate.find().await).await? {
            return Ok(Some(stored));
        }

        let start = match candidate.config.begin {
            Some(age) if self.table.kind == TableKind::EventStore => {
                start::start_position(candidate.connection, candidate.mapping, age).await?
            }
            _ => None,
        };
        candidate.register(start).await?;
        candidate.find().await
    }
}

#[async_trait]
impl LeaseStore for TableLeases {
    type Lease = TableLease;

    async fn try_acquire(
        &self,
        holder: &Holder,
        previous: Option<Arc<TableLease>>,
    ) -> Result<Attempt<TableLease>, SourceError> {
        let config = &holder.config;

        // Until the new connection has the advisory lock, the old one keeps this relay from looking as if it had crashed.
        let previous = previous.map(|lease| lease.writing.clone());
        let (connection, mapping) = self.connect(holder).await?;
        drop(previous);

        let candidate = Candidate::new(holder, &connection, &mapping);
        if self.allows_early_takeover() {
            // If the holder has disconnected, this moves the lease's expiry to the end of the holder's send window.
            candidate.shorten().await?;
        }

        let Some(stored) = self.find_or_register(&candidate).await? else {
            return self.stand_by((connection, mapping), RETRY_PAUSE).await;
        };
        if let Some(remaining) = candidate.must_wait(&stored) {
            holder.set_may_hold_lease(false);
            return self.stand_by((connection, mapping), remaining).await;
        }

        // With `halts`, no relay may run the stream while it has a dead event. A standby can get here before it has
        // noticed the halt.
        if config.halts && has_dead_event(&connection, &self.table, &config.stream).await? {
            return self.stand_by((connection, mapping), RETRY_PAUSE).await;
        }

        // Map the table again, after reading the lease row. `postbox rebase` changes the derived event ids. A rebase
        // then either shows in this mapping, or makes taking the lease fail.
        let mapping = Box::pin(self.map_for_term(holder, &connection, &stored)).await?;
        let candidate = Candidate::new(holder, &connection, &mapping);

        let reading = self.table.connect(Purpose::Relay).await?;
        // Set before the write, because the write can succeed without a reply, and the lease must then be released.
        holder.set_may_hold_lease(true);
        let Some((fence, stored)) = candidate.take(&stored).await? else {
            return self.stand_by((connection, mapping), RETRY_PAUSE).await;
        };

        Ok(Attempt::Acquired(TableLease {
            mapping,
            config: config.clone(),
            fence: Arc::new(fence),
            stored,
            writing: Arc::new(connection),
            reading: Arc::new(reading),
        }))
    }

    async fn release(
        &self,
        holder: &Holder,
        lease: Option<&TableLease>,
        error: Option<&str>,
    ) -> Result<(), SourceError> {
        match lease.filter(|lease| !lease.writing.is_closed()) {
            Some(TableLease { writing, mapping, .. }) => {
                lease::release(writing, &self.table, &holder.id, &mapping.stored_optional(error)).await
            }
            None => {
                // `error = error` keeps the stored error.
                let connection = self.table.connect(Purpose::Relay).await?;
                lease::release(&connection, &self.table, &holder.id, "error").await
            }
        }
    }

    async fn has_dead_event(&self, config: &Arc<SourceConfig>) -> Result<bool, SourceError> {
        let mut watch = self.watch.lock().await;
        let (connection, mut maintenance) = match watch.take() {
            Some(kept) => kept,
            None => {
                let connection = self.table.connect(Purpose::Relay).await?;
                let mapping = schema::open(&connection, &self.table).await?;
                (connection, Maintenance::new(mapping, config.clone()))
            }
        };

        let is_halted = has_dead_event(&connection, &self.table, &config.stream).await?;
        if is_halted {
            maintenance.discard_orphans(None).await?; // no relay holds the lease, and would do this
        }

        *watch = Some((connection, maintenance));
        Ok(is_halted)
    }

    fn allows_early_takeover(&self) -> bool {
        self.early_takeover.load(Relaxed)
    }
}

#[async_trait]
impl Lease for TableLease {
    async fn renew(&self, error: Option<&str>, send_window: Option<Duration>) -> Result<Renewal, SourceError> {
        self.fence.renew(&self.writing, &self.mapping.stored_optional(error), send_window).await
    }

    async fn is_paused(&self) -> Result<bool, SourceError> {
        lease::is_paused(&self.writing, &self.mapping.table, &self.config.stream).await
    }

    fn crashes(&self) -> Crashes {
        let history = &self.fence.crashes;
        crashes::from_columns(history.relays as i32, history.suspect.as_deref(), history.blamed as i32)
    }

    async fn store_suspect(&self, name: Option<&str>, error: Option<&str>) -> Result<(), SourceError> {
        // `name` is the only event in flight, which a crash would be blamed on. `None` clears the crash history.
        let suspect = match name {
            None => "in_flight = NULL, crashes = 0, suspect = NULL, suspect_crashes = 0".into(),
            Some(name) => format!("in_flight = {}", self.mapping.dialect.literal(name)),
        };

        let error = self.mapping.stored_optional(error);
        let assignments = format!("{suspect}, error = {error}");
        self.fence.write(&self.writing, "record the in-flight event", &assignments, Vec::new()).await
    }

    fn is_disconnected(&self) -> bool {
        self.writing.is_closed() || self.reading.is_closed()
    }
}

/// Fails unless the relay can read the table and record its results. Nothing has been sent at this point.
async fn verify(connection: &Connection, mapping: &Arc<Mapping>, stored: &Stored) -> Result<(), SourceError> {
    stored.verify(mapping)?;
    if let Some((problem, hint)) = mapping.unused_id_warning() {
        tracing::warn!(stream = %stored.stream, "{problem}; hint: {hint}");
    }

    // Both run their statements on no rows, to test the columns and the privileges. So the size limit does not matter.
    Fetcher::new(mapping.clone(), Detail::Full, 0).check(connection).await?;
    rehearsal::rehearse(connection, mapping, &[]).await.map(drop)
}

/// Stores an error with the stream, so that `postbox status` shows it.
async fn reported<T>(candidate: &Candidate<'_>, result: Result<T, SourceError>) -> Result<T, SourceError> {
    if let Err(error) = &result {
        lease::store_error(candidate, error).await;
    }
    result
}

async fn has_dead_event(connection: &Connection, table: &Table, stream: &str) -> Result<bool, SourceError> {
    // `replay = 0` selects first deliveries, so a failed replay or dead letter does not halt the stream.
    let find_dead = format!(
        "SELECT 1
         FROM {held}
         WHERE state = 'dead' AND replay = 0 AND stream = {stream}
         LIMIT 1",
        held = table.side_table("held"),
        stream = table.dialect().literal(stream),
    );
    Ok(!connection.query("check for dead events", find_dead).await?.is_empty())
}
