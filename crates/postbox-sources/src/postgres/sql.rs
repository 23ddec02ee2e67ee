//! Every statement of the log, built once per tenure with the quoted schema. Each was chosen by measurement: the plan
//! that it must get is said beside it, and the plan tests hold it.

use super::clock::NOW_US;
use super::layout::Layout;
use super::log::NOTHING;
use super::{PostgresOptions, ids};
use crate::crashes::{counted, suspected};
use crate::size_limit::{content_sql, name_sql};
pub(crate) use postbox::schema::quote as quoted;

/// The columns to read from the table. `available_at` is null where it has passed. `oversize` is the event's size where
/// that exceeds `bytes_max`.
fn stored(bytes_max: i64) -> String {
    // For text and bytea, octet_length reads only the value's header.
    let plain = "octet_length(aggregate_type)::bigint + octet_length(aggregate_id) + octet_length(event_type) \
                 + octet_length(content_type) + coalesce(octet_length(destination), 0) + coalesce(octet_length(payload_binary), 0)";
    // JSON has to be decompressed to be measured. Its stored size usually decides: compression gains less than 256 times,
    // and jsonb is up to six times as long as text.
    let at_most = "coalesce(pg_column_size(payload), 0) * 256::bigint + pg_column_size(headers) * 1536::bigint";
    let json = format!(
        "CASE WHEN pg_column_size(payload) - 4 > {bytes_max} THEN pg_column_size(payload) - 4 \
         ELSE coalesce(octet_length(payload::text), 0) END + octet_length(headers::text)"
    );
    format!(
        "id, event_id, aggregate_type, aggregate_id, aggregate_seq, event_type, schema_version, payload, payload_binary, \
         content_type, headers, destination, created_at, CASE WHEN available_at > now() THEN available_at END AS available_at, \
         CASE WHEN {plain} + {at_most} > {bytes_max} THEN nullif(greatest({plain} + {json}, {bytes_max}), {bytes_max}) END AS oversize"
    )
}

/// The columns of [`stored`] to send, in the order that `row.rs` expects.
fn sent() -> String {
    let [aggregate_type, aggregate_id, event_type, destination] =
        ["aggregate_type", "aggregate_id", "event_type", "destination"].map(name_sql);
    let content = ["payload", "payload_binary", "content_type", "headers"].map(content_sql).join(", ");
    format!(
        "id, event_id, {aggregate_type}, {aggregate_id}, aggregate_seq, {event_type}, schema_version, {content}, {destination}, \
         created_at, available_at, oversize"
    )
}

/// The id sequence's last value; every id that any statement has drawn is at most that.
pub(crate) fn drawn(schema: &str) -> String {
    format!("(SELECT CASE WHEN is_called THEN last_value ELSE last_value - 1 END FROM {schema}.outbox_id_seq)")
}

/// The reading statements.
pub(crate) struct ReadSql {
    pub(crate) poll: String,
    pub(crate) open: String,
    pub(crate) ids: String,
    pub(crate) next_id: String,
    pub(crate) late: String,
    pub(crate) page: String,
    pub(crate) barrier: String,
    pub(crate) hold: String,
    pub(crate) lie_down: String,
    pub(crate) transaction_id: String,
}

