//! Reads a stream's replication slot together with what postbox has stored about it, and decides whether it is lost.
//!
//! Logical replication can bring the checkpoint to a copy of the server, in whose WAL it means nothing. To notice that,
//! each update of the stream's row in `wal_slot` *signs* the checkpoint: it stores the checkpoint with the id of its own
//! transaction. That id equals the row's `xmin`, unless another transaction has replayed the update.

use super::position::{Lsn, Position};
use crate::table::mapping::Mapping;
use postbox_db::internal::refused;
use postbox_db::internal::sql::{Column, Connection, Row};
use postbox_engine::SourceError;

const ACTION: &str = "read the replication slot";
/// The timeline in a row of `wal_slot`, without the checkpoint's signature.
const STORED_TIMELINE: &str = "split_part(timeline, ' ', 1)";
/// The first version that can synchronize slots to standbys.
const VERSION_WITH_FAILOVER_SLOTS: i64 = 170_000;
/// Whether the server is Amazon RDS or Aurora, which take their settings from a parameter group.
pub(super) const IS_AMAZON_SQL: &str = "(current_setting('rds.logical_replication', true) IS NOT NULL)::int";

/// A stream's slot from three sides: the server's settings, the server's slot, and postbox's own record.
pub(crate) struct Slot {
    pub(crate) stream: String,
    pub(crate) name: String,
    /// The name that the stream gets if none is configured.
    pub(super) derived_name: String,
    /// Whether `[source.wal]` has the key `slot`.
    is_configured: bool,
    pub(crate) server: Server,
    /// `None` if the server has no such slot.
    pub(crate) live: Option<Live>,
    /// `None` for a new stream.
    pub(crate) stored: Option<Stored>,
    /// Whether the slot's creation had finished before `live` was read.
    was_created: bool,
}

/// The state and the settings of the server that matter to a slot.
pub(crate) struct Server {
    /// The server's system identifier.
    pub(super) cluster: String,
    /// The first eight digits of the current WAL file's name, which change when a standby is promoted. Empty on a
    /// standby.
    pub(super) timeline: String,
    /// The end of the WAL. Zero on a standby.
    pub(crate) current: Lsn,
    pub(crate) is_standby: bool,
    /// As in `server_version_num`.
    pub(super) version: i64,
    /// Whether slots can be synchronized to standbys, which needs PostgreSQL 17.
    pub(crate) has_failover_slots: bool,
    /// See [`IS_AMAZON_SQL`].
    pub(super) is_amazon: bool,
    /// `max_slot_wal_keep_size`. `None` is unlimited.
    pub(crate) keep_bytes: Option<u64>,
}

/// A row of `pg_replication_slots`.
pub(crate) struct Live {
    /// Whether it is a `pgoutput` slot of this database.
    pub(crate) is_usable: bool,
    pub(crate) reader_pid: Option<i64>,
    pub(crate) confirmed: Lsn,
    /// The oldest WAL that the slot keeps. `None` once the server has invalidated the slot.
    pub(crate) restart: Option<Lsn>,
    /// How much more WAL can be written before the slot is in danger. `None` without a limit, and for a lost slot.
    pub(crate) safe_bytes: Option<u64>,
    pub(crate) is_failover: bool,
    /// Whether the slot was copied from a primary while this server was its standby.
    is_synchronized: bool,
}

/// The stream's row in postbox's table `wal_slot`, and its checkpoint.
pub(crate) struct Stored {
    pub(crate) publication: String,
    /// Whether postbox created the slot, and therefore drops it with the stream.
    pub(crate) is_own: bool,
    /// The SQL condition for the table's rows to send first. Set only until the slot's creation or a recovery finishes.
    pub(crate) existing: Option<String>,
    /// Why the stream has stopped although its slot is intact.
    problem: Option<String>,
    /// The server's system identifier when the stream last started. `timeline` is from the same moment.
    pub(super) cluster: String,
    timeline: String,
    /// Whether the checkpoint has a signature that no transaction on this server has written for it.
    is_replicated: bool,
    /// The ids of the publication and of its entry for the table. They change if either is recreated.
    pub(crate) membership: String,
    /// The event fields that had a column when the stream last started.
    pub(super) mapped_fields: String,
    /// The events that the relay has received, and has not recorded for a while.
    pub(crate) waiting: u64,
    /// The commit time of the oldest of them, in microseconds since the Unix epoch.
    pub(crate) waiting_since: Option<i64>,
    pub(crate) position: Position,
    /// The end of the WAL, read after the checkpoint and the slot, which are therefore never beyond it by accident.
    /// `None` on a standby.
    wal_end: Option<Lsn>,
}

