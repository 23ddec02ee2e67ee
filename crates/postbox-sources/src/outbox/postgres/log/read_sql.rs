//! The reader's SQL statements, built once per lease term. Each was chosen by measurement. The comments state the query
//! plan that a statement must get, and the plan tests enforce it.
//!
//! A window is the set of events that became visible between two snapshots. A large one is paged by id. Its id floor is
//! a value of the id sequence: only transactions that were running at the first snapshot can have ids up to it. The
//! wake lease is a time in Unix milliseconds, stored in the sequence `wake`, before which writers skip `NOTIFY`.
//!
//! `OFFSET 0` keeps the planner from merging a subquery into the outer query.

use crate::outbox::postgres::options::PostgresOptions;
use crate::outbox::postgres::schema::event_row::{PLAIN_COLUMNS, sent_columns, stored_columns};
use crate::outbox::postgres::schema::layout::{Layout, regclass, sequence_value_sql};
use crate::outbox::postgres::state::id_bounds;
use postbox::schema::quote;

/// The reading statements.
pub(super) struct ReadSql {
    /// Returns the events that became visible since a snapshot.
    pub(super) poll: String,
    /// Reads the wake lease and the id sequence. It touches no partition, and needs no guard because it never moves the
    /// position.
    pub(super) peek: String,
    /// Takes the snapshot that ends a large window.
    pub(super) open: String,
    /// Finds and verifies the id range of a window.
    pub(super) ids: String,
    /// Finds the end of a gap in the ids.
    pub(super) next_id: String,
    /// Reads the part of a large window below its id floor.
    pub(super) late: String,
    /// Reads one id range of a large window.
    pub(super) page: String,
    /// Writes the cursor row that precedes a large window.
    pub(super) barrier: String,
    /// Extends the wake lease, whose sequence is named by $1, to $2 milliseconds from now.
    pub(super) hold: String,
    /// Ends the wake lease by setting it to 1, a time in the past.
    pub(super) release_wake: String,
}

impl ReadSql {
    pub(super) fn new(options: &PostgresOptions, layout: &Layout, event_bytes_max: i64) -> ReadSql {
        let parts = Fragments::new(options, layout, event_bytes_max);
        let Fragments { sequence_value, writers_skip, guard, .. } = &parts;
        let bounds = id_bounds::bounds_sql(&options.schema, layout.generation, options.shard, options.shards);

        ReadSql {
            poll: poll_sql(&parts, options.poll_events_max),
            peek: format!("SELECT {writers_skip}, {sequence_value}"),
            open: open_sql(&parts),
            ids: format!("{bounds} {guard}"),
            next_id: next_id_sql(&parts),
            late: late_sql(&parts, options.page_events_max),
            page: page_sql(&parts),
            barrier: barrier_sql(&parts.schema),
            hold: "SELECT setval($1::text::regclass, (extract(epoch FROM clock_timestamp()) * 1000)::bigint + $2)"
                .into(),
            release_wake: "SELECT setval($1::text::regclass, 1)".into(),
        }
    }
}

/// The pieces of SQL that several statements share.
struct Fragments<'a> {
    /// The schema name, quoted.
    schema: String,
    /// An `OFFSET` clause that skips no row, but fails the statement if the outbox's definition has changed. See
    /// [`Layout::guard`].
    guard: &'a str,
    sequence_value: String,
    writers_skip: String,
    /// A condition that skips older generations, whose transaction ids come from another cluster, and `outbox_kept`,
    /// which all streams have passed.
    is_live: String,
    /// The shard of an event. Only a sharded stream has it.
    shard: Option<String>,
    /// The columns to read from the table, and those to send. In a sharded stream, both start with the event's shard.
    stored: String,
    sent: String,
}

