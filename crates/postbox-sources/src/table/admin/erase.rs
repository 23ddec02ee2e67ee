//! Erases one aggregate from what postbox owns: the outbox on MySQL, or a WAL source's copies. Of an existing table, postbox
//! keeps only errors.

use super::Session;
use super::filter::stream_list;
use crate::admin::acts::{Act, Selection, Verb};
use crate::admin::erasure::{Erased, Erasure, FINISHED_SQL};
use crate::db::sql::join;
use crate::table::state::operation::{self, BATCH, LogRecord};
use postbox_engine::SourceError;

const ACTION: &str = "erase the events";

impl Session {
    pub(super) async fn erase(&self, erasure: &Erasure) -> Result<Erased, SourceError> {
        let streams = self.stream_names(None)?;
        let mut found = self.find_erasable(erasure, &streams).await?;
        if !erasure.proceeds(&found)? {
            return Ok(found);
        }
        let is_stored = self.owned_rows(erasure, &streams).is_some();
        if !is_stored && found.unpublished > 0 {
            self.discard_held(erasure, &streams).await?;
        }
        // Every stream's lease stays locked until the commit.
        let mut record = None;
        if let Some(first) = streams.first() {
            record = Some((first, operation::begin(&self.connection, &self.mapping, first).await?));
        }
        let leases = format!("{} WHERE stream IN {}", self.mapping.table.side_table("lease"), self.names(&streams));
        let begin = if record.is_none() { "BEGIN;" } else { "" };
        self.connection.query(ACTION, format!("{begin} SELECT 1 FROM {leases} ORDER BY stream FOR UPDATE")).await?;
        let now = self.find_erasable(erasure, &streams).await?;
        erasure.proceeds(&now)?;
        let mut statements = self.erasing_statements(erasure, &streams, is_stored && now.unpublished > 0);
        if let Some((stream, id)) = record {
            let (selection, events, why) = (&erasure.words(), found.events as usize, erasure.why.as_deref());
            let log = LogRecord { stream, id, request: id, verb: "discard", selection, events, who: &erasure.who, why };
            statements.extend(log.statements(&self.mapping));
            found.record = Some(id);
        }
        statements.push("COMMIT".into());
        self.connection.batch(ACTION, statements).await?;
        Ok(found)
    }

    /// The streams as a SQL list, which is never empty.
    fn names(&self, streams: &[String]) -> String {
        stream_list(self.mapping.dialect, streams)
    }

    /// The condition for the aggregate's rows in the mapped table, if that is postbox's own.
    fn owned_rows(&self, erasure: &Erasure, streams: &[String]) -> Option<String> {
        self.backend.owned_rows(&self.mapping, erasure, streams)
    }

    /// The condition for the aggregate's held rows. Their names may be cut, so a stored event is found by its key too.
    fn held_rows(&self, erasure: &Erasure, streams: &[String]) -> String {
        let (key, table) = (self.mapping.key_text(), &self.mapping.name);
        let by_key = self
            .owned_rows(erasure, streams)
            .map(|rows| format!(" OR row_key IN (SELECT {key} FROM {table} WHERE {rows})"));
        format!(
            "stream IN {} AND ({}{})",
            self.names(streams),
            erasure.condition_in(self.mapping.dialect),
            by_key.unwrap_or_default()
        )
    }

    async fn find_erasable(&self, erasure: &Erasure, streams: &[String]) -> Result<Erased, SourceError> {
        let (mapping, table) = (&*self.mapping, &self.mapping.table);
        let held = format!("{} WHERE {}", table.side_table("held"), self.held_rows(erasure, streams));
        let unfinished = format!("{held} AND state NOT IN {FINISHED_SQL}");
        let sql = match self.owned_rows(erasure, streams) {
            Some(rows) => {
                let key = mapping.key_text();
                let discarded = format!("SELECT row_key FROM {held} AND state = 'discarded'");
                format!(
                    "SELECT count(*), sum(CASE WHEN published_at IS NULL AND {key} NOT IN ({discarded})
                       OR {key} IN (SELECT row_key FROM {unfinished}) THEN 1 ELSE 0 END) FROM {} WHERE {rows}",
                    mapping.name
                )
            }
            None => {
                let has_error = if mapping.has_operations { "coalesce(error, history)" } else { "error" };
                format!(
                    "SELECT count(DISTINCT row_key), (SELECT count(DISTINCT row_key) FROM {unfinished})
                     FROM {held} AND (state NOT IN {FINISHED_SQL} OR {has_error} IS NOT NULL)"
                )
            }
        };
        let counts = self.connection.query_one(ACTION, sql).await?;
        let out_of_reach = self.backend.out_of_reach(table);
        let (events, unpublished) = (counts.int(0).unsigned_abs(), counts.int(1).unsigned_abs());
        Ok(Erased { events, unpublished, out_of_reach, ..Erased::default() })
    }

    /// The rows of an existing table stay, so their held events must be discarded in the usual way.
    async fn discard_held(&self, erasure: &Erasure, streams: &[String]) -> Result<(), SourceError> {
        let act = Act {
            verb: Verb::Discard,
            selection: Selection::default(),
            words: format!("--aggregate {}", erasure.aggregate),
            to: None,
            rate: None,
            archive: None,
            unchanged: None,
            who: erasure.who.clone(),
            why: erasure.why.clone(),
        };
        let unfinished = format!("{} AND state NOT IN {FINISHED_SQL}", erasure.condition_in(self.mapping.dialect));
        for stream in streams {
            let mut operation = self.operation(stream, &act);
            for batch in operation.select(&format!("{unfinished} ORDER BY h.id, h.replay")).await?.chunks(BATCH) {
                operation.apply(batch, &unfinished).await?;
            }
        }
        Ok(())
    }

    /// With `fences`, a new epoch makes each relay drop the events that it has already read.
    fn erasing_statements(&self, erasure: &Erasure, streams: &[String], fences: bool) -> Vec<String> {
        let (table, held_rows) = (&self.mapping.table, self.held_rows(erasure, streams));
        let (held, lease) = (table.side_table("held"), table.side_table("lease"));
        let Some(rows) = self.owned_rows(erasure, streams) else {
            let columns = ["error"].into_iter().chain(self.mapping.has_operations.then_some("history"));
            return vec![format!(
                "UPDATE {held} SET {} WHERE {held_rows}",
                join(columns.map(|name| format!("{name} = NULL")), ", ")
            )];
        };
        let fence = format!(
            "UPDATE {lease} SET epoch = epoch + 1 WHERE stream IN {} AND owner IS NOT NULL",
            self.names(streams)
        );
        let deletes = [
            format!("DELETE FROM {held} WHERE {held_rows}"),
            format!("DELETE FROM {} WHERE {rows}", self.mapping.name),
        ];
        deletes.into_iter().chain(fences.then_some(fence)).collect()
    }
}