impl ReadSql {
    /// A poll returns `poll_events_max` events at most; above that, the window is large.
    pub(super) fn new(options: &PostgresOptions, layout: &Layout, event_bytes_max: i64) -> ReadSql {
        let PostgresOptions { shard, shards, poll_events_max: poll_max, page_events_max: page_max, .. } = *options;
        let (schema, generation, guard) = (quoted(&options.schema), layout.generation, &layout.guard);
        let drawn = drawn(&schema);
        // Older generations hold transaction ids of another cluster, and what is kept below them was passed by all.
        let live = format!("bin >= {} AND ", 6 * generation);
        // Where the stream is divided: all shards, or those named, by the parameters `n` and the next; and each event with its own.
        let slot = format!("{schema}.slot(aggregate_type, aggregate_id) % {shards}");
        let from = |n: usize| {
            let whose = format!("(${n}::boolean OR {slot} = ANY (${}::integer[])) AND ", n + 1);
            format!("FROM {schema}.outbox WHERE {live}{}", if shards > 1 { &whose } else { "" })
        };
        let (mut event, mut sent) = (stored(event_bytes_max), sent());
        if shards > 1 {
            (event, sent) = (format!("({slot})::bigint AS shard, {event}"), format!("shard, {sent}"));
        }
        let (n, from_poll, from_page) = (poll_max + 1, from(3), from(5));
        ReadSql {
            // Index ranges on (txid, id) only. A running transaction that s2 does not see either is not walked, nor is one
            // that began after s2: a bulk writer's rows may be millions. OFFSET 0: s2 is computed once. It is now, or what $2 names.
            poll: format!(
                "SELECT s.s2::text, s.drawn, found, k, {sent} FROM (SELECT coalesce(nullif($2::text, '')::pg_snapshot, pg_current_snapshot()) AS s2, {drawn} AS drawn {guard}) s \
                 LEFT JOIN LATERAL (SELECT * FROM (SELECT count(*) OVER () AS found, row_number() OVER () AS k, u.* FROM (\
                 (SELECT {event} {from_poll} txid >= pg_snapshot_xmax($1::pg_snapshot) AND txid < pg_snapshot_xmax(s.s2) \
                 AND pg_visible_in_snapshot(txid, s.s2) ORDER BY txid, id LIMIT {n}) \
                 UNION ALL \
                 (SELECT r.* FROM (SELECT x FROM pg_snapshot_xip($1::pg_snapshot) x WHERE pg_visible_in_snapshot(x, s.s2) OFFSET 0) t \
                 CROSS JOIN LATERAL (SELECT {event} {from_poll} txid >= t.x AND txid <= t.x ORDER BY txid, id LIMIT {n}) r LIMIT {n})\
                 ) u) w WHERE found < {n} OR k = 1 ORDER BY id) o ON true"
            ),
            // After the snapshot is taken, so that all it sees have their ids drawn.
            open: format!("SELECT s.s2::text, {drawn} FROM (SELECT pg_current_snapshot() AS s2 OFFSET 0) s"),
            ids: format!("{} {guard}", ids::statement(&options.schema, generation, shard, shards)),
            next_id: format!(
                "SELECT (SELECT id FROM {schema}.outbox WHERE {live} id > $1 ORDER BY id LIMIT 1) {guard}"
            ),
            // The part of a large window below its floor: transactions that were running at `since`.
            late: format!(
                "SELECT {sent} FROM (SELECT x FROM pg_snapshot_xip($1::pg_snapshot) x WHERE pg_visible_in_snapshot(x, $2::pg_snapshot) OFFSET 0) t \
                 CROSS JOIN LATERAL (SELECT {event} {from_page} txid >= t.x AND txid <= t.x AND id > $3 AND id <= $4 ORDER BY txid, id LIMIT {page_max}) r \
                 ORDER BY id LIMIT {page_max} {guard}"
            ),
            // The primary key alone: with a range on txid the planner takes (txid, id) and sorts.
            page: format!(
                "SELECT {sent} FROM (SELECT {event} {from_page} id > $1 AND id <= $2 AND NOT pg_visible_in_snapshot(txid, $3::pg_snapshot) \
                 AND pg_visible_in_snapshot(txid, $4::pg_snapshot) ORDER BY id {guard}) o ORDER BY id"
            ),
            // The stored position again with a new floor and a new transaction id, before a large window is opened.
            barrier: format!(
                "WITH fence AS MATERIALIZED (SELECT 1 FROM {schema}.lease WHERE stream = $1 AND shard = $2 AND epoch = $3 FOR SHARE) \
                 INSERT INTO {schema}.cursor (stream, shard, epoch, since, until, last_id, max_id, id_floor, events, relay, system_id, database, generation, sent_at, shards) \
                 SELECT $1, $2, $3, c.since, c.until, c.last_id, c.max_id, $4::bigint, 0, c.relay, c.system_id, c.database, c.generation, c.sent_at, c.shards FROM fence, \
                 (SELECT * FROM {schema}.cursor WHERE stream = $1 AND shard = $2 ORDER BY seq DESC LIMIT 1) c RETURNING seq"
            ),
            // The wake lease: nobody needs to notify before then.
            hold: "SELECT setval($1::text::regclass, (extract(epoch FROM clock_timestamp()) * 1000)::bigint + $2)"
                .into(),
            lie_down: "SELECT setval($1::text::regclass, 1)".into(),
            transaction_id: "SELECT pg_current_xact_id()::text".into(),
        }
    }
}

