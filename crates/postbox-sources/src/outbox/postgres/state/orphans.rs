//! Discards one shard's orphans, the held rows whose events were deleted from the outbox. See
//! [`crate::shared::orphans`].
//!
//! A held row has the state of an event that the cursor passed without publishing it. Its `key` is the hash of the
//! event's aggregate.

use super::held::event_exists_sql;
use super::timers::Rotation;
use crate::outbox::postgres::options::PostgresOptions;
use crate::outbox::postgres::schema::layout::Layout;
use crate::shared::orphans::{self, INTERVAL, REASON, ROWS_MAX};
use postbox::schema::quote;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, with_timeout};
use postbox_postgres::internal::session::Session;
use std::sync::Arc;
use tokio_postgres::types::ToSql;

/// The held row after which the scan continues.
#[derive(Clone, Copy)]
struct ScanPosition {
    key: i64,
    id: i64,
}

/// A scan position that sorts before every row.
const START: ScanPosition = ScanPosition { key: i64::MIN, id: i64::MIN };

/// Searches for orphans and changed timers periodically until the lease term ends.
pub(crate) async fn run(session: Arc<Session>, options: Arc<PostgresOptions>, layout: Layout) {
    let mut after = START;
    let mut timers = Rotation::start();

    loop {
        tokio::time::sleep(INTERVAL).await;
        if let Err(error) = search(&session, &options, &layout, &mut after, &mut timers).await {
            tracing::debug!(%error, "the search for deleted events failed and will be repeated");
        }
    }
}

/// A bulk `DELETE` leaves many orphans, so the search continues for as long as it finds some.
async fn search(
    session: &Session,
    options: &PostgresOptions,
    layout: &Layout,
    after: &mut ScanPosition,
    timers: &mut Rotation,
) -> Result<(), SourceError> {
    loop {
        let Found { ids, has_due_times } = find(session, options, after).await?;
        if discard(session, options, layout, &ids).await? {
            continue;
        }

        return if has_due_times { timers.follow(session, options).await } else { Ok(()) };
    }
}

struct Found {
    /// The orphans in one batch of rows.
    ids: Vec<i64>,
    /// Whether any row of the shard has a due time. Most shards have none, and so need no search for changed timers.
    has_due_times: bool,
}

/// Checks one batch of rows. Advances the scan position `after`, which wraps at the end.
async fn find(session: &Session, options: &PostgresOptions, after: &mut ScanPosition) -> Result<Found, SourceError> {
    let find_orphans = find_sql(&quote(&options.schema));
    let stream = &*options.stream;
    let parameters: [&(dyn ToSql + Sync); 4] = [&stream, &options.shard, &after.key, &after.id];

    let query = session.query_one(&find_orphans, &parameters);
    let row = with_timeout(STATEMENT_TIMEOUT, "search for deleted events", query).await?;
    let ids = row.get(0);
    let last_scanned: Option<Vec<i64>> = row.get(1);

    *after = last_scanned.map_or(START, |last| ScanPosition { key: last[0], id: last[1] });
    Ok(Found { ids, has_due_times: row.get(2) })
}

/// Checks the rows that are due, and the next batch of rows after the key $3 and id $4. Selects the orphans' ids, and
/// the key and id of the batch's last row if the batch is full, and whether any row has a due time.
///
/// The two lists of states match the partial indexes `held_due` and `held_key`.
fn find_sql(schema: &str) -> String {
    let event_exists = event_exists_sql(schema);
    let held = format!(
        "SELECT key, id, event_id
         FROM {schema}.held
         WHERE stream = $1 AND shard = $2"
    );

    format!(
        "WITH due AS (
           {held}
             AND state IN ('retry', 'delayed', 'replay')
             AND due_at <= statement_timestamp()
           ORDER BY due_at, id
           LIMIT {ROWS_MAX}
         ), next AS (
           {held}
             AND state IN ('retry', 'waiting', 'dead')
             AND (key, id) > ($3, $4)
           ORDER BY key, id
           LIMIT {ROWS_MAX}
         )
         SELECT
           ARRAY(SELECT id FROM (TABLE due UNION TABLE next) h WHERE NOT {event_exists}),
           (SELECT ARRAY[key, id] FROM next ORDER BY key, id OFFSET {ROWS_MAX} - 1),
           (SELECT true FROM ({held} AND state IN ('retry', 'delayed', 'replay') ORDER BY due_at LIMIT 1) first) IS TRUE"
    )
}

/// Returns whether any row was discarded.
async fn discard(
    session: &Session,
    options: &PostgresOptions,
    layout: &Layout,
    ids: &[i64],
) -> Result<bool, SourceError> {
    if ids.is_empty() {
        return Ok(false);
    }

    let discard_orphans = discard_sql(&quote(&options.schema), &layout.guard);
    let stream = &*options.stream;
    let relay = &*options.relay;
    let parameters: [&(dyn ToSql + Sync); 3] = [&stream, &ids, &relay];

    let query = session.query(&discard_orphans, &parameters);
    let rows = with_timeout(STATEMENT_TIMEOUT, "discard deleted events", query).await?;

    orphans::log(&options.stream, &Vec::from_iter(rows.iter().map(|row| row.get(0))));
    Ok(!rows.is_empty())
}

/// Discards the orphans with the ids $2 as an admin operation, which is a row in the table `act`. The statement stores
/// that row's id in `lease.acts`, which makes the relay reload its held rows. Counting `locked` locks the stream's
/// lease rows before the id is drawn, so a stream's operations are numbered in order.
///
/// This is one statement, because the connection is shared. `guard` is an `OFFSET` clause that fails the statement if
/// the outbox's definition has changed, so the events of a detached partition do not count as deleted.
fn discard_sql(schema: &str, guard: &str) -> String {
    let event_exists = event_exists_sql(schema);

    format!(
        "WITH locked AS (
           SELECT FROM {schema}.lease
           WHERE stream = $1
           ORDER BY shard
           FOR UPDATE
         ), act AS (
           INSERT INTO {schema}.act (stream, verb, selection, events, who, why)
           SELECT $1, 'discard', 'deleted events', cardinality($2::bigint[]), $3, '{REASON}'
           WHERE (SELECT count(*) FROM locked) > 0
           {guard}
           RETURNING id
         ), notified AS (
           UPDATE {schema}.lease
           SET acts = act.id
           FROM act
           WHERE stream = $1
         )
         UPDATE {schema}.held h
         SET state = 'discarded', due_at = NULL, error = '{REASON}', act = act.id, changed_at = clock_timestamp()
         FROM act
         WHERE h.stream = $1
           AND h.id = ANY ($2)
           AND h.state NOT IN ('done', 'discarded')
           AND NOT {event_exists}
         RETURNING h.id"
    )
}
