//! A stream's lease row: registering the stream, acquiring, renewing and releasing its lease, and the fence that keeps a
//! former owner from writing. The row also remembers what the stream reads, so that its state is never applied to
//! another table.

use crate::admin::leases::{HeldLease, Takeover};
use crate::admin::pause::PAUSE;
use crate::config::{SourceConfig, Told};
use crate::db::sql::{Connection, Dialect, Row};
use crate::error::{refused, sink_not_configured};
use crate::shared::lease::Renewal;
use crate::shared::presence::{self, ANNOUNCING, LeaseRow, extend_window_sql, may_shorten_sql};
use crate::table::definition::{Table, TableKind, Wal};
use crate::table::mapping::Mapping;
use postbox_engine::SourceError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// A lease row as it was read.
pub(crate) struct Stored {
    pub(crate) stream: String,
    source_table: String,
    marker: Option<String>,
    /// The SQL condition for the stream's pending rows. `None` for an event store.
    pub(crate) pending: Option<String>,
    deletes: bool,
    mapped_fields: String,
    has_sink: bool,
    epoch: i64,
    owner: Option<String>,
    holder: Option<String>,
    /// `None` if the lease is free.
    pub(crate) remaining: Option<Duration>,
    pub(crate) error: Option<String>,
    pub(crate) settled_at: Option<i64>,
    pub(crate) start_position: Option<i64>,
    pub(crate) checkpoint: Option<String>,
    crashes: CrashHistory,
    in_flight: Option<String>,
    baseline: Option<String>,
}

/// A stream's baseline and the namespace that it applies to, for side tables that cannot store it yet.
pub(crate) type Remembered = Arc<Mutex<Option<(String, String)>>>;

/// See [`postbox_engine::Crashes`]. The suspect is in its stored form.
#[derive(Clone, Debug, Default)]
pub(crate) struct CrashHistory {
    pub(crate) relays: u32,
    pub(crate) suspect: Option<String>,
    pub(crate) blamed: u32,
}

/// Reads the lease rows that meet a condition.
pub(crate) async fn read(
    connection: &Connection,
    mapping: &Mapping,
    condition: &str,
) -> Result<Vec<Stored>, SourceError> {
    let sql = format!(
        "SELECT stream, source_table, marker, mapped_fields, has_sink, epoch, owner, holder, {}, error, settled_at,
           start_position, checkpoint, crashes, suspect, suspect_crashes, in_flight, pending, deletes, {}
         FROM {} WHERE {condition} ORDER BY stream",
        remaining(mapping),
        if mapping.has_baseline { "baseline" } else { "NULL" },
        mapping.table.side_table("lease")
    );
    let stored = |row: &Row| Stored {
        stream: row.text(0),
        source_table: row.text(1),
        marker: row.optional_string(2),
        mapped_fields: row.text(3),
        has_sink: row.flag(4),
        epoch: row.int(5),
        owner: row.optional_string(6),
        holder: row.optional_string(7),
        remaining: row.optional_int(8).map(|micros| Duration::from_micros(micros.unsigned_abs())),
        error: row.optional_string(9),
        settled_at: row.optional_int(10),
        start_position: row.optional_int(11),
        checkpoint: row.optional_string(12),
        crashes: CrashHistory {
            relays: row.int(13) as u32,
            suspect: row.optional_string(14),
            blamed: row.int(15) as u32,
        },
        in_flight: row.optional_string(16),
        pending: row.optional_string(17),
        deletes: row.flag(18),
        baseline: row.optional_string(19),
    };
    Ok(connection.query("read the lease", sql).await?.iter().map(stored).collect())
}

/// See [`Known::streams`](crate::table::mapping::Known::streams).
pub(super) async fn mappings(connection: &Connection, table: &Table) -> Result<Vec<(String, String)>, SourceError> {
    let sql = format!("SELECT source_table, mapped_fields FROM {}", table.side_table("lease"));
    let rows = connection.query("read postbox's tables", sql).await?;
    let is_relevant = |row: &&Row| table.wal.as_ref().is_none_or(|wal| row.text(0) == wal_source(wal));
    Ok(rows.iter().filter(is_relevant).map(|row| (row.text(0), row.text(1))).collect())
}

