//! `postbox rebase` for a table whose keys have started over.

use super::super::Session;
use crate::sql::{Dialect, join};
use crate::table::wal::baseline::Baseline;
use crate::table::wal::keys;
use postbox_engine::SourceError;

impl Session {
    /// Gives derived ids a new namespace. The rows with reused keys are sent again, because a running relay may have sent
    /// some before it noticed. Returns their number.
    pub(in crate::table::admin) async fn rebase_wal(&self) -> Result<Option<u64>, SourceError> {
        let Some(outbox) = self.decoder().await?.outbox else { return Ok(None) };
        let (table, sql) = (&self.mapping.table, Dialect::Postgres);
        let (mut statements, mut selections) = (Vec::new(), Vec::new());
        for stored in &self.streams {
            let Some(baseline) = stored.baseline::<Baseline>(&self.mapping)? else { continue };
            let reuse = keys::reuse(&self.connection, &outbox.mapping, &baseline).await?;
            let json =
                serde_json::to_string(&baseline.rebased(reuse.as_ref())).expect("strings and numbers always serialize");
            statements.push(format!(
                "UPDATE {} SET epoch = epoch + 1, error = NULL, baseline = {} WHERE stream = {}",
                table.side_table("lease"),
                sql.literal(&json),
                sql.literal(&stored.stream)
            ));
            selections.extend(reuse.map(|reuse| reuse.rows));
        }
        if selections.is_empty() {
            return Ok(None);
        }
        statements.push(format!("UPDATE {} SET namespace = '{}'", table.side_table("identity"), uuid::Uuid::now_v7()));
        statements.push(format!("SELECT count(*) FROM {} WHERE {}", outbox.mapping.name, join(selections, " OR ")));
        let rows = self.connection.transaction("rebase the streams", statements).await?;
        Ok(rows.first().map(|row| row.int(0).unsigned_abs()))
    }
}