/// A valid name for a slot or a publication. `unique` tells apart the names that would otherwise be the same.
pub(super) fn derived_name(subject: &str, unique: Option<u64>) -> String {
    let plain = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '_' };
    // With the prefix and the suffix, 46 characters fill the 63 that a name may have.
    let subject: String = subject.chars().map(plain).take(46).collect();
    let suffix = unique.map(|hash| format!("_{:08x}", hash as u32)).unwrap_or_default();
    format!("postbox_{subject}{suffix}")
}

/// The statement that changes a stream's row in `wal_slot`.
pub(crate) fn update(copies: &Mapping, stream: &str, assignments: &str) -> String {
    update_sql(copies, stream, &format!("{assignments},"), STORED_TIMELINE)
}

/// Like [`update`], and also stores the server's timeline.
pub(super) fn update_with_timeline(copies: &Mapping, stream: &str, assignments: &str, timeline: &str) -> String {
    update_sql(copies, stream, &format!("{assignments},"), &copies.dialect.literal(timeline))
}

/// The statement that must follow each new checkpoint, in the same transaction.
pub(super) fn sign_checkpoint(copies: &Mapping, stream: &str) -> String {
    update_sql(copies, stream, "", STORED_TIMELINE)
}

fn update_sql(copies: &Mapping, stream: &str, leading_assignments: &str, timeline: &str) -> String {
    format!(
        "UPDATE {wal_slot} w
         SET {leading_assignments} timeline = {signed_timeline}
         WHERE stream = {stream}",
        wal_slot = copies.table.wal_table("slot"),
        signed_timeline = signed_timeline_sql(copies, timeline, "pg_current_xact_id()::xid"),
        stream = copies.dialect.literal(stream)
    )
}

/// The value of the column `timeline` in the row `w`: the timeline, followed by the signature. A release up to 0.6.0 stores
/// only the timeline when it starts, so a rollback leaves no stale signature behind.
fn signed_timeline_sql(copies: &Mapping, timeline: &str, transaction: &str) -> String {
    format!(
        "concat_ws(' ', {timeline}, {transaction}, (SELECT checkpoint FROM {lease} l WHERE l.stream = w.stream))",
        lease = copies.table.side_table("lease")
    )
}

impl Slot {
    /// `copies` is the mapping of `wal_event`, through which postbox's other tables and the source's options are found.
    pub(crate) async fn read(connection: &Connection, copies: &Mapping, stream: &str) -> Result<Slot, SourceError> {
        let table = &copies.table;
        let own_row = format!(
            "{wal_slot} w WHERE w.stream = {stream}",
            wal_slot = table.wal_table("slot"),
            stream = copies.dialect.literal(stream)
        );
        let Overview { stored_name, was_created, database, server } = Overview::read(connection, &own_row).await?;

        // Slot names are shared by all databases of a server.
        let qualified_schema = format!("{database}.{schema}", schema = table.location.schema);
        let derived_name = derived_name(stream, Some(postbox_engine::key_of(&qualified_schema, stream)));
        let configured_name = table.wal.as_ref().and_then(|wal| wal.options.slot.clone());
        let is_configured = configured_name.is_some();
        let name = stored_name.or(configured_name).unwrap_or(derived_name.clone());

        // A relay stores its checkpoint before it confirms it. Read in this order, the slot is never ahead by accident.
        let live = Live::read(connection, &copies.dialect.literal(&name)).await?;
        let stored = Stored::read(connection, copies, &own_row).await?;

        Ok(Slot { stream: stream.into(), name, derived_name, is_configured, server, live, stored, was_created })
    }

