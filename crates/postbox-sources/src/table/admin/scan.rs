//! Lists every published event that a table still has, for `postbox reconcile`.

use super::Session;
use crate::admin::acts::Selection;
use crate::admin::scan::{Scanned, Visit};
use crate::table::rows::Detail;
use postbox_engine::SourceError;

const PAGE: usize = 4_000;

impl Session {
    pub(super) async fn scan(
        &self,
        stream: &str,
        selection: &Selection,
        visit: Visit<'_>,
    ) -> Result<Scanned, SourceError> {
        self.stream_names(Some(stream))?;
        self.backend.scan(self, stream, selection, visit).await
    }

    pub(super) async fn scan_table(
        &self,
        stream: &str,
        selection: &Selection,
        visit: Visit<'_>,
    ) -> Result<Scanned, SourceError> {
        let (mapping, key) = (&*self.mapping, &self.mapping.key);
        if mapping.deletes() {
            return Ok(Scanned::blind("with done = \"delete\", the table keeps no published row"));
        }
        let condition = self.table_filter(selection, self.connection.now().await?)? + &mapping.and_in_stream(stream);
        let (mut scanned, mut after) = (Scanned::default(), String::new());
        loop {
            let sql = format!(
                "SELECT {} AS postbox_key, {} AS postbox_state FROM {} WHERE {condition}{after} ORDER BY {} LIMIT {PAGE}",
                mapping.key_text(),
                self.state_sql(stream)?,
                mapping.name,
                key.sql,
            );
            let rows = self.connection.query("list events", sql).await?;
            let published = rows.iter().filter(|row| scanned.is_published(&row.text(1)));
            for event in self.events(&Vec::from_iter(published.map(|row| row.text(0))), Detail::Names).await? {
                visit(&event, mapping.fields.created_at.as_ref().map(|_| event.created_at()));
            }
            let Some(last) = rows.get(PAGE - 1) else { return Ok(scanned) };
            after = format!(" AND {} > {}", key.sql, mapping.dialect.key_value(key.kind, &last.text(0)));
        }
    }
}
