//! Verifies the id range of a window (the events between two snapshots) before the reader pages through it.
//!
//! Paging assumes that ids come from the sequence in order: a transaction that began after a cursor row has ids above
//! that row's `id_floor`. A restarted sequence or an explicit id breaks this assumption. The check scans the `(txid,
//! id)` index and fetches only offending rows.

use super::cursor::newest_cursors_sql;
use postbox::schema::quote;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, refused, with_timeout};
use postbox_postgres::internal::wire::Wire;
use tokio_postgres::Client;

/// The number of transaction ids that one statement covers, limited so that a large backlog cannot cause a timeout.
const TRANSACTIONS_MAX: u64 = 1_000_000;

/// Parameters, all text: stream, `since`, `until` (empty: now), the sequence's value (empty: no upper bound is wanted)
/// and the transaction id to continue at. Columns: the floor, the greatest id above the sequence's value, the first
/// transaction with a reused id, and the transaction id to continue at.
pub(crate) fn bounds_sql(schema: &str, generation: i16, shard: i16, shards: i16) -> String {
    let schema = quote(schema);
    let outbox = format!("{schema}.outbox WHERE bin >= {}", 6 * generation);
    let cursor = format!("{schema}.cursor WHERE stream = $1 AND generation = {generation}");
    // Every shard's rows give a floor for all events.
    let floor = format!(
        "SELECT max(f.id_floor) FROM generate_series(0, {shards} - 1) s CROSS JOIN LATERAL \
         (SELECT id_floor FROM {cursor} AND shard = s AND xid < pg_snapshot_xmax(w.since) ORDER BY xid DESC LIMIT 1) f"
    );
    // Each floor applies until a higher one takes over.
    let floors = format!(
        "SELECT xid, id_floor, lead(xid) OVER (ORDER BY id_floor) AS next FROM (SELECT '0'::xid8 AS xid, p.floor AS id_floor WHERE p.floor > 0 \
         UNION ALL (SELECT DISTINCT ON (id_floor) xid, id_floor FROM {cursor} AND shard = {shard} \
         AND xid >= pg_snapshot_xmax(w.since) AND xid < r.stop AND id_floor > coalesce(p.floor, 0) ORDER BY id_floor, xid)) f"
    );
    let reused = format!(
        "SELECT o.txid FROM ({floors}) f CROSS JOIN LATERAL (SELECT txid FROM {outbox} AND txid >= p.start AND txid < r.stop \
         AND txid > f.xid AND txid <= coalesce(f.next, r.stop) AND id <= f.id_floor ORDER BY txid, id LIMIT 1) o \
         UNION ALL (SELECT txid FROM {outbox} AND id < 1 AND NOT pg_visible_in_snapshot(txid, w.since) ORDER BY id) ORDER BY 1 LIMIT 1"
    );
    let beyond = format!(
        "SELECT max(o.id) FROM (SELECT p.start, r.stop UNION ALL SELECT x, x FROM pg_snapshot_xip(w.since) x WHERE pg_visible_in_snapshot(x, w.until)) t \
         CROSS JOIN LATERAL (SELECT id FROM {outbox} AND txid >= t.start AND txid <= t.stop AND id > w.drawn \
         AND pg_visible_in_snapshot(txid, w.until) ORDER BY txid, id OFFSET 0) o"
    );
    format!(
        "SELECT coalesce(p.floor, (SELECT id - 1 FROM {outbox} AND id > 0 ORDER BY id LIMIT 1), 0), ({beyond}), ({reused})::text, \
         nullif(r.stop, pg_snapshot_xmax(w.until))::text \
         FROM (SELECT $2::text::pg_snapshot AS since, coalesce(nullif($3::text, '')::pg_snapshot, pg_current_snapshot()) AS until, \
         nullif($4::text, '')::bigint AS drawn OFFSET 0) w, \
         LATERAL (SELECT ({floor}) AS floor, (SELECT txid FROM {outbox} AND txid >= greatest($5::text::xid8, pg_snapshot_xmax(w.since)) \
         AND txid < pg_snapshot_xmax(w.until) ORDER BY txid, id LIMIT 1) AS start OFFSET 0) p, \
         LATERAL (SELECT least((p.start::text::numeric + {TRANSACTIONS_MAX})::text::xid8, pg_snapshot_xmax(w.until)) AS stop OFFSET 0) r"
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

/// Runs the prepared statement `ids`. `end` is the window's `until` and the sequence's value then; without it, all
/// pending events are checked.
///
/// # Errors
/// `Refused` if a pending event has a reused id.
pub(crate) async fn bounds(
    wire: &mut Wire,
    stream: &str,
    since: &str,
    end: Option<(&str, i64)>,
) -> Result<Bounds, SourceError> {
    let (until, sequence_value) =
        end.map_or(("", String::new()), |(until, sequence_value)| (until, sequence_value.to_string()));
    let mut bounds = Bounds { floor: i64::MAX, upper: end.map_or(0, |(_, sequence_value)| sequence_value) };
    let mut next = Some("0".to_owned());
    while let Some(from) = next {
        let parameters = [stream, since, until, &sequence_value, &from];
        let answer = wire.query_one("ids", &parameters, |mut row| {
            bounds.floor = bounds.floor.min(row.i64().unwrap_or_default());
            bounds.upper = bounds.upper.max(row.i64().unwrap_or_default());
            row.text().map_or_else(|| Ok(row.text().map(String::from)), |_| Err(reused_id_error()))
        });
        next = answer.await??;
    }
    Ok(bounds)
}

/// The first transaction that wrote a reused id and is still pending in some stream.
pub(crate) async fn first_reuse(client: &Client, schema: &str) -> Result<Option<u64>, SourceError> {
    let action = "check the ids of pending events";
    let cursors =
        format!("SELECT stream, since::text, generation, shard, shards FROM ({}) c", newest_cursors_sql(schema));
    let mut found = Vec::new();
    for cursor in with_timeout(STATEMENT_TIMEOUT, action, client.query(&cursors, &[])).await? {
        let (stream, since): (&str, &str) = (cursor.get(0), cursor.get(1));
        let sql = bounds_sql(schema, cursor.get(2), cursor.get(3), cursor.get(4));
        let mut next = Some("0".to_owned());
        while let Some(from) = next {
            let row =
                with_timeout(STATEMENT_TIMEOUT, action, client.query_one(&sql, &[&stream, &since, &"", &"", &from]))
                    .await?;
            found.extend(row.get::<_, Option<&str>>(2).and_then(|txid| txid.parse::<u64>().ok()));
            next = row.get(3);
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