    /// Why the stream cannot continue without a gap, if so.
    pub(crate) fn loss(&self) -> Option<String> {
        let stored = self.established()?;

        let problem = match &self.live {
            _ if stored.cluster != self.server.cluster => {
                "belongs to another server, from which this database was restored or upgraded"
            }
            None => "does not exist, because it was dropped or did not survive a failover",
            Some(live) if !live.is_usable => "belongs to another database",
            Some(Live { restart: None, .. }) => {
                "was invalidated by the server, usually for exceeding max_slot_wal_keep_size"
            }
            Some(_) => return self.misplacement().or(stored.problem.clone()),
        };
        Some(format!("replication slot {} {problem}", self.name))
    }

    /// The stream's record, if its slot can be lost. A slot that is still being created cannot be lost yet, and a
    /// standby has other slots than its primary.
    fn established(&self) -> Option<&Stored> {
        let can_be_lost = self.was_created && !self.server.is_standby;
        self.stored.as_ref().filter(|stored| can_be_lost && stored.existing.is_none())
    }

    /// The loss that shows only in how the checkpoint fits the slot and the WAL, if there is one.
    pub(super) fn misplacement(&self) -> Option<String> {
        let stored = self.established().filter(|stored| stored.cluster == self.server.cluster)?;
        let name = &self.name;
        let checkpoint = stored.position.lsn;

        if self.is_beyond_wal(checkpoint) {
            return Some(format!(
                "the checkpoint {checkpoint} of replication slot {name} lies beyond the end of this server's WAL, so it \
                 comes from another server, as after a blue/green switch"
            ));
        }

        // A stream that has stopped already keeps its first reason.
        if self.has_replicated_checkpoint() && stored.problem.is_none() {
            return Some(format!(
                "the checkpoint {checkpoint} of replication slot {name} was written on another server and replicated to \
                 this one, as after a blue/green switch"
            ));
        }

        let is_ahead = self.live.as_ref().is_some_and(|live| live.is_usable && live.confirmed > checkpoint);
        if !is_ahead || self.has_failed_over() {
            return None;
        }
        Some(format!(
            "replication slot {name} is ahead of the stream's checkpoint, because it was recreated or another client \
             read it"
        ))
    }

    /// The position that replaces another server's checkpoint. From that checkpoint, the server would skip every
    /// transaction that precedes it in this WAL.
    pub(crate) fn corrected_position(&self) -> Option<Position> {
        let stored = self.stored.as_ref()?;
        if !self.is_beyond_wal(stored.position.lsn) && !self.has_replicated_checkpoint() {
            return None;
        }

        let lsn = if self.is_readable() { self.confirmed() } else { self.server.current };
        Some(Position { lsn, changes: 0, events: stored.position.events })
    }

    /// A replicated checkpoint matters only if it would skip a part of this server's slot.
    fn has_replicated_checkpoint(&self) -> bool {
        let skips = |stored: &Stored| stored.is_replicated && stored.position.lsn > self.confirmed();
        self.is_readable() && self.stored.as_ref().is_some_and(skips)
    }

    fn is_beyond_wal(&self, lsn: Lsn) -> bool {
        self.stored.as_ref().and_then(|stored| stored.wal_end).is_some_and(|end| lsn > end)
    }

    /// Whether this is the copy of the slot on a standby that was promoted since the stream last ran. The standby may have
    /// received the slot's position, but not the checkpoint that was written before it.
    pub(super) fn has_failed_over(&self) -> bool {
        self.live.as_ref().is_some_and(|live| live.is_synchronized)
            && self.stored.as_ref().is_some_and(|stored| stored.timeline != self.server.timeline)
    }

