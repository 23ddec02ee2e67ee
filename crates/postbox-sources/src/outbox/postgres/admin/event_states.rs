//! The query that works out an event's state in each stream. The outbox stores no state, so it follows from the held
//! rows and from the position of each shard's cursor. Searches, scans, replays and erasures all use it.
//!
//! `outbox.bin` is an event's partition. Generation `g` has the six bins from `6 * g`, and each `postbox rebase` starts
//! a new generation, because the old transaction ids are no longer valid. Bin -1 is `outbox_kept`, which no cursor
//! reads: it has events that were still held when their partition expired, and events restored from the archive.
//!
//! A cursor has passed the transactions that its snapshot `since` sees. While the relay pages towards a later snapshot,
//! `until`, the cursor has also passed the events that `until` sees, up to the id `last_id`.

use super::conditions::Rows;
use super::session::{AdminSession, IdRange, Parameters};
use crate::admin::acts::Selection;

impl AdminSession {
    /// Like `event_states_sql`, for the selected events in one batch of ids.
    pub(super) fn batch_states_sql(
        &self,
        selection: &Selection,
        batch: IdRange,
        streams: &[String],
        values: &mut Parameters,
    ) -> String {
        let IdRange { above, up_to } = batch;
        let selected = self.conditions(selection, "o", Rows::Outbox, values);
        self.event_states_sql(&format!("o.id > {above} AND o.id <= {up_to} AND {selected}"), streams, values)
    }

    /// A query for the state in each stream of the outbox rows `o` that meet `condition`.
    ///
    /// `at` has the newest cursor of each shard. `begun` has the first one, if its `epoch` is -1: that marks the
    /// starting point of a stream that skipped older events. The first cursor may predate a reshard, so `begun` tries
    /// the shard numbers of the current shard count and of all earlier counts, which `lease.former` lists.
    ///
    /// `slot() % shards` is the shard of an event's aggregate. The held row with `replay = 0` tracks the first
    /// delivery, and those with `replay > 0` track replays. The stream is `''` if none of `streams` has a lease row.
    ///
    /// The lateral join looks up one `held` row by its full key. With a plain join the planner, which assumes that the
    /// table is empty, would scan all of the stream's rows for each event.
    ///
    /// The last line leaves out an event in `outbox_kept` (bin -1) that has no held row in this stream. Cursors say
    /// nothing about that partition, so the event's state is unknown.
    pub(super) fn event_states_sql(&self, condition: &str, streams: &[String], values: &mut Parameters) -> String {
        let schema = &self.schema;
        let streams = values.add(streams.to_vec());
        let state = state_sql(schema);
        format!(
            "WITH at AS MATERIALIZED (
               SELECT l.stream, l.shard, l.shards, c.since, c.until, c.last_id, c.generation
               FROM {schema}.lease l
               LEFT JOIN LATERAL (
                 SELECT *
                 FROM {schema}.cursor c
                 WHERE c.stream = l.stream AND c.shard = l.shard
                 ORDER BY c.seq DESC
                 LIMIT 1
               ) c ON true
               WHERE l.stream = ANY ({streams})
             ), begun AS MATERIALIZED (
               SELECT l.stream, c.shard, c.shards, c.since, c.generation
               FROM {schema}.lease l
               CROSS JOIN LATERAL (SELECT max(n) AS most FROM unnest(l.former || l.shards) n) d
               CROSS JOIN generate_series(0, d.most - 1) shard
               CROSS JOIN LATERAL (
                 SELECT *
                 FROM {schema}.cursor c
                 WHERE c.stream = l.stream AND c.shard = shard.shard
                 ORDER BY c.seq
                 LIMIT 1
               ) c
               WHERE l.stream = ANY ({streams}) AND l.shard = 0 AND c.epoch < 0
             )
             SELECT o.id, coalesce(a.stream, '') AS stream, coalesce(a.shard, 0::smallint) AS shard,
               {state} AS state,
               o.event_id, o.event_type, o.aggregate_type, o.aggregate_id, o.destination, o.created_at,
               coalesce(h.attempts, 0) AS attempts,
               CASE WHEN h.state <> 'done' THEN h.error END AS error
             FROM (SELECT * FROM {schema}.outbox o WHERE {condition}) o
             LEFT JOIN at a ON {schema}.slot(o.aggregate_type, o.aggregate_id) % a.shards = a.shard
             LEFT JOIN LATERAL (
               SELECT *
               FROM {schema}.held h
               WHERE h.stream = a.stream AND h.id = o.id AND h.replay = 0
               LIMIT 1
             ) h ON true
             WHERE o.bin >= 0 OR h.state IS NOT NULL"
        )
    }
}

/// The state of the event `o`. Its held row `h` decides, if there is one. Otherwise the event is skipped if the stream
/// began after it and has not replayed it, published if the cursor `a` has passed it, and else pending.
///
/// The stream began after an event of an older generation than its starting point `b`, and after an event of the same
/// generation that `b.since` sees. An event of an older generation than `a` counts as passed, because a rebase rewrites
/// or holds all pending events.
fn state_sql(schema: &str) -> String {
    format!(
        "CASE
           WHEN h.state = 'done' THEN 'published'
           WHEN h.state IS NOT NULL THEN h.state
           WHEN o.bin >= 0
             AND EXISTS (
               SELECT
               FROM begun b
               WHERE b.stream = a.stream
                 AND {schema}.slot(o.aggregate_type, o.aggregate_id) % b.shards = b.shard
                 AND (o.bin < 6 * b.generation
                   OR o.bin < 6 * b.generation + 6 AND pg_visible_in_snapshot(o.txid, b.since)))
             AND NOT EXISTS (
               SELECT
               FROM {schema}.held r
               WHERE r.stream = a.stream AND r.id = o.id AND r.replay > 0 AND r.state <> 'discarded')
             THEN 'skipped'
           WHEN o.bin < 6 * a.generation
             OR pg_visible_in_snapshot(o.txid, a.since)
             OR pg_visible_in_snapshot(o.txid, a.until) AND o.id <= a.last_id
             THEN 'published'
           ELSE 'pending'
         END"
    )
}
