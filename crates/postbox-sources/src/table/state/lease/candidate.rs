//! Acquires a stream's lease: registers a new stream, decides whether to wait for another relay, and takes the lease
//! with one conditional update.
//!
//! A term is one unbroken hold on the lease, and `epoch` is its number. `Told` says what the relay is configured to
//! send to: `Place` is a real sink, `Print` is stdout by choice, and `Nothing` is no sink.

use super::fence::Lease;
use super::stored::{self, CrashHistory, Stored, remaining_sql};
use crate::config::{SourceConfig, Told};
use crate::error::sink_not_configured;
use crate::shared::lease::Holder;
use crate::table::mapping::Mapping;
use postbox_db::internal::sql::Connection;
use postbox_engine::SourceError;
use std::time::Duration;

/// One relay's view of one stream's lease.
pub(crate) struct Candidate<'a> {
    pub(crate) connection: &'a Connection,
    pub(crate) mapping: &'a Mapping,
    pub(crate) config: &'a SourceConfig,
    /// Identifies this process, because two relays may have the same name.
    pub(crate) holder: &'a str,
}

/// What a lease row records about its stream's mapping, as SQL values.
struct MappingColumns {
    /// A hash of the table and its pending condition. The column is unique, so two streams cannot share a done marker.
    marker: String,
    /// The condition for pending rows, which another stream's retention must respect.
    pending: String,
    /// 1 if the stream deletes the rows that it has published.
    deletes: u8,
    /// The event fields that have a column, and the mapping's rules, as words. Unlike the other values, not quoted.
    mapped_fields: String,
}

impl MappingColumns {
    fn new(mapping: &Mapping) -> MappingColumns {
        MappingColumns {
            marker: mapping.dialect.optional(stored::marker(mapping).as_deref()),
            pending: mapping.dialect.optional(mapping.marker().map(|marker| &*marker.pending)),
            deletes: u8::from(mapping.deletes()),
            mapped_fields: mapping.recognized_fields(),
        }
    }
}

impl<'a> Candidate<'a> {
    pub(crate) fn new(holder: &'a Holder, connection: &'a Connection, mapping: &'a Mapping) -> Candidate<'a> {
        Candidate { connection, mapping, config: &holder.config, holder: &holder.id }
    }

    /// Reads the stream's row, after checking that this relay may serve the stream. `None` if the stream is new.
    pub(crate) async fn find(&self) -> Result<Option<Stored>, SourceError> {
        let stored = stored::find(self.connection, self.mapping, &self.config.stream).await?;
        if stored.as_ref().is_some_and(|stored| stored.has_sink) && self.config.told == Told::Nothing {
            return Err(sink_not_configured(&self.config.stream));
        }
        Ok(stored)
    }

    /// Creates the stream's row, unless another relay just did. A new stream of an event store skips the positions up
    /// to `start_position`. `None` skips nothing.
    pub(crate) async fn register(&self, start_position: Option<i64>) -> Result<(), SourceError> {
        let Err(error) = self.connection.query("register the stream", self.register_sql(start_position)).await else {
            return Ok(());
        };

        // If the row exists now, another relay has registered the stream first, and the error does not matter.
        if self.connection.is_closed() || self.find().await?.is_none() {
            return Err(error);
        }
        Ok(())
    }

    fn register_sql(&self, start_position: Option<i64>) -> String {
        let dialect = self.mapping.dialect;
        let MappingColumns { marker, pending, deletes, mapped_fields } = MappingColumns::new(self.mapping);
        let start = start_position.map(|position| position.to_string());

        format!(
            "INSERT INTO {leases} (stream, source_table, marker, pending, deletes,
               mapped_fields, start_position, checkpoint)
             VALUES ({stream}, {source_table}, {marker}, {pending}, {deletes},
               '{mapped_fields}', {start_position}, {checkpoint})",
            leases = self.mapping.table.side_table("lease"),
            stream = dialect.literal(&self.config.stream),
            source_table = dialect.literal(&stored::source_table(self.mapping)),
            start_position = start.as_deref().unwrap_or("NULL"),
            checkpoint = dialect.optional(start.as_deref()),
        )
    }

    /// How long another relay still holds the lease. `None` if this relay may take it now. A relay with a sink does not
    /// wait for one without, which would take events that are meant for that sink.
    pub(crate) fn must_wait(&self, stored: &Stored) -> Option<Duration> {
        let is_own = stored.holder.as_deref() == Some(self.holder);
        if is_own || self.evicts(stored) { None } else { stored.remaining }
    }

