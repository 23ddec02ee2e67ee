//! The reader's SQL statements, built once per lease term. Each was chosen by measurement. The comments state the query
//! plan that a statement must get, and the plan tests enforce it.

use crate::outbox::postgres::options::PostgresOptions;
use crate::outbox::postgres::schema::event_row::{sent_columns, stored_columns};
use crate::outbox::postgres::schema::layout::{Layout, regclass, sequence_value_sql};
use crate::outbox::postgres::state::id_bounds;
use postbox::schema::quote;

/// The reading statements.
pub(super) struct ReadSql {
    pub(super) poll: String,
    pub(super) peek: String,
    pub(super) open: String,
    pub(super) ids: String,
    pub(super) next_id: String,
    pub(super) late: String,
    pub(super) page: String,
    pub(super) barrier: String,
    pub(super) hold: String,
    pub(super) release_wake: String,
}

impl ReadSql {
    /// A poll returns `poll_events_max` events at most; above that, the window is large.
    pub(super) fn new(options: &PostgresOptions, layout: &Layout, event_bytes_max: i64) -> ReadSql {
        let PostgresOptions { shard, shards, poll_events_max: poll_max, page_events_max: page_max, .. } = *options;
        let (schema, generation, guard) = (quote(&options.schema), layout.generation, &layout.guard);
        let sequence_value = sequence_value_sql(&schema);

        // Read before the id sequence, which then covers every writer that has skipped its notification.
        let wake = regclass(&options.schema, "wake");
        let writers_skip = format!(
            "CASE WHEN has_sequence_privilege({wake}, 'SELECT, USAGE')
             THEN (pg_sequence_last_value({wake}) > date_part('epoch', clock_timestamp()) * 1000)::integer::bigint
             ELSE -1 END"
        );

        // Skip older generations, whose transaction ids come from another cluster, and `outbox_kept`, which all streams
        // have passed.
        let live = format!("bin >= {} AND ", 6 * generation);
        // In a sharded stream, parameter `n` selects all shards, or else parameter `n + 1` lists them. Each event is
        // returned with its shard.
        let slot = format!("{schema}.slot(aggregate_type, aggregate_id) % {shards}");
        let from = |n: usize| {
            let shard_filter = format!("(${n}::boolean OR {slot} = ANY (${}::integer[])) AND ", n + 1);
            format!("FROM {schema}.outbox WHERE {live}{}", if shards > 1 { &shard_filter } else { "" })
        };
        let (mut event, mut sent) = (stored_columns(event_bytes_max), sent_columns());
        if shards > 1 {
            (event, sent) = (format!("({slot})::bigint AS shard, {event}"), format!("shard, {sent}"));
        }
        let (n, from_poll, from_page) = (poll_max + 1, from(3), from(5));
        ReadSql {
            // Plan: index ranges on (txid, id) only. s2 is the snapshot in $2, or the current one; OFFSET 0 computes it
            // once. The ranges exclude transactions that run at both snapshots or began after s2, because a bulk writer
            // may have millions of uncommitted rows.
            poll: format!(
                "SELECT s.s2::text, s.writers_skip, s.drawn, found, k, {sent} \
                 FROM (SELECT coalesce(nullif($2::text, '')::pg_snapshot, pg_current_snapshot()) AS s2, \
                 {writers_skip} AS writers_skip, {sequence_value} AS drawn {guard}) s \
                 LEFT JOIN LATERAL (SELECT * FROM (SELECT count(*) OVER () AS found, row_number() OVER () AS k, u.* FROM (\
                 (SELECT {event} {from_poll} txid >= pg_snapshot_xmax($1::pg_snapshot) AND txid < pg_snapshot_xmax(s.s2) \
                 AND pg_visible_in_snapshot(txid, s.s2) ORDER BY txid, id LIMIT {n}) \
                 UNION ALL \
                 (SELECT r.* FROM (SELECT x FROM pg_snapshot_xip($1::pg_snapshot) x WHERE pg_visible_in_snapshot(x, s.s2) OFFSET 0) t \
                 CROSS JOIN LATERAL (SELECT {event} {from_poll} txid >= t.x AND txid <= t.x ORDER BY txid, id LIMIT {n}) r LIMIT {n})\
                 ) u) w WHERE found < {n} OR k = 1 ORDER BY id) o ON true"
            ),
            // Touches no partition. It needs no guard, because it never moves the position.
            peek: format!("SELECT {writers_skip}, {sequence_value}"),
            // Reads the sequence after taking the snapshot, so that its value covers every visible id.
            open: format!("SELECT s.s2::text, {sequence_value} FROM (SELECT pg_current_snapshot() AS s2 OFFSET 0) s"),
            ids: format!("{} {guard}", id_bounds::bounds_sql(&options.schema, generation, shard, shards)),
            next_id: format!(
                "SELECT (SELECT id FROM {schema}.outbox WHERE {live} id > $1 ORDER BY id LIMIT 1) {guard}"
            ),
            // The part of a large window below its floor: transactions that were running at `since`.
            late: format!(
                "SELECT {sent} FROM (SELECT x FROM pg_snapshot_xip($1::pg_snapshot) x WHERE pg_visible_in_snapshot(x, $2::pg_snapshot) OFFSET 0) t \
                 CROSS JOIN LATERAL (SELECT {event} {from_page} txid >= t.x AND txid <= t.x AND id > $3 AND id <= $4 ORDER BY txid, id LIMIT {page_max}) r \
                 ORDER BY id LIMIT {page_max} {guard}"
            ),
            // Plan: the primary key only. Given a range on txid, the planner would use (txid, id) and sort.
            page: format!(
                "SELECT {sent} FROM (SELECT {event} {from_page} id > $1 AND id <= $2 AND NOT pg_visible_in_snapshot(txid, $3::pg_snapshot) \
                 AND pg_visible_in_snapshot(txid, $4::pg_snapshot) ORDER BY id {guard}) o ORDER BY id"
            ),
            // Before a large window opens, stores the same position again with a new id floor and transaction id.
            barrier: format!(
                "WITH fence AS MATERIALIZED (SELECT 1 FROM {schema}.lease WHERE stream = $1 AND shard = $2 AND epoch = $3 FOR SHARE) \
                 INSERT INTO {schema}.cursor (stream, shard, epoch, since, until, last_id, max_id, id_floor, events, relay, system_id, database, generation, sent_at, shards) \
                 SELECT $1, $2, $3, c.since, c.until, c.last_id, c.max_id, $4::bigint, 0, c.relay, c.system_id, c.database, c.generation, c.sent_at, c.shards FROM fence, \
                 (SELECT * FROM {schema}.cursor WHERE stream = $1 AND shard = $2 ORDER BY seq DESC LIMIT 1) c RETURNING seq"
            ),
            // Extends the wake lease. Writers skip NOTIFY until it expires.
            hold: "SELECT setval($1::text::regclass, (extract(epoch FROM clock_timestamp()) * 1000)::bigint + $2)"
                .into(),
            release_wake: "SELECT setval($1::text::regclass, 1)".into(),
        }
    }
}
