//! Discards one shard's orphans, the held rows whose events were deleted from the outbox. See [`crate::common::orphans`].

use super::held::event_exists_sql;
use crate::outbox::postgres::options::PostgresOptions;
use crate::outbox::postgres::schema::layout::Layout;
use crate::shared::orphans::{self, INTERVAL, REASON, ROWS_MAX};
use postbox::schema::quote;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, with_timeout};
use postbox_postgres::internal::session::Session;
use std::sync::Arc;

/// A scan position that sorts before every (key, id).
const START: (i64, i64) = (i64::MIN, i64::MIN);

/// Searches for orphans periodically until the lease term ends.
pub(crate) async fn run(session: Arc<Session>, options: Arc<PostgresOptions>, layout: Layout) {
    let mut after = START;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let round = async {
            // A bulk DELETE leaves many orphans, so the search continues for as long as it finds some.
            while discard(&session, &options, &layout, &find(&session, &options, &mut after).await?).await? {}
            Ok::<_, SourceError>(())
        };
        if let Err(error) = round.await {
            tracing::debug!(%error, "the search for deleted events failed and will be repeated");
        }
    }
}

/// Returns the ids of the orphans in one batch of rows. Advances the scan position `after`, which wraps at the end.
async fn find(session: &Session, options: &PostgresOptions, after: &mut (i64, i64)) -> Result<Vec<i64>, SourceError> {
    let schema = quote(&options.schema);
    let held = format!("SELECT key, id, event_id FROM {schema}.held WHERE stream = $1 AND shard = $2");
    let sql = format!(
        "WITH due AS ({held} AND state IN ('retry', 'delayed', 'replay') AND due_at <= statement_timestamp() ORDER BY due_at, id LIMIT {ROWS_MAX}), \
         next AS ({held} AND state IN ('retry', 'waiting', 'dead') AND (key, id) > ($3, $4) ORDER BY key, id LIMIT {ROWS_MAX}) \
         SELECT ARRAY(SELECT id FROM (TABLE due UNION TABLE next) h WHERE NOT {}), \
         (SELECT ARRAY[key, id] FROM next ORDER BY key, id OFFSET {ROWS_MAX} - 1)",
        event_exists_sql(&schema)
    );
    let query = async { session.query_one(&sql, &[&&*options.stream, &options.shard, &after.0, &after.1]).await };
    let row = with_timeout(STATEMENT_TIMEOUT, "search for deleted events", query).await?;
    *after = row.get::<_, Option<Vec<i64>>>(1).map_or(START, |last| (last[0], last[1]));
    Ok(row.get(0))
}

/// Returns whether any row was discarded. The layout's guard keeps a detached partition from counting as deleted.
async fn discard(
    session: &Session,
    options: &PostgresOptions,
    layout: &Layout,
    ids: &[i64],
) -> Result<bool, SourceError> {
    if ids.is_empty() {
        return Ok(false);
    }
    let schema = quote(&options.schema);
    // One statement, because the connection is shared. The relay reloads its held rows when `lease.acts` changes.
    let sql = format!(
        "WITH locked AS (SELECT FROM {schema}.lease WHERE stream = $1 ORDER BY shard FOR UPDATE), \
         act AS (INSERT INTO {schema}.act (stream, verb, selection, events, who, why) \
         SELECT $1, 'discard', 'deleted events', cardinality($2::bigint[]), $3, '{REASON}' WHERE (SELECT count(*) FROM locked) > 0 {} RETURNING id), \
         notified AS (UPDATE {schema}.lease SET acts = act.id FROM act WHERE stream = $1) \
         UPDATE {schema}.held h SET state = 'discarded', due_at = NULL, error = '{REASON}', act = act.id, changed_at = clock_timestamp() \
         FROM act WHERE h.stream = $1 AND h.id = ANY ($2) AND h.state NOT IN ('done', 'discarded') AND NOT {} RETURNING h.id",
        layout.guard,
        event_exists_sql(&schema)
    );
    let query = async { session.query(&sql, &[&&*options.stream, &ids, &&*options.relay]).await };
    let rows = with_timeout(STATEMENT_TIMEOUT, "discard deleted events", query).await?;
    orphans::log(&options.stream, &Vec::from_iter(rows.iter().map(|row| row.get(0))));
    Ok(!rows.is_empty())
}