    /// Whether the server still has the slot and its WAL. A slot that has confirmed another server's position is
    /// useless.
    pub(crate) fn is_readable(&self) -> bool {
        let has_wal = self.live.as_ref().is_some_and(|live| live.is_usable && live.restart.is_some());
        has_wal && !self.is_beyond_wal(self.confirmed())
    }

    /// The position from which the server can send the slot.
    pub(super) fn confirmed(&self) -> Lsn {
        self.live.as_ref().map(|live| live.confirmed).unwrap_or_default()
    }

    /// Whether `postbox recover` has run, and no relay has finished the recovery yet.
    /// A new stream has `existing` too, but no checkpoint.
    pub(crate) fn is_recovering(&self) -> bool {
        self.stored.as_ref().is_some_and(|stored| stored.existing.is_some() && stored.position != Position::default())
    }

    /// The name of the slot that replaces a lost one.
    pub(crate) fn replacement(&self) -> Result<&str, SourceError> {
        match &self.live {
            Some(live) if !live.is_usable && self.is_configured => Err(refused(format!(
                "replication slot {} belongs to another database; hint: remove the key slot from [source.wal]",
                self.name
            ))),
            Some(live) if !live.is_usable => Ok(&self.derived_name),
            _ => Ok(&self.name),
        }
    }

    /// Fails if there is a [`Slot::loss`].
    pub(crate) fn require_intact(&self) -> Result<(), SourceError> {
        match self.loss() {
            Some(loss) => Err(lost(&self.stream, &loss)),
            None => Ok(()),
        }
    }

    /// The statement that disconnects the slot's reader, and waits up to five seconds for it to exit.
    pub(crate) fn terminate_reader(&self) -> String {
        format!("SELECT pg_terminate_backend(active_pid, 5000) FROM {slot}", slot = self.in_this_database())
    }

    /// The statement that drops the slot if it exists.
    pub(crate) fn drop(&self) -> String {
        format!("SELECT pg_drop_replication_slot(slot_name) FROM {slot}", slot = self.in_this_database())
    }

    /// `pg_replication_slots WHERE ..` for the slot, unless it belongs to another database.
    fn in_this_database(&self) -> String {
        format!(
            "pg_replication_slots
             WHERE slot_name = '{name}'
               AND database = current_database()",
            name = self.name.replace('\'', "''")
        )
    }
}

/// The error that stops a stream until an operator has recovered it.
pub(super) fn lost(stream: &str, loss: &str) -> SourceError {
    refused(format!(
        "stream {stream} has stopped, because events may be missing: {loss}; hint: run `postbox recover {stream}`, which \
         explains what can be recovered before it changes anything"
    ))
}

/// What [`Slot::read`] learns before it looks at the slot itself.
struct Overview {
    /// The slot that the stream has used so far.
    stored_name: Option<String>,
    was_created: bool,
    database: String,
    server: Server,
}

impl Overview {
    /// `own_row` is `wal_slot w WHERE ..` for the stream.
    async fn read(connection: &Connection, own_row: &str) -> Result<Overview, SourceError> {
        let read_overview = format!(
            "SELECT
               (SELECT slot FROM {own_row}) AS stored_name,
               (SELECT (existing IS NULL)::int FROM {own_row}) AS was_created,
               current_database() AS database_name,
               (SELECT system_identifier FROM pg_control_system()) AS cluster,
               pg_is_in_recovery()::int AS is_standby,
               CASE WHEN NOT pg_is_in_recovery() THEN left(pg_walfile_name(pg_current_wal_lsn()), 8) END AS timeline,
               CASE WHEN NOT pg_is_in_recovery() THEN pg_current_wal_lsn() END AS wal_end,
               current_setting('server_version_num') AS version,
               pg_size_bytes(current_setting('max_slot_wal_keep_size')) AS keep_bytes,
               {IS_AMAZON_SQL} AS is_amazon"
        );
        let row = connection.query_one(ACTION, read_overview).await?;

        // An unlimited `max_slot_wal_keep_size` is negative, which makes `keep_bytes` `None`.
        let version = row.int("version")?;
        Ok(Overview {
            stored_name: row.optional_string("stored_name"),
            was_created: row.flag("was_created")?,
            database: row.text("database_name"),
            server: Server {
                cluster: row.text("cluster"),
                is_standby: row.flag("is_standby")?,
                timeline: row.text("timeline"),
                current: lsn(&row, "wal_end").unwrap_or_default(),
                version,
                has_failover_slots: version >= VERSION_WITH_FAILOVER_SLOTS,
                keep_bytes: u64::try_from(row.int("keep_bytes")?).ok(),
                is_amazon: row.flag("is_amazon")?,
            },
        })
    }
}