impl<'a> Fragments<'a> {
    fn new(options: &PostgresOptions, layout: &'a Layout, event_bytes_max: i64) -> Fragments<'a> {
        let schema = quote(&options.schema);
        // `bin` is the partition key. Each rebase onto another cluster starts a generation of six new partitions, and
        // `outbox_kept` has bin -1.
        let first_bin = 6 * layout.generation;
        let shards = options.shards;
        // The SQL function `slot` hashes an aggregate to 0..=255.
        let shard = (shards > 1).then(|| format!("{schema}.slot(aggregate_type, aggregate_id) % {shards}"));

        let mut stored = stored_columns(event_bytes_max);
        let mut sent = sent_columns();
        if let Some(shard) = &shard {
            stored = format!("({shard})::bigint AS shard, {stored}");
            sent = format!("shard, {sent}");
        }

        Fragments {
            guard: &layout.guard,
            sequence_value: sequence_value_sql(&schema),
            writers_skip: writers_skip_sql(&options.schema),
            is_live: format!("bin >= {first_bin}"),
            schema,
            shard,
            stored,
            sent,
        }
    }

    /// The condition that an event is live and belongs to a shard being read. In a sharded stream, the parameter with
    /// the number `all_shards` selects all shards, or else the next parameter lists them.
    fn is_wanted(&self, all_shards: usize) -> String {
        let is_live = &self.is_live;
        let shard_list = all_shards + 1;

        match &self.shard {
            Some(shard) => {
                format!("{is_live} AND (${all_shards}::boolean OR {shard} = ANY (${shard_list}::integer[]))")
            }
            None => is_live.clone(),
        }
    }
}

/// An expression that is 1 if writers skip `NOTIFY`, 0 if they do not, and -1 if the role may not read the wake lease.
///
/// Select it before the id sequence, which then covers every writer that has skipped its notification.
fn writers_skip_sql(schema: &str) -> String {
    let wake = regclass(schema, "wake");

    format!(
        "CASE WHEN has_sequence_privilege({wake}, 'SELECT, USAGE')
           THEN (pg_sequence_last_value({wake}) > date_part('epoch', clock_timestamp()) * 1000)::integer::bigint
           ELSE -1
         END"
    )
}

/// Selects the events that the snapshot `s2` sees and the snapshot $1 does not. `s2` is the snapshot in $2, or the
/// current one; the guard's `OFFSET` computes it once. If there are more than `events_max`, the window is large and
/// only one event is returned. Every row starts with the columns of `PollHead`.
///
/// Plan: index ranges on (txid, id) only. The ranges exclude transactions that run at both snapshots or began after
/// `s2`, because a bulk writer may have millions of uncommitted rows.
fn poll_sql(parts: &Fragments<'_>, events_max: usize) -> String {
    let Fragments { schema, guard, sequence_value, writers_skip, stored, sent, .. } = parts;
    let is_wanted = parts.is_wanted(3);
    // One extra row shows that the window is large. In the result, `found` counts the rows, `k` numbers them, and
    // `drawn` is the id sequence's value.
    let n = events_max + 1;

    // The transactions that began after the snapshot $1 are one range. Each one that was running at $1 and has ended is another.
    let ranges = "SELECT pg_snapshot_xmax($1::pg_snapshot) AS first, pg_snapshot_xmax(s.s2) AS after
         UNION ALL
         SELECT x, (x::text::bigint + 1)::text::xid8
         FROM pg_snapshot_xip($1::pg_snapshot) x
         WHERE pg_visible_in_snapshot(x, s.s2)
         OFFSET 0";

    // Each poll prepares this subquery's expressions once per partition, so it selects only plain columns.
    let events = format!(
        "SELECT r.*
         FROM ({ranges}) t
         CROSS JOIN LATERAL (
           SELECT {PLAIN_COLUMNS}
           FROM {schema}.outbox
           WHERE {is_wanted} AND txid >= t.first AND txid < t.after AND pg_visible_in_snapshot(txid, s.s2)
           ORDER BY txid, id
           LIMIT {n}
         ) r
         LIMIT {n}"
    );

    format!(
        "SELECT s.s2::text, s.writers_skip, s.drawn, found, k, {sent}
         FROM (
           SELECT coalesce(nullif($2::text, '')::pg_snapshot, pg_current_snapshot()) AS s2,
             {writers_skip} AS writers_skip,
             {sequence_value} AS drawn
           {guard}
         ) s
         LEFT JOIN LATERAL (
           SELECT found, k, {stored}
           FROM (
             SELECT count(*) OVER () AS found, row_number() OVER () AS k, u.*
             FROM ({events}) u
           ) w WHERE found < {n} OR k = 1 ORDER BY id) o ON true"
    )
}

/// Reads the sequence after taking the snapshot, so that its value covers every visible id.
fn open_sql(parts: &Fragments<'_>) -> String {
    let sequence_value = &parts.sequence_value;

    format!(
        "SELECT s.s2::text, {sequence_value}
         FROM (SELECT pg_current_snapshot() AS s2 OFFSET 0) s"
    )
}

/// Selects the first id above $1, or null.
fn next_id_sql(parts: &Fragments<'_>) -> String {
    let Fragments { schema, guard, is_live, .. } = parts;

    format!(
        "SELECT (
           SELECT id
           FROM {schema}.outbox
           WHERE {is_live} AND id > $1
           ORDER BY id
           LIMIT 1
         )
         {guard}"
    )
}