    /// Whether this relay is the first to run the stream with a sink.
    fn evicts(&self, stored: &Stored) -> bool {
        !stored.has_sink && self.config.told == Told::Place
    }

    /// Takes the lease, unless it has changed hands or was renewed since `stored` was read. Also returns the row as it is
    /// afterwards, when no former owner can change it any more.
    pub(crate) async fn take(&self, stored: &Stored) -> Result<Option<(Lease, Stored)>, SourceError> {
        let lease = self.next_lease(stored);

        // MySQL has no RETURNING, so reading the row back shows whether the update has applied.
        self.connection.query("acquire the lease", self.take_sql(stored, &lease)).await?;
        let taken = stored::read(self.connection, self.mapping, &lease.owned).await?.pop();
        Ok(taken.map(|taken| (lease, taken)))
    }

    /// The lease that this relay has if its term follows that of `stored`.
    fn next_lease(&self, stored: &Stored) -> Lease {
        let mapping = self.mapping;
        let dialect = mapping.dialect;
        let owned = format!(
            "stream = {stream} AND epoch = {epoch} AND holder = {holder}",
            stream = dialect.literal(&self.config.stream),
            epoch = stored.epoch + 1,
            holder = dialect.literal(self.holder),
        );

        Lease {
            table: mapping.table.side_table("lease"),
            owned,
            now: dialect.now(),
            duration: self.config.lease.as_micros() as i64,
            crashes: self.count_crash(stored),
            dialect,
        }
    }

    /// The update that begins the next term. It applies only if no other term has begun since `stored` was read, and the
    /// lease is free, is this relay's own, or belongs to a relay that is evicted.
    fn take_sql(&self, stored: &Stored, lease: &Lease) -> String {
        let mapping = self.mapping;
        let dialect = mapping.dialect;
        let Lease { table, now, duration, crashes, .. } = lease;
        let MappingColumns { marker, pending, deletes, mapped_fields } = MappingColumns::new(mapping);

        format!(
            "UPDATE {table}
             SET epoch = {next_epoch}, owner = {owner}, holder = {holder},
               expires_at = {now} + {duration}, duration = {duration},
               marker = {marker}, pending = {pending}, deletes = {deletes}, mapped_fields = '{mapped_fields}',
               has_sink = {has_sink},
               crashes = {crashed_relays}, suspect = {suspect}, suspect_crashes = {suspect_crashes},
               in_flight = NULL
             WHERE stream = {stream}
               AND epoch = {epoch}
               AND ({remaining} IS NULL OR holder = {holder} OR {evicts})",
            next_epoch = stored.epoch + 1,
            owner = mapping.stored(&self.config.relay),
            holder = dialect.literal(self.holder),
            has_sink = u8::from(stored.has_sink || self.config.told == Told::Place),
            crashed_relays = crashes.relays,
            suspect = dialect.optional(crashes.suspect.as_deref()),
            suspect_crashes = crashes.blamed,
            stream = dialect.literal(&self.config.stream),
            epoch = stored.epoch,
            remaining = remaining_sql(mapping),
            evicts = self.evicts(stored),
        )
    }

    /// The crash history for the next term. A crash is blamed on the only event in flight, which becomes the suspect.
    /// That does not apply if the lease has an error: during a sink outage, relays are killed for unrelated reasons.
    fn count_crash(&self, stored: &Stored) -> CrashHistory {
        let mut history = stored.crashes.clone();

        // A relay that stops in order releases its lease, so only a crash leaves an expired one.
        let had_other_holder = stored.holder.as_deref().is_some_and(|holder| holder != self.holder);
        let has_crashed = had_other_holder && stored.remaining.is_none();
        if !has_crashed {
            return history;
        }

        history.relays += 1;
        if stored.in_flight.is_some() && stored.error.is_none() {
            history.blamed = if history.suspect == stored.in_flight { history.blamed + 1 } else { 1 };
            history.suspect.clone_from(&stored.in_flight);
        }
        history
    }
}

/// Stores why this process cannot start the stream, for `postbox status`, unless another relay is running it.
pub(crate) async fn store_error(candidate: &Candidate<'_>, error: &SourceError) {
    let Candidate { connection, mapping, config, holder } = candidate;
    let update_error = format!(
        "UPDATE {leases}
         SET error = {message}
         WHERE stream = {stream}
           AND (holder = '{holder}' OR {remaining} IS NULL)",
        leases = mapping.table.side_table("lease"),
        message = mapping.stored(&error.message),
        stream = mapping.dialect.literal(&config.stream),
        remaining = remaining_sql(mapping),
    );
    let _ = connection.query("store the error", update_error).await; // the caller reports the more useful error
}