impl Live {
    /// `name` is SQL. The columns that older servers lack are read as JSON.
    async fn read(connection: &Connection, name: &str) -> Result<Option<Live>, SourceError> {
        let read_slot = format!(
            "SELECT
               (plugin = 'pgoutput' AND database = current_database())::int AS is_usable,
               active_pid,
               confirmed_flush_lsn,
               CASE WHEN wal_status <> 'lost' AND to_jsonb(s) ->> 'invalidation_reason' IS NULL
                 THEN restart_lsn
               END AS restart_lsn,
               safe_wal_size,
               (to_jsonb(s) ->> 'failover')::bool::int AS is_failover,
               (to_jsonb(s) ->> 'synced')::bool::int AS is_synchronized
             FROM pg_replication_slots s
             WHERE slot_name = {name}"
        );
        let rows = connection.query(ACTION, read_slot).await?;
        let Some(row) = rows.first() else { return Ok(None) };

        Ok(Some(Live {
            is_usable: row.flag("is_usable")?,
            reader_pid: row.optional_int("active_pid")?,
            confirmed: lsn(row, "confirmed_flush_lsn").unwrap_or_default(),
            restart: lsn(row, "restart_lsn"),
            safe_bytes: row.optional_int("safe_wal_size")?.map(|bytes| bytes.max(0).unsigned_abs()),
            is_failover: row.flag("is_failover")?,
            is_synchronized: row.flag("is_synchronized")?,
        }))
    }
}

impl Stored {
    /// `own_row` is `wal_slot w WHERE ..` for the stream.
    async fn read(connection: &Connection, copies: &Mapping, own_row: &str) -> Result<Option<Stored>, SourceError> {
        let read_stored = format!(
            "SELECT publication, is_own::int AS is_own, existing, problem,
               cluster, {STORED_TIMELINE} AS timeline, membership, mapped_fields,
               waiting, waiting_since,
               (SELECT checkpoint FROM {lease} l WHERE l.stream = w.stream) AS checkpoint,
               CASE WHEN NOT pg_is_in_recovery() THEN pg_current_wal_lsn() END AS wal_end,
               (timeline NOT IN ({STORED_TIMELINE}, {signed_timeline}))::int AS is_replicated
             FROM {own_row}",
            signed_timeline = signed_timeline_sql(copies, STORED_TIMELINE, "w.xmin"),
            lease = copies.table.side_table("lease")
        );
        let rows = connection.query(ACTION, read_stored).await?;
        let Some(row) = rows.first() else { return Ok(None) };

        Ok(Some(Stored {
            publication: row.text("publication"),
            is_own: row.flag("is_own")?,
            existing: row.optional_string("existing"),
            problem: row.optional_string("problem"),
            cluster: row.text("cluster"),
            timeline: row.text("timeline"),
            membership: row.text("membership"),
            mapped_fields: row.text("mapped_fields"),
            waiting: row.int("waiting")?.unsigned_abs(),
            waiting_since: row.optional_int("waiting_since")?,
            position: Position::parse(row.optional_text("checkpoint").as_deref())?,
            wal_end: lsn(row, "wal_end"),
            is_replicated: row.flag("is_replicated")?,
        }))
    }
}

/// A cell of the type `pg_lsn`.
pub(super) fn lsn(row: &Row, column: impl Column) -> Option<Lsn> {
    Lsn::parse(&row.optional_text(column)?)
}