/// The streams that read this table with this marker.
pub(crate) async fn streams(connection: &Connection, mapping: &Mapping) -> Result<Vec<Stored>, SourceError> {
    let (table, marker) = (source_table(mapping), marker(mapping));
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
    let (all, table) = (read(connection, mapping, "true").await?, mapping.description.label());
    for other in all.iter().filter(|stored| stored.shares_table(mapping, stream)) {
        let (problem, fix) = if other.marker.is_some() && other.marker == marker(mapping) {
            (
                "a row that one of them publishes would never reach the other",
                "a second stream needs a done column of its own",
            )
        } else if other.deletes != mapping.deletes() {
            (
                "one of them deletes rows that the other may not have sent",
                "give each a done column, and set delete_after",
            )
        } else {
            continue;
        };
        let other = &other.stream;
        return Err(refused(format!(
            "streams {other} and {stream} both read {table}, and {problem}; hint: if the stream was renamed or removed, \
             run `postbox retire {other}`; otherwise {fix}"
        )));
    }
    let stored = all.into_iter().find(|stored| stored.stream == stream);
    stored.as_ref().map(|stored| stored.verify(mapping)).transpose()?;
    Ok(stored)
}

/// Takes this process's advisory lock if early takeover is supported, and returns whether it is.
pub(crate) async fn announce(connection: &Connection, table: &Table, holder: &str) -> Result<bool, SourceError> {
    if table.dialect() != Dialect::Postgres
        || connection
            .query(ANNOUNCING, presence::is_supported_sql(&table.side_table("lease"), presence::LEASE_COLUMNS))
            .await?
            .is_empty()
    {
        return Ok(false);
    }
    connection.query(ANNOUNCING, presence::lock_sql(holder)).await.map(|_| true)
}

fn lease_row(dialect: Dialect) -> LeaseRow<'static> {
    LeaseRow { holder: "holder", expiry: "expires_at", in_flight: "in_flight", now: dialect.now() }
}

/// The leases that relays hold now.
pub(crate) async fn held(connection: &Connection, mapping: &Mapping) -> Result<Vec<HeldLease>, SourceError> {
    let (is_postgres, remaining) = (mapping.dialect == Dialect::Postgres, remaining(mapping));
    let sql = format!(
        "SELECT stream, {remaining}, duration, {} FROM {} l WHERE {remaining} IS NOT NULL",
        if is_postgres { presence::takeover_sql(&lease_row(mapping.dialect)) } else { "NULL".into() },
        mapping.table.side_table("lease")
    );
    let micros = |value: Option<i64>| Duration::from_micros(value.unwrap_or_default().unsigned_abs());
    let lease = |row: &Row| HeldLease {
        stream: row.text(0),
        shard: 0,
        remaining: micros(row.optional_int(1)),
        duration: micros(row.optional_int(2)),
        takeover: if is_postgres {
            presence::takeover(row.optional_string(3).as_deref())
        } else {
            Takeover::Unsupported
        },
    };
    Ok(connection.query("read the leases", sql).await?.iter().map(lease).collect())
}

/// Frees the lease if this process holds it, in whichever term. `error` is SQL.
pub(crate) async fn release(
    connection: &Connection,
    table: &Table,
    holder: &str,
    error: &str,
) -> Result<(), SourceError> {
    let sql = format!(
        "UPDATE {} SET owner = NULL, holder = NULL, expires_at = NULL, error = {error} WHERE holder = '{holder}'",
        table.side_table("lease")
    );
    connection.query("release the lease", sql).await.map(drop)
}

/// Shows why this process cannot start the stream, unless another relay is running it.
pub(crate) async fn store_error(candidate: &Candidate<'_>, error: &SourceError) {
    let Candidate { connection, mapping, config, holder, .. } = candidate;
    let sql = format!(
        "UPDATE {} SET error = {} WHERE stream = {} AND (holder = '{holder}' OR {} IS NULL)",
        mapping.table.side_table("lease"),
        mapping.stored(&error.message),
        mapping.dialect.literal(&config.stream),
        remaining(mapping),
    );
    let _ = connection.query("store the error", sql).await; // the caller reports the more useful error
}

