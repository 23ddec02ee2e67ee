//! Erases one aggregate from the queue, for every consumer that has it, whether or not that is configured here.

use crate::database::events::{DETAILS, Rows};
use crate::database::log::Operation;
use crate::database::queue::{IS_KEPT, Queue};
use postbox_db::internal::admin::erasure::{Erased, Erasure};
use postbox_db::internal::refused;
use postbox_db::internal::sql::{Dialect, Row, inbox_dead_sql};
use postbox_engine::SourceError;
use std::collections::BTreeSet;

const ACTION: &str = "erase the events";

/// An event of the aggregate that is to be erased.
struct FoundEvent {
    consumer: String,
    /// Whether it was applied or discarded, or is only kept because its type is new.
    is_finished: bool,
}

impl Queue {
    /// Counts the aggregate's events, erases them in one transaction with the operation's record, and verifies that none
    /// is left.
    pub(super) async fn erase_aggregate(&self, erasure: &Erasure) -> Result<Erased, SourceError> {
        let schema = &self.schema;
        let condition = erasure.condition_in(self.dialect);
        // A consumer without a queue keeps its dead letters in the table `inbox_dead`, on PostgreSQL only.
        let dead_letters = (self.dialect == Dialect::Postgres).then(|| inbox_dead_sql(schema, erasure));

        let events = self.find_events(&condition, dead_letters.as_deref()).await?;
        let unapplied = events.iter().filter(|event| !event.is_finished).count();
        let mut found = Erased { events: events.len() as u64, unpublished: unapplied as u64, ..Erased::default() };
        // A preview ends here, as does an erasure that found nothing. Unapplied events are an error without
        // `--discard`.
        erasure.require_consent(&found)?;
        let future_rows = format!("{schema}.queue_future WHERE {condition}");
        let for_future = self.query(ACTION, format!("SELECT count(*) FROM {future_rows}")).await?[0].int(0)?;
        found.events += for_future.unsigned_abs();
        if !erasure.has_work(&found) {
            return Ok(found);
        }

        let mut erase_queued = String::new();
        for consumer in BTreeSet::from_iter(events.into_iter().map(|event| event.consumer)) {
            erase_queued += &self.erase_queued_sql(&consumer, &condition, erasure.discards).await?;
        }
        let erase_dead_letters = match dead_letters {
            Some(rows) if erasure.discards => format!("DELETE FROM {rows};"),
            _ => String::new(),
        };
        // The log of operations gets one record for all consumers, under the name of the first configured one.
        let record = self.record_sql(Operation {
            verb: "discard",
            consumer: &self.consumers[0],
            selection: &erasure.words(),
            who: &erasure.who,
            why: erasure.why.as_deref(),
            events: found.events.cast_signed(),
        });
        let erase_all =
            format!("BEGIN; {erase_queued} {erase_dead_letters} DELETE FROM {future_rows}; {record}; COMMIT");
        let results = self.query(ACTION, erase_all).await?;
        found.record = results.last().map(|row| row.int(0)).transpose()?;

        let count_left = format!("SELECT count(*) FROM {schema}.queue WHERE {condition}");
        let left = self.query(ACTION, count_left).await?[0].int(0)?;
        if left > 0 {
            return Err(refused(format!(
                "{left} events of the aggregate remain, because a worker has them or they have just arrived; \
                 hint: repeat the command"
            )));
        }
        Ok(found)
    }

    /// The aggregate's events in the queue, and among `dead_letters`, which has the form `TABLE WHERE ..`.
    async fn find_events(&self, condition: &str, dead_letters: Option<&str>) -> Result<Vec<FoundEvent>, SourceError> {
        let events = self.events_sql(&Rows::of(&format!("{}.queue", self.schema)), DETAILS);
        let mut find_events = format!("SELECT consumer, state FROM {events} WHERE {condition}");
        if let Some(rows) = dead_letters {
            find_events += &format!(" UNION ALL SELECT consumer, 'dead' FROM {rows}");
        }

        let event = |row: &Row| FoundEvent {
            consumer: row.text(0),
            is_finished: matches!(&*row.text(1), "applied" | "discarded" | "ignored"),
        };
        Ok(self.query(ACTION, find_events).await?.iter().map(event).collect())
    }

    /// Closes the workers' ended leases at once, in a transaction of its own, which deletes the applied events. Returns
    /// the statements that delete the discarded events. With `discards`, they first discard all others, so that each
    /// one's lane, the ordered queue of its aggregate, is updated.
    async fn erase_queued_sql(&self, consumer: &str, condition: &str, discards: bool) -> Result<String, SourceError> {
        let schema = &self.schema;
        let name = self.dialect.literal(consumer);
        let lock = self.lock_receiver_sql(&name);

        let settle = self.settle_sql(&name);
        self.query(ACTION, format!("BEGIN; {lock}; {settle}; COMMIT")).await?;

        let rows = format!("{schema}.queue WHERE consumer = {name} AND {condition}");
        let mut statements = if discards { self.discard_sql(&name, &rows).await? } else { String::new() };
        statements += &format!("DELETE FROM {rows} AND (state = 'discarded' OR {IS_KEPT})");
        // On MySQL, a large event's content may be in the table `queue_piece`.
        if self.has_pieces() {
            statements += &format!("; {}", self.delete_orphans_sql(consumer));
        }
        Ok(format!("{lock}; {statements};"))
    }

    /// One call for each of `rows` that is not discarded yet. `name` is the consumer's name as a literal.
    async fn discard_sql(&self, name: &str, rows: &str) -> Result<String, SourceError> {
        let schema = &self.schema;
        let call = self.call_sql();
        let find_undiscarded = format!(
            "SELECT {lane}, id
             FROM {rows} AND state <> 'discarded'
             ORDER BY id",
            lane = self.uuid_text_sql("lane"),
        );

        let mut calls = String::new();
        for row in self.query(ACTION, find_undiscarded).await? {
            let lane = row.text(0).parse().map_err(|_| refused("a lane of the queue is not a UUID"))?;
            let id = row.int(1)?;

            let lane = self.uuid_sql(lane);
            calls += &format!("{call} {schema}.queue_resolve({name}, {lane}, {id}, 'discard');");
        }
        Ok(calls)
    }
}
