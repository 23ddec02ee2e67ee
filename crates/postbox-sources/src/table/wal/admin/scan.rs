//! Lists the rows whose events a WAL stream should have sent, for `postbox reconcile`.

use crate::admin::acts::Selection;
use crate::admin::scan::{Scanned, Visit};
use crate::db::sql::join;
use crate::table::admin::Session;
use crate::table::admin::filter::RowFilter;
use crate::table::wal::publication::Publication;
use crate::table::wal::scan::Scan;
use crate::table::wal::unsent;
use postbox_engine::SourceError;
use std::collections::HashMap;
use uuid::Uuid;

impl Session {
    /// An event moves from the WAL to a copy, and from there to the destination. Looking in that order misses none.
    pub(super) async fn scan_retained(
        &self,
        stream: &str,
        selection: &Selection,
        visit: Visit<'_>,
    ) -> Result<Scanned, SourceError> {
        let mut decoder = self.decoder().await?;
        if decoder.outboxes.is_empty() {
            return Ok(Scanned::blind("logical messages are not retained"));
        }
        let slot = self.slot(stream).await?;
        let stored = slot.as_ref().and_then(|slot| slot.stored.as_ref()).filter(|stored| stored.existing.is_none());
        let Some((slot, stored)) = slot.as_ref().zip(stored) else {
            return Ok(Scanned::blind("the stream has not finished reading the rows that existed before it"));
        };
        let publication = Publication::new(&decoder, Some(&stored.publication), &slot.server);
        let Some(coverage) = publication.coverage(&self.connection).await? else {
            return Ok(Scanned::blind("the publication does not exist"));
        };
        let mut scans = Vec::new();
        for outbox in &decoder.outboxes {
            let mapping = &outbox.mapping;
            let filter = RowFilter { mapping, known_ids: &self.known_ids, filter: &self.filter };
            // A row filter that the operator has not accepted drops events.
            let wanted = match decoder.wal.options.allow_row_filter {
                true => coverage.published_sql(mapping),
                false => coverage.not_ignored_sql(),
            };
            let condition = filter.condition(selection, self.connection.now().await?)?;
            let pending = mapping.marker().map_or("true", |marker| &marker.pending);
            scans.push(Scan::open(outbox, None, &format!("WHERE {condition} AND {wanted} AND {pending}")).await?);
        }
        let has_time = decoder.outboxes[0].mapping.fields.created_at.is_some();
        let unread = unsent::in_the_wal(&self.connection, (&self.mapping, &mut decoder), slot, &coverage).await?;
        let (copies, mut scanned, mut is_empty) = (self.unsent_copies(stream).await?, Scanned::default(), true);
        while let Some(scan) = scans.last_mut() {
            let changes = scan.next(Default::default).await?;
            if changes.is_empty() {
                scans.pop();
                continue;
            }
            is_empty = false;
            for event in decoder.decode(&self.connection, changes).await?.finish().events {
                let state = copies.get(&event.event_id()).map(String::as_str);
                let state = state.or(unread.contains(&event.event_id()).then_some("pending"));
                if scanned.is_published(state.unwrap_or("published")) {
                    visit(&event, has_time.then(|| event.created_at()));
                }
            }
        }
        let any_row = decoder.tables().into_iter().map(|table| format!("(SELECT 1 FROM {} LIMIT 1)", table.name));
        if is_empty && self.connection.query("read the table", join(any_row, " UNION ALL ")).await?.is_empty() {
            return Ok(Scanned::blind("the table keeps no rows"));
        }
        Ok(scanned)
    }

    /// The states of the events that are in the spool or held.
    async fn unsent_copies(&self, stream: &str) -> Result<HashMap<[u8; 16], String>, SourceError> {
        let (copies, held) = (&self.mapping.name, self.mapping.table.side_table("held"));
        let stream = self.mapping.dialect.literal(stream);
        let sql = format!(
            "SELECT event_id::text, 'pending' FROM {copies} WHERE stream = {stream} AND published_at IS NULL;
             SELECT event_id::text, state FROM {held} WHERE stream = {stream} AND replay = 0 AND state <> 'done'"
        );
        let rows = self.connection.query("list the unsent events", sql).await?;
        Ok(rows.iter().filter_map(|row| Some((row.text(0).parse::<Uuid>().ok()?.into_bytes(), row.text(1)))).collect())
    }
}