/// Whether an operator has paused the stream.
pub(crate) async fn is_paused(connection: &Connection, table: &Table, stream: &str) -> Result<bool, SourceError> {
    let sql = format!(
        "SELECT verb FROM {} WHERE stream = {} AND verb IN ('pause', 'resume') ORDER BY id DESC LIMIT 1",
        table.side_table("operation"),
        table.dialect().literal(stream)
    );
    Ok(connection.query("read whether the stream is paused", sql).await?.iter().any(|row| row.text(0) == PAUSE))
}

/// SQL for the microseconds until the lease expires, or NULL. An expiry more than two durations ahead means that the
/// clock was set back.
fn remaining(mapping: &Mapping) -> String {
    let now = mapping.dialect.now();
    format!("CASE WHEN expires_at > {now} AND expires_at <= {now} + 2 * duration THEN expires_at - {now} END")
}

fn wal_source(wal: &Wal) -> String {
    format!("{} in the WAL", wal.subject())
}

fn source_table(mapping: &Mapping) -> String {
    if let Some(wal) = &mapping.table.wal {
        return wal_source(wal);
    }
    let kind = if mapping.table.kind == TableKind::EventStore { "position" } else { "key" };
    format!("{} ({kind} {})", mapping.description.label(), mapping.key.label)
}

/// `None` if any number of streams can read the table.
fn marker(mapping: &Mapping) -> Option<String> {
    let marker = mapping.marker().filter(|_| mapping.table.wal.is_none())?;
    let hash = postbox_engine::key_of(&mapping.description.label(), &marker.pending);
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
                "the baseline of stream {} is damaged ({error}); hint: restore it or, to accept the table as it is, run UPDATE \
                 {} SET baseline = NULL WHERE stream = {}",
                self.stream,
                mapping.table.side_table("lease"),
                mapping.dialect.literal(&self.stream)
            ))
        })
    }

    /// The relay that holds the lease now.
    pub(crate) fn live_owner(&self) -> Option<&str> {
        self.remaining.and(self.owner.as_deref())
    }

    /// Refuses a mapping that would misread the stream's state, or that has lost a field since the last lease term.
    pub(crate) fn verify(&self, mapping: &Mapping) -> Result<(), SourceError> {
        let (stream, now) = (&self.stream, source_table(mapping));
        if self.source_table != now {
            return Err(refused(format!(
                "stream {stream} has read {}, and its progress does not apply to {now}; hint: give the stream another \
                 name, and another application a source.schema of its own; only if the table or column was renamed, \
                 run UPDATE {} SET source_table = {} WHERE stream = {}",
                self.source_table,
                mapping.table.side_table("lease"),
                mapping.dialect.literal(&now),
                mapping.dialect.literal(stream),
            )));
        }
        mapping.require_fields(&self.mapped_fields)
    }
}

/// One relay's view of one stream's lease.
pub(crate) struct Candidate<'a> {
    pub(crate) connection: &'a Connection,
    pub(crate) mapping: &'a Mapping,
    pub(crate) config: &'a SourceConfig,
    /// Identifies this process, because two relays may have the same name.
    pub(crate) holder: &'a str,
    pub(crate) remembered: &'a Remembered,
}

/// An acquired lease.
pub(crate) struct Lease {
    table: String,
    /// The SQL condition for the lease row, as long as this term owns it.
    owned: String,
    now: &'static str,
    duration: i64,
    pub(crate) crashes: CrashHistory,
    dialect: Dialect,
    /// Where the baseline goes, and with which namespace, if the lease table has no column for it.
    remembered: Option<(Remembered, String)>,
}

