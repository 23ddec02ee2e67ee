//! A shard's position in the outbox, and the queries that read it from the `cursor` table. `settle` writes it.

use crate::outbox::postgres::options::PostgresOptions;
use postbox::schema::quote;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, with_timeout};
use postbox_postgres::internal::session::Session;
use std::sync::Arc;
use tokio_postgres::types::{ToSql, Type};

/// A checkpoint in the outbox. The cursor has passed every event visible in the snapshot `since`. Of the further events
/// visible in the snapshot `until`, it has passed those with an id up to `last_id`.
#[derive(Clone, Debug)]
pub struct Mark {
    pub(crate) since: Arc<str>,
    /// Set only while the reader is partway through a window, the events between the two snapshots.
    pub(crate) until: Option<Arc<str>>,
    /// 0 if no event of the window has been passed, or no window is open.
    pub(crate) last_id: i64,
    /// The id sequence's value, read before the settle statement and stored as `id_floor`. A transaction that begins
    /// after the cursor row was written has only ids above this value. See `id_bounds`.
    pub(crate) sequence_value: i64,
}

/// A snapshot in which no transaction is visible, so that every event is pending. The format is `xmin:xmax:running`,
/// and 3 is the first transaction id that PostgreSQL assigns.
pub(crate) const EMPTY_SNAPSHOT: &str = "3:3:";

/// Returns the shard's latest checkpoint and the greatest id that it has passed, or `None` if it has no cursor yet.
pub(crate) async fn load(settler: &Session, options: &PostgresOptions) -> Result<Option<(Mark, i64)>, SourceError> {
    let schema = quote(&options.schema);
    let newest_cursor = format!(
        "SELECT since::text, until::text, last_id, id_floor, max_id
         FROM {schema}.cursor
         WHERE stream = $1 AND shard = $2
         ORDER BY seq DESC
         LIMIT 1"
    );
    let stream = &*options.stream;
    let parameters: [(&(dyn ToSql + Sync), Type); 2] = [(&stream, Type::TEXT), (&options.shard, Type::INT2)];

    let read = settler.query_typed_opt(&newest_cursor, &parameters);
    let row = with_timeout(STATEMENT_TIMEOUT, "read the cursor", read).await?;
    let Some(row) = row else { return Ok(None) };

    let mark = Mark {
        since: row.get::<_, Option<&str>>("since").expect("since is not null").into(),
        until: row.get::<_, Option<&str>>("until").map(Arc::from),
        last_id: row.get("last_id"),
        sequence_value: row.get("id_floor"),
    };
    let max_id = row.get("max_id");
    Ok(Some((mark, max_id)))
}

/// Selects the newest cursor row of every shard. The `lease` table has one row per stream and shard, so it serves as
/// their list.
pub(crate) fn newest_cursors_sql(schema: &str) -> String {
    let schema = quote(schema);

    format!(
        "SELECT c.*
         FROM {schema}.lease l
         CROSS JOIN LATERAL (
           SELECT *
           FROM {schema}.cursor
           WHERE stream = l.stream AND shard = l.shard
           ORDER BY seq DESC
           LIMIT 1
         ) c"
    )
}
