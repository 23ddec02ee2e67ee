//! `postbox rebase` for a table whose keys have started over.

use crate::db::sql::{Dialect, join};
use crate::table::admin::Session;
use crate::table::wal::baseline::Baseline;
use crate::table::wal::keys;
use postbox_engine::SourceError;
use std::collections::BTreeMap;

impl Session {
    /// Gives derived ids a new namespace. The rows with reused keys are sent again, because a running relay may have sent
    /// some before it noticed. Returns their number.
    pub(super) async fn rebase_wal(&self) -> Result<Option<u64>, SourceError> {
        let tables = self.decoder().await?.tables();
        let (table, sql) = (&self.mapping.table, Dialect::Postgres);
        let (mut statements, mut selections) = (Vec::new(), BTreeMap::<&str, Vec<String>>::new());
        for stored in &self.streams {
            let Some(mut baseline) = stored.baseline::<Baseline>(&self.mapping)? else { continue };
            for outbox in &tables {
                let reuse = keys::reuse(&self.connection, outbox, &baseline).await?;
                baseline.rebase(outbox, reuse.as_ref());
                reuse.into_iter().for_each(|reuse| selections.entry(&outbox.name).or_default().push(reuse.rows));
            }
            let json = serde_json::to_string(&baseline).expect("strings and numbers always serialize");
            statements.push(format!(
                "UPDATE {} SET epoch = epoch + 1, error = NULL, baseline = {} WHERE stream = {}",
                table.side_table("lease"),
                sql.literal(&json),
                sql.literal(&stored.stream)
            ));
        }
        if selections.is_empty() {
            return Ok(None);
        }
        statements.push(format!("UPDATE {} SET namespace = '{}'", table.side_table("identity"), uuid::Uuid::now_v7()));
        let count = |(table, rows)| format!("(SELECT count(*) FROM {table} WHERE {})", join(rows, " OR "));
        statements.push(format!("SELECT {}", join(selections.into_iter().map(count), " + ")));
        let rows = self.connection.transaction("rebase the streams", statements).await?;
        Ok(rows.first().map(|row| row.int(0).unsigned_abs()))
    }
}
