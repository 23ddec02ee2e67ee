//! Reads lease rows, and checks that a mapping suits a stream's stored state and takes no rows from another stream.
//!
//! A mapping says which column of the source table holds which event field, and how a row is marked as published.

use crate::table::definition::{Table, TableKind, Wal};
use crate::table::mapping::Mapping;
use postbox_db::internal::refused;
use postbox_db::internal::sql::{Connection, Row};
use postbox_engine::SourceError;
use serde::de::DeserializeOwned;
use std::time::Duration;

/// A lease row as it was read.
pub(crate) struct Stored {
    pub(crate) stream: String,
    /// What the stream reads, such as `public.outbox (key id)`.
    source_table: String,
    /// A hash of the table and its pending condition. `None` for an event store or the WAL.
    marker: Option<String>,
    /// The SQL condition for the stream's pending rows. `None` for an event store.
    pub(crate) pending: Option<String>,
    /// Whether the stream deletes the rows that it has published.
    deletes: bool,
    /// The event fields that had a column when the lease was last acquired, and the mapping's rules, as words.
    mapped_fields: String,
    /// Whether a relay has ever run the stream with a sink other than stdout.
    pub(crate) has_sink: bool,
    /// The number of the lease term.
    pub(super) epoch: i64,
    /// The relay's name.
    owner: Option<String>,
    /// The id of the relay's process.
    pub(super) holder: Option<String>,
    /// The time until the lease expires. `None` if it was released or has expired.
    pub(crate) remaining: Option<Duration>,
    pub(crate) error: Option<String>,
    /// When progress was last recorded, in microseconds since the Unix epoch. `None` if never.
    pub(crate) settled_at: Option<i64>,
    /// An event store's stream skipped the positions up to this one when it was created.
    pub(crate) start_position: Option<i64>,
    /// How far the stream has read, in its source's own format. `None` for a polled outbox.
    pub(crate) checkpoint: Option<String>,
    pub(super) crashes: CrashHistory,
    /// The only event in flight while the relay sends one at a time, to find an event that crashes it.
    pub(super) in_flight: Option<String>,
    pub(super) baseline: Option<String>,
}

/// The stored form of the engine's `Crashes`, by which it isolates an event that crashes relays.
#[derive(Clone, Debug, Default)]
pub(crate) struct CrashHistory {
    /// The consecutive holders that did not release the lease.
    pub(crate) relays: u32,
    /// The event that is blamed, as `ID/REPLAY` or by a name such as `row:KEY`.
    pub(crate) suspect: Option<String>,
    /// The crashes that were blamed on `suspect`.
    pub(crate) blamed: u32,
}

/// Reads the lease rows that meet a condition.
pub(crate) async fn read(
    connection: &Connection,
    mapping: &Mapping,
    condition: &str,
) -> Result<Vec<Stored>, SourceError> {
    let read_leases = format!(
        "SELECT stream, source_table, marker, mapped_fields, has_sink,
           epoch, owner, holder, {remaining} AS remaining, error,
           settled_at, start_position, checkpoint,
           crashes, suspect, suspect_crashes, in_flight,
           pending, deletes, baseline
         FROM {leases}
         WHERE {condition}
         ORDER BY stream",
        remaining = remaining_sql(mapping),
        leases = mapping.table.side_table("lease"),
    );
    let stored = |row: &Row| {
        Ok(Stored {
            stream: row.text("stream"),
            source_table: row.text("source_table"),
            marker: row.optional_string("marker"),
            mapped_fields: row.text("mapped_fields"),
            has_sink: row.flag("has_sink")?,
            epoch: row.int("epoch")?,
            owner: row.optional_string("owner"),
            holder: row.optional_string("holder"),
            remaining: row.optional_int("remaining")?.map(|micros| Duration::from_micros(micros.unsigned_abs())),
            error: row.optional_string("error"),
            settled_at: row.optional_int("settled_at")?,
            start_position: row.optional_int("start_position")?,
            checkpoint: row.optional_string("checkpoint"),
            crashes: CrashHistory {
                relays: row.int("crashes")? as u32,
                suspect: row.optional_string("suspect"),
                blamed: row.int("suspect_crashes")? as u32,
            },
            in_flight: row.optional_string("in_flight"),
            pending: row.optional_string("pending"),
            deletes: row.flag("deletes")?,
            baseline: row.optional_string("baseline"),
        })
    };

    connection.query("read the lease", read_leases).await?.iter().map(stored).collect()
}

/// The `source_table` and `mapped_fields` of each stream. A WAL source gets only those of its own streams.
pub(crate) async fn mappings(connection: &Connection, table: &Table) -> Result<Vec<(String, String)>, SourceError> {
    let read_mappings = format!("SELECT source_table, mapped_fields FROM {leases}", leases = table.side_table("lease"));
    let rows = connection.query("read postbox's tables", read_mappings).await?;
    let mut mappings: Vec<(String, String)> = rows.iter().map(|row| (row.text(0), row.text(1))).collect();

    if let Some(wal) = &table.wal {
        mappings.retain(|(source_table, _)| *source_table == wal_source(wal));
    }
    Ok(mappings)
}

/// Whether the stream has run with a configured sink. `retire` also deletes that record.
pub(crate) async fn has_sink(connection: &Connection, table: &Table, stream: &str) -> Result<bool, SourceError> {
    let find_lease = format!(
        "SELECT 1
         FROM {leases}
         WHERE stream = {stream} AND has_sink <> 0",
        leases = table.side_table("lease"),
        stream = table.dialect().literal(stream),
    );
    Ok(!connection.query("read the lease", find_lease).await?.is_empty())
}

