//! Verifies the id range of a window (the events between two snapshots) before the reader pages through it.
//!
//! Paging assumes that ids come from the sequence in order: a transaction that began after a cursor row has ids above
//! that row's `id_floor`. A restarted sequence or an explicit id breaks this assumption. The check scans the `(txid,
//! id)` index and fetches only offending rows.
//!
//! A cursor row's `id_floor` is a value of the id sequence, read before the row's own transaction `xid` began. Only the
//! current generation counts: the six partitions from `bin` `6 * generation` on, whose transaction ids come from this
//! cluster (see `schema::layout`). Their events are called live.

use super::cursor::newest_cursors_sql;
use postbox::schema::quote;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, refused, with_timeout};
use postbox_postgres::internal::wire::{Columns, Wire};
use tokio_postgres::Client;
use tokio_postgres::types::ToSql;

/// The number of transaction ids that one statement covers, limited so that a large backlog cannot cause a timeout.
const TRANSACTIONS_MAX: u64 = 1_000_000;

/// Checks one range of transactions in a window.
///
/// Parameters, all text: stream, `since`, `until` (empty: now), the sequence's value (empty: no upper bound is wanted)
/// and the transaction id to continue at. Columns: the floor, the greatest id above the sequence's value, the first
/// transaction with a reused id, and the transaction id to continue at.
///
/// The subqueries refer to the window as `w`, to its floor as `p.floor`, and to the range as `p.start` and `r.stop`.
/// `w.drawn` is the sequence's value. If no cursor row precedes the window, the floor is just below the smallest id.
pub(crate) fn bounds_sql(schema: &str, generation: i16, shard: i16, shards: i16) -> String {
    let schema = quote(schema);
    let first_bin = 6 * generation;
    // Both fragments are a table with the start of a `WHERE` clause, so that a query can continue with `AND`.
    let live_events = format!("{schema}.outbox WHERE bin >= {first_bin}");
    let stream_cursors = format!("{schema}.cursor WHERE stream = $1 AND generation = {generation}");

    let floor = floor_sql(&stream_cursors, shards);
    let greatest_id = greatest_id_sql(&live_events);
    let first_reuse = first_reuse_sql(&live_events, &later_floors_sql(&stream_cursors, shard));

    format!(
        "SELECT
           coalesce(p.floor, (SELECT id - 1 FROM {live_events} AND id > 0 ORDER BY id LIMIT 1), 0),
           ({greatest_id}),
           ({first_reuse})::text AS reusing_txid,
           nullif(r.stop, pg_snapshot_xmax(w.until))::text AS continue_at
         FROM (
           SELECT $2::text::pg_snapshot AS since,
             coalesce(nullif($3::text, '')::pg_snapshot, pg_current_snapshot()) AS until,
             nullif($4::text, '')::bigint AS drawn
           OFFSET 0
         ) w, LATERAL (
           SELECT ({floor}) AS floor, (
             SELECT txid
             FROM {live_events}
               AND txid >= greatest($5::text::xid8, pg_snapshot_xmax(w.since))
               AND txid < pg_snapshot_xmax(w.until)
             ORDER BY txid, id
             LIMIT 1
           ) AS start
           OFFSET 0
         ) p, LATERAL (
           SELECT least((p.start::text::numeric + {TRANSACTIONS_MAX})::text::xid8, pg_snapshot_xmax(w.until)) AS stop
           OFFSET 0
         ) r"
    )
}

/// Selects the highest id floor from before the window. Every shard's rows give a floor for all events.
fn floor_sql(stream_cursors: &str, shards: i16) -> String {
    format!(
        "SELECT max(f.id_floor)
         FROM generate_series(0, {shards} - 1) s
         CROSS JOIN LATERAL (
           SELECT id_floor
           FROM {stream_cursors}
             AND shard = s
             AND xid < pg_snapshot_xmax(w.since)
           ORDER BY xid DESC
           LIMIT 1
         ) f"
    )
}

/// Selects the window's floor and the higher ones written during it. Each applies to the transactions after `xid`,
/// until a higher one takes over at `next`.
fn later_floors_sql(stream_cursors: &str, shard: i16) -> String {
    format!(
        "SELECT xid, id_floor, lead(xid) OVER (ORDER BY id_floor) AS next
         FROM (
           SELECT '0'::xid8 AS xid, p.floor AS id_floor
           WHERE p.floor > 0
           UNION ALL (
             SELECT DISTINCT ON (id_floor) xid, id_floor
             FROM {stream_cursors}
               AND shard = {shard}
               AND xid >= pg_snapshot_xmax(w.since) AND xid < r.stop
               AND id_floor > coalesce(p.floor, 0)
             ORDER BY id_floor, xid
           )
         ) f"
    )
}