/// The statements of the lease and the cursor.
pub(crate) struct SettleSql {
    pub(crate) enrol: String,
    pub(crate) shards: String,
    pub(crate) named: String,
    pub(crate) acquire: String,
    pub(crate) remaining: String,
    pub(crate) renew: String,
    pub(crate) suspect: String,
    pub(crate) release: String,
    pub(crate) drawn: String,
    pub(crate) record: String,
    pub(crate) record_held: String,
}

impl SettleSql {
    pub(crate) fn new(schema: &str) -> SettleSql {
        let schema = quoted(schema);
        // Waits for a rival's UPDATE, then looks at the epoch again: no row means that the lease is lost.
        let fence = format!(
            "WITH fence AS MATERIALIZED (SELECT shards FROM {schema}.lease WHERE stream = $1 AND shard = $2 AND epoch = $3 FOR SHARE)"
        );
        let cursor = format!(
            "INSERT INTO {schema}.cursor (stream, shard, epoch, since, until, last_id, max_id, id_floor, events, relay, system_id, database, generation, sent_at, shards) \
             SELECT $1, $2, $3, $4::pg_snapshot, $5::pg_snapshot, $6::bigint, $7::bigint, $8::bigint, $9::integer, $10::text, $11::bigint, $12::oid, \
             $13::smallint, now() - $14::bigint * interval '1 microsecond', fence.shards FROM fence"
        );
        SettleSql {
            // A new stream that is not to begin with the oldest event: all its shards have passed what is older, under the epoch -1.
            // A cursor row of that age saw only what had committed by then, so that nothing younger is left out; the furthest one leaves most out.
            // After a rebase even one that begins with the oldest event has passed those of the generations before.
            enrol: format!(
                "WITH first AS (INSERT INTO {schema}.lease (stream, shard, shards) VALUES ($1, 0, $2) ON CONFLICT DO NOTHING RETURNING shards), \
                 others AS (INSERT INTO {schema}.lease (stream, shard, shards) SELECT $1, n, shards FROM first, generate_series(1, $2::smallint - 1) n), \
                 point AS (SELECT * FROM (SELECT 1 AS n, pg_current_snapshot() AS since, pg_current_xact_id() AS xid, 0::bigint AS id_floor, \
                 coalesce((SELECT id FROM {schema}.outbox ORDER BY id DESC LIMIT 1), 0) AS max_id WHERE $3::float8 = 0 UNION ALL \
                 (SELECT 2, since, xid, id_floor, max_id FROM {schema}.cursor WHERE $3::float8 > 0 AND at <= clock_timestamp() - make_interval(secs => $3::float8) \
                 AND system_id = $5 AND database = $6 AND generation = $7 ORDER BY pg_snapshot_xmax(since) DESC, at DESC LIMIT 1) UNION ALL \
                 SELECT 3, '{NOTHING}', pg_current_xact_id(), 0, 0 WHERE $7::smallint > 0) p ORDER BY p.n LIMIT 1) \
                 INSERT INTO {schema}.cursor (stream, shard, shards, epoch, since, xid, id_floor, max_id, events, relay, system_id, database, generation) \
                 SELECT $1, shard, $2, -1, since, xid, id_floor, max_id, 0, $4, $5, $6, $7 FROM first, point, generate_series(0, $2::smallint - 1) shard"
            ),
            shards: format!(
                "SELECT max(shards), coalesce(bool_or(named), false) FROM {schema}.lease WHERE stream = $1"
            ),
            // A relay without a sink may be at work, which prints what is meant for the place: it ends with that.
            named: format!(
                "UPDATE {schema}.lease SET named = true, epoch = epoch + (owner IS NOT NULL)::int, owner = NULL, until = NULL WHERE stream = $1 AND NOT named"
            ),
            // A lease that ends later than one can is from before the server's clock went back. Its own is the one of the epoch that this
            // log took last: the owner's name is that of all relays of a process, and one that was stopped may still have a call on its way.
            // Both, since a server that lost its last writes gives an epoch twice.
            acquire: format!(
                "UPDATE {schema}.lease SET owner = $3, epoch = epoch + 1, until = clock_timestamp() + make_interval(secs => $4), \
                 lasts = make_interval(secs => $4), archives = $8, {} WHERE stream = $1 AND shard = $2 AND shards = $5 AND NOT ($7 AND named) \
                 AND (closed IS NULL OR closed <= clock_timestamp()) AND (until IS NULL OR until <= clock_timestamp() OR until > clock_timestamp() + 2 * lasts OR (epoch = $6 AND owner = $3)) RETURNING epoch, crashes, suspect, alone",
                counted("(owner <> $3) IS TRUE")
            ),
            remaining: format!(
                "SELECT greatest(0, extract(epoch FROM greatest(until, closed) - clock_timestamp()))::float8 FROM {schema}.lease WHERE stream = $1 AND shard = $2"
            ),
            renew: format!(
                "UPDATE {schema}.lease SET until = clock_timestamp() + make_interval(secs => $4), error = $5 \
                 WHERE stream = $1 AND shard = $2 AND epoch = $3 AND until > clock_timestamp() RETURNING {NOW_US}, acts"
            ),
            suspect: format!(
                "UPDATE {schema}.lease SET {} WHERE stream = $1 AND shard = $2 AND epoch = $3",
                suspected("$4::text", "$5::text")
            ),
            release: format!(
                "UPDATE {schema}.lease SET until = NULL, owner = NULL, error = $4 WHERE stream = $1 AND shard = $2 AND epoch = $3"
            ),
            drawn: format!("SELECT {}", drawn(&schema)),
            record: format!("{fence} {cursor} RETURNING seq"),
            record_held: record_held(&schema, &fence, &cursor),
        }
    }
}