/// Selects the events with an id in ($3, $4] whose transactions were running at the snapshot $1 and had ended by $2.
fn late_sql(parts: &Fragments<'_>, events_max: usize) -> String {
    let Fragments { schema, guard, stored, sent, .. } = parts;
    let is_wanted = parts.is_wanted(5);

    format!(
        "SELECT {sent}
         FROM (
           SELECT x
           FROM pg_snapshot_xip($1::pg_snapshot) x
           WHERE pg_visible_in_snapshot(x, $2::pg_snapshot)
           OFFSET 0
         ) t
         CROSS JOIN LATERAL (
           SELECT {stored}
           FROM {schema}.outbox
           WHERE {is_wanted}
             AND txid >= t.x AND txid <= t.x
             AND id > $3 AND id <= $4
           ORDER BY txid, id
           LIMIT {events_max}
         ) r
         ORDER BY id
         LIMIT {events_max}
         {guard}"
    )
}

/// Selects the events with an id in ($1, $2] that became visible between the snapshots $3 and $4.
///
/// Plan: the primary key only. Given a range on txid, the planner would use (txid, id) and sort.
fn page_sql(parts: &Fragments<'_>) -> String {
    let Fragments { schema, guard, stored, sent, .. } = parts;
    let is_wanted = parts.is_wanted(5);

    format!(
        "SELECT {sent}
         FROM (
           SELECT {stored}
           FROM {schema}.outbox
           WHERE {is_wanted}
             AND id > $1 AND id <= $2
             AND NOT pg_visible_in_snapshot(txid, $3::pg_snapshot)
             AND pg_visible_in_snapshot(txid, $4::pg_snapshot)
           ORDER BY id
           {guard}
         ) o
         ORDER BY id"
    )
}

/// Before a large window opens, stores the same position again with a new id floor ($4) and transaction id, so that the
/// next window need not rescan this one's ids. Returns no row if the lease's epoch is no longer $3.
fn barrier_sql(schema: &str) -> String {
    format!(
        "WITH fence AS MATERIALIZED (
           SELECT 1
           FROM {schema}.lease
           WHERE stream = $1 AND shard = $2 AND epoch = $3
           FOR SHARE
         )
         INSERT INTO {schema}.cursor (
           stream, shard, epoch, since, until, last_id, max_id, id_floor, events,
           relay, system_id, database, generation, sent_at, shards
         )
         SELECT $1, $2, $3, c.since, c.until, c.last_id, c.max_id, $4::bigint, 0,
           c.relay, c.system_id, c.database, c.generation, c.sent_at, c.shards
         FROM fence, (
           SELECT *
           FROM {schema}.cursor
           WHERE stream = $1 AND shard = $2
           ORDER BY seq DESC
           LIMIT 1
         ) c
         RETURNING seq"
    )
}
