//! Retries and discards events, pauses consumers, and keeps the log of these operations.

use super::{MIGRATE_HINT, Queue, with_queue_hint};
use crate::admin::acts::{Act, Done, Record, Verb};
use crate::admin::{Filter, PauseChange, Progress, rfc3339};
use crate::db::sql::{Dialect, Row};
use crate::error::refused;
use postbox_engine::SourceError;

/// The events of one transaction, during which the receiver waits.
const PIECE: usize = 500;
/// The events that one query selects.
const PAGE: usize = 100 * PIECE;

pub(super) fn require_supported(act: &Act) -> Result<(), SourceError> {
    if act.verb == Verb::Replay {
        return Err(refused("a queue keeps no applied events; hint: replay them from the stream that published them"));
    }
    Ok(())
}

impl Queue {
    pub(super) async fn resolve(
        &self,
        act: &Act,
        filter: &Filter,
        progress: Progress<'_>,
    ) -> Result<Done, SourceError> {
        require_supported(act)?;
        let (schema, dialect, verb) = (&self.schema, self.dialect, act.verb.name());
        let call = if dialect == Dialect::Postgres { "SELECT" } else { "CALL" };
        let rows =
            format!("{} AND state IN {}", self.selected(&act.selection, filter).await?, dialect.literals(act.states()));

        let is_mysql_retry = act.verb == Verb::Retry && self.has_pieces().await?;
        if is_mysql_retry {
            self.join_pieces(&rows).await?;
        }

        // A change and its record share a transaction, which no other call may use.
        let connection = Box::pin(self.connect()).await?;
        let run = async |sql: String| connection.query("change the events", sql).await.map_err(with_queue_hint);

        let mut done = Done::default();
        for consumer in
            self.consumers.iter().filter(|name| act.selection.stream.as_ref().is_none_or(|only| only == *name))
        {
            // Without running workers, nothing else would release the lanes of ended leases.
            let name = dialect.literal(consumer);
            let settle = self.settle_sql(&name).await?;
            let sql = format!(
                "BEGIN; SELECT last_id FROM {schema}.queue_receiver WHERE consumer = {name} FOR UPDATE;
                 {settle}; COMMIT"
            );
            let Some(last_id) = self.query("settle ended leases", sql).await?.first().map(|row| row.int(0)) else {
                continue;
            };
            let (mut after, mut record) = (0, None);
            loop {
                // An event that returns to its lane gets a higher id, so it is not selected twice.
                let sql = format!(
                    "SELECT {}, id, state
                     FROM {rows} AND consumer = {name} AND id > {after} AND id <= {last_id}
                     ORDER BY id
                     LIMIT {PAGE}",
                    self.uuid_text_sql("lane")
                );
                let page = self.query("select the events", sql).await?;
                let Some(last) = page.last() else { break };
                after = last.int(1);
                let mut events = Vec::from_iter(
                    page.iter().filter_map(|row| Some((row.text(0).parse().ok()?, row.int(1), row.text(2)))),
                );
                events.sort_unstable();
                for piece in events.chunks(PIECE) {
                    let calls = piece.iter().map(|(lane, id, state)| {
                        let event = format!("{name}, {}, {id}", self.uuid_sql(*lane));
                        match is_mysql_retry && state == "early" {
                            true => format!("CALL {schema}.queue_retry_early({event});"),
                            false => format!("{call} {schema}.queue_resolve({event}, '{verb}');"),
                        }
                    });
                    let begin = format!("BEGIN; {}", String::from_iter(calls).trim_end_matches(';'));
                    let changed: i64 = run(begin).await?.iter().map(|row| row.int(0)).sum();
                    if changed > 0 {
                        done.record = run(self.record_act_sql(act, consumer, record, changed)).await?[0].int(0);
                        record = Some(done.record);
                    }
                    run("COMMIT".into()).await?;

                    done.events += changed.unsigned_abs();
                    progress(done.events);
                }
            }
        }
        Ok(done)
    }

    /// Adds events to the operation's record or creates it, and selects its id.
    fn record_act_sql(&self, act: &Act, consumer: &str, record: Option<i64>, events: i64) -> String {
        match record {
            Some(id) => format!(
                "UPDATE {}.queue_operation SET events = events + {events} WHERE id = {id}; SELECT {id}",
                self.schema
            ),
            None => self.record_sql([act.verb.name(), consumer, &act.words, &act.who], act.why.as_deref(), events),
        }
    }

    /// Inserts a record with this verb, consumer, selection and operator, and selects its id.
    pub(super) fn record_sql(&self, texts: [&str; 4], why: Option<&str>, events: i64) -> String {
        let id = if self.dialect == Dialect::Postgres { " RETURNING id" } else { "; SELECT last_insert_id()" };
        format!(
            "INSERT INTO {}.queue_operation (verb, consumer, selection, who, why, events, at) VALUES ({}, {}, {events}, {}){id}",
            self.schema,
            texts.map(|text| self.dialect.literal(text)).join(", "),
            self.dialect.optional(why),
            self.now_sql(),
        )
    }

    pub(super) async fn change_pause(&self, change: &PauseChange) -> Result<Option<i64>, SourceError> {
        let (schema, consumer, pauses) = (&self.schema, &change.stream, change.pauses);
        let row = self.consumers_sql(Some(consumer));
        let sql = format!("SELECT {} FROM {schema}.queue_consumer WHERE {row}", self.dialect.flag("is_paused"));
        match self.query("read the consumer", sql).await?.first() {
            None => return Err(refused(format!("consumer {consumer} is not registered yet; hint: {MIGRATE_HINT}"))),
            Some(row) if row.flag(0) == pauses => return Ok(None),
            Some(_) => {}
        }
        let sql = format!(
            "BEGIN; UPDATE {schema}.queue_consumer SET is_paused = {pauses} WHERE {row}; {}; COMMIT",
            self.record_sql([change.verb(), consumer, "", &change.who], change.why.as_deref(), 0)
        );
        Ok(Some(self.query("change the consumer", sql).await?[0].int(0)))
    }

    /// The newest records that meet a condition.
    pub(super) async fn read_records(&self, condition: &str, limit: usize) -> Result<Vec<Record>, SourceError> {
        let sql = format!(
            "SELECT id, {}, verb, consumer, selection, events, who, why FROM {}.queue_operation
             WHERE {} AND {condition} ORDER BY id DESC LIMIT {}",
            self.dialect.micros("at"),
            self.schema,
            self.consumers_sql(None),
            limit.min(i64::MAX as usize),
        );
        let record = |row: &Row| Record {
            id: row.int(0),
            at: row.micros(1).map(rfc3339).unwrap_or_default(),
            verb: row.text(2),
            stream: row.text(3),
            selection: row.text(4),
            events: row.int(5),
            who: row.text(6),
            why: row.optional_string(7),
        };
        Ok(self.query("read the log of operations", sql).await?.iter().map(record).collect())
    }
}