/// Held rows and, where the mark moves ($27), the cursor's row; both or neither. What an operator has done with a row since
/// its event was taken stands, unless that was published. `replay` is said of new letters only, and their event has died again.
/// A row that belongs to another event with the same id must not be overwritten: `event_id` becomes null, which fails the statement.
fn record_held(schema: &str, fence: &str, cursor: &str) -> String {
    format!(
        "{fence}, held AS (INSERT INTO {schema}.held AS h (stream, shard, relay, id, key, aggregate_type, aggregate_id, event_id, event_type, \
         event_created_at, state, attempts, due_at, error, sent_at, replay, act, failing) \
         SELECT $1, $2, $10, u.id, u.key, u.at, u.ai, u.eid::uuid, u.et, timestamptz '1970-01-01 00:00:00+00' + u.made * interval '1 microsecond', \
         u.state, u.attempts, coalesce((SELECT o.available_at FROM {schema}.outbox o WHERE u.state = 'delayed' AND o.id = u.id ORDER BY o.id LIMIT 1), \
         clock_timestamp() + u.due * interval '1 microsecond'), u.error, \
         now() - u.sent * interval '1 microsecond', u.replay, u.act, u.failing * interval '1 microsecond' \
         FROM fence, unnest($15::bigint[], $16::bigint[], $17::text[], $18::text[], $19::text[], $20::text[], $21::bigint[], $22::text[], \
         $23::integer[], $24::bigint[], $25::text[], $26::bigint[], $28::bigint[], $29::bigint[], $30::bigint[]) \
         AS u (id, key, at, ai, eid, et, made, state, attempts, due, error, sent, replay, act, failing) \
         ON CONFLICT (stream, id, replay) DO UPDATE SET shard = excluded.shard, state = excluded.state, attempts = excluded.attempts, failing = excluded.failing, due_at = excluded.due_at, \
         error = coalesce(excluded.error, h.error), sent_at = coalesce(excluded.sent_at, h.sent_at), relay = excluded.relay, \
         event_id = CASE WHEN h.event_id = excluded.event_id THEN h.event_id END, \
         changed_at = clock_timestamp() WHERE h.event_id <> excluded.event_id OR h.act = excluded.act OR excluded.state IN ('done', 'replay')), moved AS ({cursor} WHERE $27::boolean) SELECT 1 FROM fence"
    )
}