impl Candidate<'_> {
    /// Reads the stream's row, after checking that this relay may serve the stream. `None` if the stream is new.
    pub(crate) async fn find(&self) -> Result<Option<Stored>, SourceError> {
        let stored = find(self.connection, self.mapping, &self.config.stream).await?;
        if stored.as_ref().is_some_and(|stored| stored.has_sink) && self.config.told == Told::Nothing {
            return Err(sink_not_configured(&self.config.stream));
        }
        Ok(stored)
    }

    /// Creates the stream's row, unless another relay just did.
    pub(crate) async fn register(&self, start_position: Option<i64>) -> Result<(), SourceError> {
        let dialect = self.mapping.dialect;
        let start = start_position.map(|position| position.to_string());
        let sql = format!(
            "INSERT INTO {} (stream, source_table, marker, pending, deletes, mapped_fields, start_position, checkpoint)
             VALUES ({}, {}, {}, {}, {}, '{}', {}, {})",
            self.mapping.table.side_table("lease"),
            dialect.literal(&self.config.stream),
            dialect.literal(&source_table(self.mapping)),
            dialect.optional(marker(self.mapping).as_deref()),
            dialect.optional(self.mapping.marker().map(|marker| &*marker.pending)),
            u8::from(self.mapping.deletes()),
            self.mapping.recognized_fields(),
            start.as_deref().unwrap_or("NULL"),
            dialect.optional(start.as_deref()),
        );
        match self.connection.query("register the stream", sql).await {
            Err(error) if self.connection.is_closed() || self.find().await?.is_none() => Err(error),
            _ => Ok(()),
        }
    }

    /// Makes the lease expire with its send window, if the holder has disconnected. Only for PostgreSQL.
    pub(crate) async fn shorten(&self) -> Result<(), SourceError> {
        let (dialect, stream) = (self.mapping.dialect, &self.config.stream);
        let sql = format!(
            "UPDATE {} SET expires_at = window_until WHERE stream = {} AND {} RETURNING 1",
            self.mapping.table.side_table("lease"),
            dialect.literal(stream),
            may_shorten_sql(&lease_row(dialect), &dialect.literal(self.holder))
        );
        if !self.connection.query("check the lease's holder", sql).await?.is_empty() {
            tracing::info!(%stream, "the lease holder has disconnected, taking over early");
        }
        Ok(())
    }

    /// How long another relay still holds the lease.
    ///
    /// A relay with a sink does not wait for one without, which would print events that are meant for that sink.
    pub(crate) fn must_wait(&self, stored: &Stored) -> Option<Duration> {
        stored.remaining.filter(|_| stored.holder.as_deref() != Some(self.holder) && !self.evicts(stored))
    }

    fn evicts(&self, stored: &Stored) -> bool {
        !stored.has_sink && self.config.told == Told::Place
    }

    /// Takes the lease, unless it has changed hands or was renewed since `stored` was read. Also returns the row as it is
    /// afterwards, when no former owner can change it any more.
    pub(crate) async fn take(&self, stored: &Stored) -> Result<Option<(Lease, Stored)>, SourceError> {
        let (mapping, dialect) = (self.mapping, self.mapping.dialect);
        let (stream, holder) = (dialect.literal(&self.config.stream), dialect.literal(self.holder));
        let lease = Lease {
            table: mapping.table.side_table("lease"),
            owned: format!("stream = {stream} AND epoch = {} AND holder = {holder}", stored.epoch + 1),
            now: dialect.now(),
            duration: self.config.lease.as_micros() as i64,
            crashes: self.count_crash(stored),
            dialect,
            remembered: (!mapping.has_baseline).then(|| (self.remembered.clone(), mapping.known.namespace.clone())),
        };
        // `postbox rebase` changes the namespace. After `postbox migrate`, the baseline moves into the table.
        let remembered = {
            let mut remembered = self.remembered.lock().unwrap_or_else(PoisonError::into_inner);
            let kept = if mapping.has_baseline { remembered.take() } else { remembered.clone() };
            kept.filter(|(_, namespace)| *namespace == mapping.known.namespace).map(|(baseline, _)| baseline)
        };
        let moved = remembered.as_ref().filter(|_| mapping.has_baseline);
        let moved =
            moved.map(|json| format!(", baseline = coalesce(baseline, {})", dialect.literal(json))).unwrap_or_default();
        let Lease { table, now, duration, crashes, .. } = &lease;
        let sql = format!(
            "UPDATE {table} SET epoch = {}, owner = {}, holder = {holder}, expires_at = {now} + {duration}, duration = {duration},
               marker = {}, pending = {}, deletes = {}, mapped_fields = '{}', has_sink = {},
               crashes = {}, suspect = {}, suspect_crashes = {}, in_flight = NULL{moved}
             WHERE stream = {stream} AND epoch = {} AND ({} IS NULL OR holder = {holder} OR {})",
            stored.epoch + 1,
            mapping.stored(&self.config.relay),
            dialect.optional(marker(mapping).as_deref()),
            dialect.optional(mapping.marker().map(|marker| &*marker.pending)),
            u8::from(mapping.deletes()),
            mapping.recognized_fields(),
            u8::from(stored.has_sink || self.config.told == Told::Place),
            crashes.relays,
            dialect.optional(crashes.suspect.as_deref()),
            crashes.blamed,
            stored.epoch,
            remaining(mapping),
            self.evicts(stored),
        );
        self.connection.query("acquire the lease", sql).await?;
        let taken = read(self.connection, mapping, &lease.owned).await?.pop();
        Ok(taken.map(|stored| (lease, Stored { baseline: stored.baseline.clone().or(remembered), ..stored })))
    }

    /// A crash is blamed on the only event in flight, unless the sink was unavailable: relays are then killed for
    /// unrelated reasons.
    fn count_crash(&self, stored: &Stored) -> CrashHistory {
        let mut history = stored.crashes.clone();
        if stored.holder.as_deref().is_some_and(|holder| holder != self.holder) && stored.remaining.is_none() {
            history.relays += 1;
            if stored.in_flight.is_some() && stored.error.is_none() {
                history.blamed = if history.suspect == stored.in_flight { history.blamed + 1 } else { 1 };
                history.suspect.clone_from(&stored.in_flight);
            }
        }
        history
    }
}

