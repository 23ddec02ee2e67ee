//! Retries a consumer's dead, failing or discarded event with another payload. Only that consumer's row changes. It keeps the
//! original's digest, so a repeat of the original is still a duplicate.

use crate::database::log::Operation;
use crate::database::queue::{Queue, with_queue_hint};
use postbox_db::internal::admin::Filter;
use postbox_db::internal::admin::acts::{Act, Done};
use postbox_db::internal::refused;
use postbox_engine::SourceError;

impl Queue {
    /// `act` is the retry of this one event. Changes nothing if the event has left the selected states, or is running.
    pub async fn correct(&self, act: &Act, consumer: &str, payload: &[u8]) -> Result<Done, SourceError> {
        let states = self.dialect.literals(act.states());
        let selected = format!("{} AND state IN {states}", self.selected(act, &Filter::default()).await?);
        if self.has_pieces() {
            self.join_pieces(&selected).await?;
        }

        let schema = &self.schema;
        let name = self.dialect.literal(consumer);
        self.settle_leases(&name).await?;

        // Dropping the connection rolls the transaction back.
        let connection = Box::pin(self.connect()).await?;
        let run = async |sql: String| connection.query("correct the event", sql).await.map_err(with_queue_hint);
        run(format!("BEGIN; {}", self.lock_receiver_sql(&name))).await?;

        let find_event = format!("SELECT {} AS lane, id FROM {selected}", self.uuid_text_sql("lane"));
        let rows = run(find_event).await?;
        let row = match &rows[..] {
            [] => return Ok(Done::default()),
            [row] => row,
            _ => return Err(refused("several events have this id; hint: discard the others first, by their --type")),
        };

        let lane = self.uuid_sql(row.text("lane").parse().expect("the column holds a UUID"));
        let id = row.int("id")?;
        let has_key = format!("consumer = {name} AND lane = {lane} AND id = {id}");

        if !run(format!("SELECT 1 FROM {schema}.queue WHERE {has_key} AND is_raw")).await?.is_empty() {
            return Err(refused(
                "this message could not be decoded, so it is no event yet; hint: fix the receiver's settings and retry it \
                 without --payload, or discard it and publish the event again",
            ));
        }

        let replace_and_retry = format!(
            "SELECT 1
             FROM {schema}.queue_lane
             WHERE consumer = {name} AND lane = {lane}
             FOR UPDATE;

             UPDATE {schema}.queue
             SET payload = {payload}
             WHERE {has_key};

             {call} {schema}.queue_resolve({name}, {lane}, {id}, 'retry')",
            payload = self.dialect.bytes(payload),
            call = self.call_sql(),
        );
        if run(replace_and_retry).await?.last().map_or(Ok(0), |changed| changed.int(0))? == 0 {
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