/// The statements on the relays that share a stream.
pub(crate) struct GroupSql {
    pub(crate) look: String,
    pub(crate) leave: String,
}

impl GroupSql {
    pub(crate) fn new(schema: &str) -> GroupSql {
        let schema = quoted(schema);
        let named = format!("SELECT FROM {schema}.lease WHERE stream = $1 AND named");
        GroupSql {
            // First the other relays, then the shards in their order. Most looks write nothing. $6: it would print events that have
            // a place by now, and is none of those that share them.
            look: format!(
                "WITH lives AS (INSERT INTO {schema}.relay (stream, owner, until) SELECT $1, $2, clock_timestamp() + make_interval(secs => $3) \
                 WHERE NOT ($6 AND EXISTS ({named})) AND NOT EXISTS (SELECT FROM {schema}.relay WHERE stream = $1 AND owner = $2 AND until > clock_timestamp() + make_interval(secs => $3 * $4::float8)) \
                 ON CONFLICT (stream, owner) DO UPDATE SET until = excluded.until), \
                 gone AS (DELETE FROM {schema}.relay WHERE stream = $1 AND owner <> $2 AND until < clock_timestamp() - interval '1 hour') \
                 SELECT NULL::smallint AS shard, owner FROM {schema}.relay WHERE stream = $1 AND owner <> $2 AND until > clock_timestamp() \
                 UNION ALL (SELECT shard, CASE WHEN until > clock_timestamp() AND until <= clock_timestamp() + 2 * lasts THEN owner END \
                 FROM {schema}.lease WHERE stream = $1 AND (closed IS NULL OR closed <= clock_timestamp()) ORDER BY shard) \
                 UNION ALL SELECT (-1)::smallint, NULL WHERE $6 AND EXISTS ({named}) \
                 UNION ALL SELECT NULL, NULL WHERE $5 AND EXISTS (SELECT FROM {schema}.held h WHERE stream = $1 AND state = 'dead' AND replay = 0 \
                 AND EXISTS (SELECT FROM {schema}.outbox o WHERE o.id = h.id))"
            ),
            leave: format!("DELETE FROM {schema}.relay WHERE stream = $1 AND owner = $2"),
        }
    }
}

/// Whether the event of the held row `h` is still in the outbox. A writer may have given its id to another event.
pub(super) fn event_exists(schema: &str) -> String {
    format!("EXISTS (SELECT FROM {schema}.outbox o WHERE o.id = h.id AND o.event_id = h.event_id OFFSET 0)")
}

/// The statements on held events.
pub(crate) struct HeldSql {
    pub(crate) load: String,
    pub(crate) acts: String,
    pub(crate) next_due: String,
    pub(crate) ready: String,
    pub(crate) letters: String,
    pub(crate) events: String,
}