/// Selects the first pending transaction with an id that is not above its floor, or is below 1.
fn first_reuse_sql(live_events: &str, floors: &str) -> String {
    format!(
        "SELECT o.txid
         FROM ({floors}) f
         CROSS JOIN LATERAL (
           SELECT txid
           FROM {live_events}
             AND txid >= p.start AND txid < r.stop
             AND txid > f.xid AND txid <= coalesce(f.next, r.stop)
             AND id <= f.id_floor
           ORDER BY txid, id
           LIMIT 1
         ) o
         UNION ALL (
           SELECT txid
           FROM {live_events}
             AND id < 1
             AND NOT pg_visible_in_snapshot(txid, w.since)
           ORDER BY id
         )
         ORDER BY 1
         LIMIT 1"
    )
}

/// Selects the greatest id above the sequence's value, in the range and in the transactions that were running at
/// `since`.
fn greatest_id_sql(live_events: &str) -> String {
    format!(
        "SELECT max(o.id)
         FROM (
           SELECT p.start, r.stop
           UNION ALL
           SELECT x, x
           FROM pg_snapshot_xip(w.since) x
           WHERE pg_visible_in_snapshot(x, w.until)
         ) t
         CROSS JOIN LATERAL (
           SELECT id
           FROM {live_events}
             AND txid >= t.start AND txid <= t.stop
             AND id > w.drawn
             AND pg_visible_in_snapshot(txid, w.until)
           ORDER BY txid, id
           OFFSET 0
         ) o"
    )
}

/// The id range of a window.
#[derive(Clone, Copy)]
pub(crate) struct Bounds {
    /// All ids of transactions that began after `since` are greater than this value.
    pub(crate) floor: i64,
    /// The inclusive upper bound of the window's ids.
    pub(crate) upper: i64,
}

/// Verifies a window's ids and returns their range. It runs `bounds_sql`, which the reader has prepared as `ids`, once
/// for each range of transactions. `end` is the window's `until` and the sequence's value then; without it, all pending
/// events are checked.
///
/// # Errors
/// `Refused` if a pending event has a reused id.
pub(crate) async fn bounds(
    wire: &mut Wire,
    stream: &str,
    since: &str,
    end: Option<(&str, i64)>,
) -> Result<Bounds, SourceError> {
    let until = end.map_or("", |(until, _)| until);
    let sequence_value = end.map(|(_, sequence_value)| sequence_value);
    let sequence_text = sequence_value.map(|value| value.to_string()).unwrap_or_default();

    let mut bounds = Bounds { floor: i64::MAX, upper: sequence_value.unwrap_or(0) };
    let mut next = Some("0".to_owned());
    while let Some(from) = next {
        let parameters = [stream, since, until, &sequence_text, &from];
        let range = wire.query_one("ids", &parameters, CheckedRange::read).await?;
        if range.has_reused_id {
            return Err(reused_id_error());
        }

        bounds.floor = bounds.floor.min(range.floor);
        bounds.upper = bounds.upper.max(range.greatest_id);
        next = range.continue_at;
    }
    Ok(bounds)
}

/// The row that [`bounds_sql`] returns.
struct CheckedRange {
    floor: i64,
    /// The greatest id above the sequence's value, or 0.
    greatest_id: i64,
    has_reused_id: bool,
    /// The first transaction of the next range, unless the window ends here.
    continue_at: Option<String>,
}

impl CheckedRange {
    fn read(mut row: Columns<'_>) -> CheckedRange {
        CheckedRange {
            floor: row.i64().unwrap_or_default(),
            greatest_id: row.i64().unwrap_or_default(),
            has_reused_id: row.text().is_some(),
            continue_at: row.text().map(String::from),
        }
    }
}

/// The first transaction that wrote a reused id and is still pending in some stream.
pub(crate) async fn first_reuse(client: &Client, schema: &str) -> Result<Option<u64>, SourceError> {
    let action = "check the ids of pending events";
    let newest_cursors = newest_cursors_sql(schema);
    let list_cursors = format!(
        "SELECT stream, since::text, generation, shard, shards
         FROM ({newest_cursors}) c"
    );

    let mut found = Vec::new();
    for cursor in with_timeout(STATEMENT_TIMEOUT, action, client.query(&list_cursors, &[])).await? {
        let stream: &str = cursor.get("stream");
        let since: &str = cursor.get("since");
        let generation = cursor.get("generation");
        let shard = cursor.get("shard");
        let shards = cursor.get("shards");

        let check_range = bounds_sql(schema, generation, shard, shards);
        let mut next = Some("0".to_owned());
        while let Some(from) = next {
            let parameters: [&(dyn ToSql + Sync); 5] = [&stream, &since, &"", &"", &from];
            let row = with_timeout(STATEMENT_TIMEOUT, action, client.query_one(&check_range, &parameters)).await?;
            let reusing_txid: Option<&str> = row.get("reusing_txid");
            let continue_at = row.get("continue_at");

            if let Some(txid) = reusing_txid.and_then(|txid| txid.parse::<u64>().ok()) {
                found.push(txid);
            }
            next = continue_at;
        }
    }
    Ok(found.into_iter().min())
}

pub(crate) fn reused_id_error() -> SourceError {
    refused(
        "pending events have ids that were used before: the sequence outbox_id_seq was restarted, or a writer set the \
         column id; hint: run `postbox repair`, which renumbers them",
    )
}
