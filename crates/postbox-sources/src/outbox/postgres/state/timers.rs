//! Copies a changed `available_at` into the held rows of one shard's timers. See [`crate::shared::timers`].

use crate::outbox::postgres::options::PostgresOptions;
use crate::shared::orphans::ROWS_MAX;
use postbox::schema::quote;
use postbox_engine::SourceError;
use postbox_postgres::internal::error::{STATEMENT_TIMEOUT, with_timeout};
use postbox_postgres::internal::session::Session;
use tokio_postgres::types::ToSql;

/// The held row after which the rotation continues.
pub(super) struct Rotation {
    /// As text, because a due time can be infinite.
    due_at: String,
    id: i64,
}

impl Rotation {
    pub(super) fn start() -> Rotation {
        Rotation { due_at: "-infinity".into(), id: i64::MIN }
    }

    /// Compares the timers that are due, and the next batch of the others. A bulk `UPDATE` changes many timers, so this
    /// continues for as long as it finds some.
    pub(super) async fn follow(&mut self, session: &Session, options: &PostgresOptions) -> Result<(), SourceError> {
        let move_timers = move_sql(&quote(&options.schema));
        let stream = &*options.stream;

        loop {
            let parameters: [&(dyn ToSql + Sync); 4] = [&stream, &options.shard, &self.due_at, &self.id];
            let query = session.query_one(&move_timers, &parameters);
            let row = with_timeout(STATEMENT_TIMEOUT, "search for changed timers", query).await?;

            let has_moved: bool = row.get(0);
            let last_due_at: Option<String> = row.get(1);
            *self = last_due_at.map_or_else(Rotation::start, |due_at| Rotation { due_at, id: row.get(2) });

            if !has_moved {
                return Ok(());
            }
        }
    }
}

/// Moves the changed timers among the due rows, and among the rows after the due time $3 and the id $4. Selects whether
/// any has moved, and the due time and the id of the batch's last row if the batch is full.
///
/// A timer whose old and new time have both passed stays as it is. An event that has lost its `available_at` is due.
fn move_sql(schema: &str) -> String {
    let scheduled = format!(
        "SELECT ctid, id, event_id, state, due_at
         FROM {schema}.held
         WHERE stream = $1 AND shard = $2 AND state IN ('retry', 'delayed', 'replay')"
    );

    format!(
        "WITH due AS (
           {scheduled}
             AND due_at <= statement_timestamp()
           ORDER BY due_at, id
           LIMIT {ROWS_MAX}
         ), next AS (
           {scheduled}
             AND (due_at, id) > ($3::text::timestamptz, $4)
           ORDER BY due_at, id
           LIMIT {ROWS_MAX}
         ), changed AS MATERIALIZED (
           SELECT h.ctid AS address, o.due_at
           FROM (TABLE due UNION TABLE next) h
           CROSS JOIN LATERAL (
             SELECT coalesce(o.available_at, statement_timestamp()) AS due_at
             FROM {schema}.outbox o
             WHERE o.id = h.id AND o.event_id = h.event_id AND o.available_at IS DISTINCT FROM h.due_at
             OFFSET 0
           ) o
           WHERE h.state = 'delayed' AND greatest(h.due_at, o.due_at) > statement_timestamp()
         ), moved AS (
           UPDATE {schema}.held h
           SET due_at = changed.due_at
           FROM changed
           WHERE h.ctid = ANY (ARRAY(SELECT address FROM changed)) AND h.ctid = changed.address AND h.state = 'delayed'
           RETURNING 1
         )
         SELECT EXISTS (TABLE moved), to_json(last.due_at) #>> '{{}}', last.id
         FROM (SELECT) one
         LEFT JOIN (SELECT due_at, id FROM next ORDER BY due_at, id OFFSET {ROWS_MAX} - 1) last ON true"
    )
}