impl HeldSql {
    pub(crate) fn new(schema: &str, event_bytes_max: i64) -> HeldSql {
        let schema = quoted(schema);
        const DUE: &str = "state IN ('retry', 'delayed', 'replay')";
        // A row whose event was taken from the outbox by hand would be due for ever: `orphans` closes it.
        // OFFSET 0 has it looked up for each row that is taken, and never joined, by a planner that knows nothing of the outbox yet.
        let exists = event_exists(&schema);
        let id_exists = format!("EXISTS (SELECT FROM {schema}.outbox o WHERE o.id = h.id OFFSET 0)"); // keeps `load` index-only
        let held = format!(
            "SELECT id, attempts, state, replay, act, (extract(epoch FROM failing) * 1000000)::bigint, (extract(epoch FROM greatest(due_at, 'epoch')) * 1000000)::bigint, event_id::text, key \
             FROM {schema}.held h WHERE stream = $1 AND shard = $2"
        );
        // Each row of two arrays: a set that is hashed once.
        let not_in = |ids: &str, replays: &str| {
            format!("(id, replay) NOT IN (SELECT * FROM unnest({ids}::bigint[], {replays}::bigint[]))")
        };
        const BEHIND: &str = "state IN ('retry', 'waiting', 'dead')"; // in the words of the index
        HeldSql {
            acts: format!("SELECT acts FROM {schema}.lease WHERE stream = $1 AND shard = $2"),
            // A million may wait, and to look for each one's event would take longer than the lease lasts. One without its
            // event holds up nobody: its key is open.
            load: format!(
                "SELECT key, count(*), bool_or(state <> 'waiting') FROM {schema}.held h \
                 WHERE stream = $1 AND shard = $2 AND {BEHIND} AND (state <> 'dead' OR $3) AND {} AND (state = 'waiting' OR {id_exists}) GROUP BY key",
                not_in("$4", "$5")
            ),
            next_due: format!(
                "SELECT (extract(epoch FROM statement_timestamp()) * 1000000)::bigint, \
                 (SELECT (extract(epoch FROM least(due_at, statement_timestamp() + interval '100 years') - statement_timestamp()) * 1000000)::bigint \
                 FROM {schema}.held h WHERE stream = $1 AND shard = $2 AND {DUE} AND {} AND {exists} ORDER BY due_at LIMIT 1)",
                not_in("$3", "$4")
            ),
            // Those that are due, and those waiting under an open key: no payload is touched. Any keys do, as many as fill the hand: there
            // may be a hundred thousand, after a retry of all. Not clock_timestamp(), for which each row that is not due yet would be read.
            ready: format!(
                "(SELECT * FROM ({held} AND {DUE} AND due_at <= statement_timestamp() AND {skip} AND {exists} ORDER BY due_at, id LIMIT $5) d) \
                 UNION ALL \
                 (SELECT w.* FROM unnest($4::bigint[]) k CROSS JOIN LATERAL ({held} AND key = k AND {BEHIND} AND state = 'waiting' \
                 AND {skip} AND {exists} ORDER BY id LIMIT $5) w LIMIT $5) \
                 ORDER BY id LIMIT $5",
                skip = not_in("$3", "$6")
            ),
            letters: format!(
                "SELECT h.id, h.replay, h.error, h.attempts FROM unnest($2::bigint[], $3::bigint[]) d (id, replay) \
                 JOIN {schema}.held h ON h.stream = $1 AND h.id = d.id AND h.replay = d.replay"
            ),
            // The two ids find an event, whatever its bin.
            events: format!(
                "SELECT {} FROM unnest($1::bigint[], $2::text[]::uuid[]) h (held_id, held_event) CROSS JOIN LATERAL \
                 (SELECT {} FROM {schema}.outbox WHERE id = held_id AND event_id = held_event ORDER BY id LIMIT 1) o ORDER BY o.id",
                sent(),
                stored(event_bytes_max)
            ),
        }
    }
}