/// The streams that read this table with this marker.
pub(crate) async fn streams(connection: &Connection, mapping: &Mapping) -> Result<Vec<Stored>, SourceError> {
    let table = source_table(mapping);
    let marker = marker(mapping);

    let mut all = read(connection, mapping, "true").await?;
    all.retain(|stored| stored.source_table == table && stored.marker == marker);
    Ok(all)
}

/// The other streams that read this table, with any marker or as an event store.
pub(crate) async fn other_streams(
    connection: &Connection,
    mapping: &Mapping,
    stream: &str,
) -> Result<Vec<Stored>, SourceError> {
    let mut all = read(connection, mapping, "true").await?;
    all.retain(|stored| stored.shares_table(mapping, stream));
    Ok(all)
}

/// Reads a stream's row, after checking that the mapping suits it and takes no rows from another stream. `None` if the
/// stream is new.
pub(crate) async fn find(
    connection: &Connection,
    mapping: &Mapping,
    stream: &str,
) -> Result<Option<Stored>, SourceError> {
    let all = read(connection, mapping, "true").await?;
    for other in all.iter().filter(|stored| stored.shares_table(mapping, stream)) {
        require_compatible(other, mapping, stream)?;
    }

    let stored = all.into_iter().find(|stored| stored.stream == stream);
    if let Some(stored) = &stored {
        stored.verify(mapping)?;
    }
    Ok(stored)
}

/// Fails if `stream` and another stream of the same table would take rows from each other.
fn require_compatible(other: &Stored, mapping: &Mapping, stream: &str) -> Result<(), SourceError> {
    let (problem, fix) = if other.marker.is_some() && other.marker == marker(mapping) {
        (
            "a row that one of them publishes would never reach the other",
            "a second stream needs a done column of its own",
        )
    } else if other.deletes != mapping.deletes() {
        ("one of them deletes rows that the other may not have sent", "give each a done column, and set delete_after")
    } else {
        return Ok(());
    };

    let other = &other.stream;
    let table = mapping.description.label();
    Err(refused(format!(
        "streams {other} and {stream} both read {table}, and {problem}; hint: if the stream was renamed or removed, \
         run `postbox retire {other}`; otherwise {fix}"
    )))
}

/// SQL for the microseconds until the lease expires, or NULL. An expiry more than two durations ahead means that the
/// clock was set back.
pub(super) fn remaining_sql(mapping: &Mapping) -> String {
    let now = mapping.dialect.now();
    format!("CASE WHEN expires_at > {now} AND expires_at <= {now} + 2 * duration THEN expires_at - {now} END")
}

fn wal_source(wal: &Wal) -> String {
    format!("{} in the WAL", wal.subject())
}

/// Names what a stream reads, such as `public.outbox (key id)`. This is a stored format.
pub(super) fn source_table(mapping: &Mapping) -> String {
    if let Some(wal) = &mapping.table.wal {
        return wal_source(wal);
    }

    let table = mapping.description.label();
    let kind = if mapping.table.kind == TableKind::EventStore { "position" } else { "key" };
    let column = &mapping.key.label;
    format!("{table} ({kind} {column})")
}

/// A hash of the table and its pending condition, which no two streams may share. `None` if any number of streams can
/// read the table. This is a stored format.
pub(super) fn marker(mapping: &Mapping) -> Option<String> {
    if mapping.table.wal.is_some() {
        return None;
    }

    let pending = &mapping.marker()?.pending;
    let hash = postbox_engine::key_of(&mapping.description.label(), pending);
    Some(format!("{hash:016x}"))
}

impl Stored {
    /// Whether this is a stream other than `stream` that reads the mapped table.
    fn shares_table(&self, mapping: &Mapping, stream: &str) -> bool {
        self.stream != stream && self.source_table.starts_with(&format!("{} (", mapping.description.label()))
    }

    /// What the stream relies on, in the form that its kind of source stores. `None` until a relay has stored it.
    pub(crate) fn baseline<T: DeserializeOwned>(&self, mapping: &Mapping) -> Result<Option<T>, SourceError> {
        self.baseline.as_deref().map(serde_json::from_str).transpose().map_err(|error| {
            refused(format!(
                "the baseline of stream {stream} is damaged ({error}); hint: restore it or, to accept the table as it is, run \
                 UPDATE {leases} SET baseline = NULL WHERE stream = {quoted_stream}",
                stream = self.stream,
                leases = mapping.table.side_table("lease"),
                quoted_stream = mapping.dialect.literal(&self.stream),
            ))
        })
    }

    /// The relay that holds the lease now.
    pub(crate) fn live_owner(&self) -> Option<&str> {
        self.remaining.and(self.owner.as_deref())
    }

    /// Refuses a mapping that would misread the stream's state, or that has lost a field since the last lease term.
    pub(crate) fn verify(&self, mapping: &Mapping) -> Result<(), SourceError> {
        let now = source_table(mapping);
        if self.source_table != now {
            return Err(refused(format!(
                "stream {stream} has read {before}, and its progress does not apply to {now}; hint: give the stream another \
                 name, and another application a source.schema of its own; only if the table or column was renamed, \
                 run UPDATE {leases} SET source_table = {quoted_now} WHERE stream = {quoted_stream}",
                stream = self.stream,
                before = self.source_table,
                leases = mapping.table.side_table("lease"),
                quoted_now = mapping.dialect.literal(&now),
                quoted_stream = mapping.dialect.literal(&self.stream),
            )));
        }

        mapping.require_fields(&self.mapped_fields)
    }
}
