//! A shard's position in the outbox, and the queries that read it from the `cursor` table. `settle` writes it.

use crate::outbox::postgres::options::PostgresOptions;
use postbox::schema::quote;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, with_timeout};
use postbox_postgres::internal::session::Session;
use std::sync::Arc;
use tokio_postgres::Row;

/// A checkpoint in the outbox. The cursor has passed every event visible in the snapshot `since`. Of the further events
/// visible in the snapshot `until`, it has passed those with an id up to `last_id`.
#[derive(Clone, Debug)]
pub struct Mark {
    pub(crate) since: Arc<str>,
    pub(crate) until: Option<Arc<str>>,
    pub(crate) last_id: i64,
    /// The id sequence's value, read before the settle statement. See `id_bounds`.
    pub(crate) sequence_value: i64,
}

/// A snapshot in which no transaction is visible, so that every event is pending.
pub(crate) const EMPTY_SNAPSHOT: &str = "3:3:";

/// Returns the shard's latest checkpoint and the greatest id that it has passed, or `None` if it has no cursor yet.
pub(crate) async fn load(settler: &Session, options: &PostgresOptions) -> Result<Option<(Mark, i64)>, SourceError> {
    let sql = format!(
        "SELECT since::text, until::text, last_id, id_floor, max_id FROM {}.cursor WHERE stream = $1 AND shard = $2 ORDER BY seq DESC LIMIT 1",
        quote(&options.schema)
    );
    let row = with_timeout(
        STATEMENT_TIMEOUT,
        "read the cursor",
        settler.query_opt(&sql, &[&&*options.stream, &options.shard]),
    )
    .await?;
    let text = |r: &Row, n| r.get::<_, Option<&str>>(n).map(Arc::from);
    Ok(row.map(|r| {
        let since = text(&r, 0).expect("since is not null");
        (Mark { since, until: text(&r, 1), last_id: r.get(2), sequence_value: r.get(3) }, r.get(4))
    }))
}

/// Selects the newest cursor row of every shard.
pub(crate) fn newest_cursors_sql(schema: &str) -> String {
    format!(
        "SELECT c.* FROM {0}.lease l CROSS JOIN LATERAL \
         (SELECT * FROM {0}.cursor WHERE stream = l.stream AND shard = l.shard ORDER BY seq DESC LIMIT 1) c",
        quote(schema)
    )
}
