//! `postbox rebase` for a WAL source whose table's keys have started over.
//!
//! An event id that is derived from a reused key would repeat an earlier id. Each stream's baseline remembers the
//! table's sequence; the rebase also notes there which rows the next relay must send again.

use super::open_decoder;
use crate::db::sql::{Dialect, join};
use crate::table::admin::Session;
use crate::table::wal::baseline::Baseline;
use crate::table::wal::keys;
use postbox_engine::SourceError;
use std::collections::BTreeMap;
use uuid::Uuid;

/// For each table, the SQL conditions for its rows with reused keys. Each stream contributes at most one.
type ReusedRows<'a> = BTreeMap<&'a str, Vec<String>>;

/// Gives derived ids a new namespace. The rows with reused keys are sent again, because a running relay may have sent
/// some before it noticed. Returns their number.
/// Returns `None`, and changes nothing, if no key was reused.
pub(super) async fn run(session: &Session) -> Result<Option<u64>, SourceError> {
    let tables = open_decoder(session).await?.tables();

    let mut statements = Vec::new();
    let mut reused_rows = ReusedRows::new();
    for stored in &session.streams {
        let Some(mut baseline) = stored.baseline::<Baseline>(&session.mapping)? else { continue };
        for table in &tables {
            let reuse = keys::reuse(&session.connection, table, &baseline).await?;
            baseline.rebase(table, reuse.as_ref());
            if let Some(reuse) = reuse {
                reused_rows.entry(&table.name).or_default().push(reuse.rows);
            }
        }
        statements.push(store_baseline_sql(session, &stored.stream, &baseline));
    }
    if reused_rows.is_empty() {
        return Ok(None);
    }

    let identity = session.mapping.table.side_table("identity");
    statements.push(format!("UPDATE {identity} SET namespace = '{namespace}'", namespace = Uuid::now_v7()));
    statements.push(count_sql(reused_rows));
    let rows = session.connection.transaction("rebase the streams", statements).await?;
    Ok(rows.first().map(|row| row.int(0).unsigned_abs()))
}

/// The new epoch fences a relay that still works with the old baseline.
fn store_baseline_sql(session: &Session, stream: &str, baseline: &Baseline) -> String {
    let json = serde_json::to_string(baseline).expect("strings and numbers always serialize");
    format!(
        "UPDATE {lease}
         SET epoch = epoch + 1, error = NULL, baseline = {baseline}
         WHERE stream = {stream}",
        lease = session.mapping.table.side_table("lease"),
        baseline = Dialect::Postgres.literal(&json),
        stream = Dialect::Postgres.literal(stream),
    )
}

/// Counts the rows of all tables together.
fn count_sql(reused_rows: ReusedRows<'_>) -> String {
    let mut counts = Vec::new();
    for (table, conditions) in reused_rows {
        let is_reused = join(conditions, " OR ");
        counts.push(format!("(SELECT count(*) FROM {table} WHERE {is_reused})"));
    }
    format!("SELECT {sum}", sum = join(counts, " + "))
}