impl Lease {
    /// Extends the lease, and stores the send window if there is one. `error` is SQL.
    pub(crate) async fn renew(
        &self,
        connection: &Connection,
        error: &str,
        window: Option<Duration>,
    ) -> Result<Renewal, SourceError> {
        let Lease { table, owned, now, duration, .. } = self;
        let window =
            window.map(|window| extend_window_sql(&format!("{now} + {}", window.as_micros()))).unwrap_or_default();
        let sql = format!(
            "UPDATE {table} SET expires_at = {now} + {duration}, error = {error}{window} WHERE {owned};
             SELECT last_operation, {now} FROM {table} WHERE {owned}"
        );
        let row = connection.query("renew the lease", sql).await?.pop().ok_or_else(SourceError::lease_lost)?;
        Ok(Renewal { operation: row.int(0), now: row.int(1) })
    }

    /// The statement that stores a baseline, for [`Lease::write`]. `None` if it is kept in memory instead.
    pub(crate) fn store_baseline(&self, baseline: &impl Serialize) -> Option<String> {
        let json = serde_json::to_string(baseline).expect("strings and numbers always serialize");
        if let Some((remembered, namespace)) = &self.remembered {
            *remembered.lock().unwrap_or_else(PoisonError::into_inner) = Some((json, namespace.clone()));
            return None;
        }
        Some(format!("UPDATE {} SET baseline = {} WHERE {}", self.table, self.dialect.literal(&json), self.owned))
    }

    /// A statement that fails if `rows`, which follows `FROM`, selects any. Plain SQL cannot raise an error, so it violates
    /// a constraint instead.
    pub(crate) fn fail_if_any(&self, rows: &str) -> String {
        format!("INSERT INTO {} (stream) SELECT NULL FROM {rows}", self.table)
    }

    /// Applies `assignments` to the lease row and runs `statements`, in one transaction that fails unless this term still
    /// owns the lease.
    pub(crate) async fn write(
        &self,
        connection: &Connection,
        action: &'static str,
        assignments: &str,
        statements: Vec<String>,
    ) -> Result<(), SourceError> {
        let Lease { table, owned, .. } = self;
        let owns = format!("SELECT 1 FROM {table} WHERE {owned}");
        let fence = vec![
            format!("UPDATE {table} SET {assignments} WHERE {owned}"), // locks the row
            self.fail_if_any(&format!("(SELECT 1 AS one) lease_lost WHERE NOT EXISTS ({owns})")),
        ];
        let Err(error) = connection.transaction(action, [fence, statements].concat()).await else { return Ok(()) };
        match connection.query("read the lease", owns).await {
            Ok(rows) if rows.is_empty() => Err(SourceError::lease_lost()),
            _ => Err(error),
        }
    }
}
