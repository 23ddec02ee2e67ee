//! Retries a consumer's dead event with another payload. Only that consumer's row changes. It keeps the original's digest, so a
//! repeat of the original is still a duplicate.

use crate::database::events::Rows;
use crate::database::log::Operation;
use crate::database::queue::{Queue, with_queue_hint};
use postbox_db::internal::admin::Filter;
use postbox_db::internal::admin::acts::{Act, Done};
use postbox_db::internal::refused;
use postbox_engine::SourceError;
use uuid::Uuid;

impl Queue {
    /// `act` is the retry of this one event. Changes nothing if the event is no longer dead.
    pub async fn correct(&self, act: &Act, consumer: &str, event: Uuid, payload: &[u8]) -> Result<Done, SourceError> {
        if self.has_pieces() {
            self.join_pieces(&self.selected(act, &Filter::default()).await?).await?;
        }

        let schema = &self.schema;
        let name = self.dialect.literal(consumer);
        let lock = self.lock_receiver_sql(&name);
        self.query("settle ended leases", format!("BEGIN; {lock}; {}; COMMIT", self.settle_sql(&name))).await?;

        // Dropping the connection rolls the transaction back.
        let connection = Box::pin(self.connect()).await?;
        let run = async |sql: String| connection.query("correct the event", sql).await.map_err(with_queue_hint);
        run(format!("BEGIN; {lock}")).await?;

        let Rows { table, condition, .. } = self.rows_with_ids(&[event]);
        let find_event = format!(
            "SELECT {lane} AS lane, id, {is_raw} AS is_raw
             FROM {table}
             WHERE {condition} AND concat(consumer) = {name} AND state IN ('dead', 'skipped')",
            lane = self.uuid_text_sql("lane"),
            is_raw = self.dialect.flag("is_raw"),
        );
        let Some(row) = run(find_event).await?.pop() else { return Ok(Done::default()) };

        if row.flag("is_raw")? {
            return Err(refused(
                "this message could not be decoded, so it is no event yet; hint: fix the receiver's settings and retry it \
                 without --payload, or discard it and publish the event again",
            ));
        }

        let lane = self.uuid_sql(row.text("lane").parse().expect("the column holds a UUID"));
        let id = row.int("id")?;
        let replace_and_retry = format!(
            "UPDATE {schema}.queue
             SET payload = {payload}
             WHERE consumer = {name} AND lane = {lane} AND id = {id};
             {call} {schema}.queue_resolve({name}, {lane}, {id}, 'retry')",
            payload = self.dialect.bytes(payload),
            call = self.call_sql(),
        );
        if run(replace_and_retry).await?[0].int(0)? == 0 {
            return Ok(Done::default());
        }

        let why = act.why.as_deref();
        let selection = &format!("{} --payload", act.words);
        let operation = Operation { verb: act.verb.name(), consumer, selection, who: &act.who, why, events: 1 };
        let record = run(self.record_sql(operation)).await?[0].int(0)?;

        run("COMMIT".into()).await?;
        Ok(Done { record, events: 1 })
    }
}
