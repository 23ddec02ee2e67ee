//! Erases one aggregate from the queue, for every consumer that has it, whether or not that is configured here.

use super::Queue;
use crate::admin::erasure::{Erased, Erasure};
use crate::db::sql::{Dialect, inbox_dead_sql};
use crate::error::refused;
use postbox_engine::SourceError;
use std::collections::BTreeSet;

const ACTION: &str = "erase the events";

impl Queue {
    pub(super) async fn erase_aggregate(&self, erasure: &Erasure) -> Result<Erased, SourceError> {
        let (schema, dialect) = (&self.schema, self.dialect);
        let condition = erasure.condition_in(dialect);
        let letters = (dialect == Dialect::Postgres).then(|| inbox_dead_sql(schema, erasure));
        let mut sql = format!("SELECT consumer, state FROM {schema}.queue_event WHERE {condition}");
        sql.extend(letters.as_ref().map(|rows| format!(" UNION ALL SELECT consumer, 'dead' FROM {rows}")));
        let rows = self.query(ACTION, sql).await?;
        let unapplied = rows.iter().filter(|row| !["applied", "discarded"].contains(&&*row.text(1))).count();
        let mut found = Erased { events: rows.len() as u64, unpublished: unapplied as u64, ..Erased::default() };
        if !erasure.proceeds(&found)? {
            return Ok(found);
        }

        let mut erasing = String::new();
        for consumer in BTreeSet::from_iter(rows.iter().map(|row| row.text(0))) {
            erasing += &self.erase_queued_sql(&consumer, &condition, erasure.discards).await?;
        }
        let texts = ["discard", &self.consumers[0], &erasure.words(), &erasure.who];
        let letters =
            letters.filter(|_| erasure.discards).map(|rows| format!("DELETE FROM {rows};")).unwrap_or_default();
        let record = self.record_sql(texts, erasure.why.as_deref(), found.events.cast_signed());
        let results = self.query(ACTION, format!("BEGIN; {erasing} {letters} {record}; COMMIT")).await?;
        found.record = results.last().map(|row| row.int(0));

        let left =
            self.query(ACTION, format!("SELECT count(*) FROM {schema}.queue WHERE {condition}")).await?[0].int(0);
        if left > 0 {
            return Err(refused(format!(
                "{left} events of the aggregate remain, because a worker has them or they have just arrived; hint: repeat the command"
            )));
        }
        Ok(found)
    }

    /// Settling deletes the applied events. The others leave their lanes as discarded events before they are deleted.
    async fn erase_queued_sql(&self, consumer: &str, condition: &str, discards: bool) -> Result<String, SourceError> {
        let (schema, name) = (&self.schema, self.dialect.literal(consumer));
        let call = if self.dialect == Dialect::Postgres { "SELECT" } else { "CALL" };
        let settle = self.settle_sql(&name).await?;
        let lock = format!("SELECT last_id FROM {schema}.queue_receiver WHERE consumer = {name} FOR UPDATE");
        self.query(ACTION, format!("BEGIN; {lock}; {settle}; COMMIT")).await?;
        let rows = format!("{schema}.queue WHERE consumer = {name} AND {condition}");
        let mut statements = String::new();
        if discards {
            let sql =
                format!("SELECT {}, id FROM {rows} AND state <> 'discarded' ORDER BY id", self.uuid_text_sql("lane"));
            for row in self.query(ACTION, sql).await? {
                let lane =
                    self.uuid_sql(row.text(0).parse().map_err(|_| refused("a lane of the queue is not a UUID"))?);
                statements += &format!("{call} {schema}.queue_resolve({name}, {lane}, {}, 'discard');", row.int(1));
            }
        }

        statements += &format!("DELETE FROM {rows} AND state = 'discarded'");
        if self.has_pieces().await? {
            statements += &format!("; {}", self.delete_orphans_sql(consumer));
        }
        Ok(format!("{lock}; {statements};"))
    }
}
