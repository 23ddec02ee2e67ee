//! Retries or discards the events that an operator has selected. It reads them in pages, and changes them in short
//! transactions, each of which also updates the operation's record.

use crate::database::log::Operation;
use crate::database::queue::{HAS_STEPPED_ASIDE, Queue, with_queue_hint};
use crate::store::event::REUSED_ID;
use postbox_db::internal::admin::acts::{Act, Done, Verb};
use postbox_db::internal::admin::{ErrorMatch, Filter, Progress};
use postbox_db::internal::refused;
use postbox_db::internal::sql::{Connection, Row, join};
use postbox_engine::SourceError;
use uuid::Uuid;

/// The events of one transaction, during which the receiver waits.
const TRANSACTION_EVENTS: usize = 500;
/// The events that one query selects.
const PAGE_EVENTS: usize = 100 * TRANSACTION_EVENTS;
/// The log of operations has the whole reason. Each discarded event keeps this much of it.
const OPERATOR_CHARS_MAX: usize = 300;

/// A selected event. These sort by lane, and then by id.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SelectedEvent {
    /// Identifies the event's aggregate. The routine `queue_resolve` must be called in the order of the lanes.
    lane: Uuid,
    id: i64,
    state: String,
}

/// The events that one query has selected, sorted.
struct Page {
    events: Vec<SelectedEvent>,
    /// The highest id, after which the next page starts.
    last_id: i64,
}

/// One retry or discard in progress.
struct Resolution<'a> {
    queue: &'a Queue,
    /// The operator's request: the verb, the selection, and who asks.
    act: &'a Act,
    /// The selected events, as `TABLE WHERE ..`.
    rows: String,
    /// Whether this is a retry on MySQL, which may store a large event in pieces, and has a faster procedure for `early`
    /// events. Those wait for a lower `aggregate_seq`.
    is_mysql_retry: bool,
    /// A change and its record share a transaction, which no other call may use.
    connection: Connection,
    /// The events changed so far, and the id of the last record in the log of operations.
    done: Done,
}

pub(super) fn require_supported(act: &Act) -> Result<(), SourceError> {
    if act.verb == Verb::Replay {
        return Err(refused(
            "a queue keeps no applied events; hint: run `postbox events replay` with the configuration of the \
            stream that published them",
        ));
    }
    Ok(())
}

/// An event's state, as far as this operation is concerned.
///
/// An event with a reused id may be a repeat. So a retry includes it only if it names the event's id or quotes its error.
/// One that has stepped aside returns by itself, and would lose its place through a retry.
pub(super) fn state_sql(act: &Act, filter: &Filter) -> String {
    // Ids that come with a pattern are those of a group of dead events, which the operator has not named one by one.
    let has_pattern = matches!(filter.error, Some(ErrorMatch::Pattern(_)));
    let names_events = !act.selection.events.is_empty() && !has_pattern;
    if act.verb != Verb::Retry || names_events {
        return "state".into();
    }

    let quotes_error = filter.error.is_some() && !has_pattern;
    format!(
        "CASE
           WHEN {HAS_STEPPED_ASIDE} THEN 'aside'
           WHEN state IN ('dead', 'discarded') AND reason = '{REUSED_ID}' AND NOT {quotes_error} THEN '{REUSED_ID}'
           ELSE state
         END"
    )
}

impl Queue {
    /// Applies the operation to one consumer after the other.
    pub(super) async fn resolve(
        &self,
        act: &Act,
        filter: &Filter,
        progress: Progress<'_>,
    ) -> Result<Done, SourceError> {
        require_supported(act)?;
        let selected = self.selected(act, filter).await?;
        let states = self.dialect.literals(act.states());
        let rows = format!("{selected} AND {} IN {states}", state_sql(act, filter));

        let is_mysql_retry = act.verb == Verb::Retry && self.has_pieces();
        if is_mysql_retry {
            self.join_pieces(&rows).await?;
        }

        let connection = Box::pin(self.connect()).await?;
        let mut resolution = Resolution { queue: self, act, rows, is_mysql_retry, connection, done: Done::default() };
        for consumer in &self.consumers {
            // In a queue, the selection's `stream` names a consumer.
            if act.selection.stream.as_ref().is_none_or(|only| only == consumer) {
                resolution.resolve_consumer(consumer, progress).await?;
            }
        }
        Ok(resolution.done)
    }

    /// Closes the workers' ended leases, because an event in a leased lane cannot be changed, and only running workers
    /// would close them otherwise. Returns the id of the consumer's newest event, or `None` if the consumer is not
    /// registered. `name` is the consumer's name as a literal.
    pub(super) async fn settle_leases(&self, name: &str) -> Result<Option<i64>, SourceError> {
        let lock = self.lock_receiver_sql(name);
        let settle = self.settle_sql(name);

        let rows = self.query("settle ended leases", format!("BEGIN; {lock}; {settle}; COMMIT")).await?;
        rows.first().map(|row| row.int(0)).transpose()
    }
}

impl Resolution<'_> {
    /// Changes the consumer's selected events. Each consumer gets a record of its own.
    async fn resolve_consumer(&mut self, consumer: &str, progress: Progress<'_>) -> Result<(), SourceError> {
        let name = self.queue.dialect.literal(consumer);
        let Some(newest_id) = self.queue.settle_leases(&name).await? else { return Ok(()) };

        let mut after_id = 0;
        let mut record = None;
        while let Some(page) = self.read_page(&name, after_id, newest_id).await? {
            after_id = page.last_id;

            for events in page.events.chunks(TRANSACTION_EVENTS) {
                let results = self.run(self.begin_and_resolve_sql(&name, events)).await?;
                let changed = results.iter().map(|row| row.int(0)).sum::<Result<i64, _>>()?;
                if changed > 0 && self.act.verb == Verb::Discard {
                    self.run(self.name_operator_sql(&name, events)).await?;
                }
                if changed > 0 {
                    self.done.record = self.run(self.record_sql(consumer, record, changed)).await?[0].int(0)?;
                    record = Some(self.done.record);
                }
                self.run("COMMIT".into()).await?;

                self.done.events += changed.unsigned_abs();
                progress(self.done.events);
            }
        }
        Ok(())
    }

    /// `None` after the last page. An event that returns to its lane gets an id above `newest_id`, so it is not selected
    /// twice.
    async fn read_page(&self, name: &str, after_id: i64, newest_id: i64) -> Result<Option<Page>, SourceError> {
        // With the plain columns, PostgreSQL could read the consumer's whole backlog through the primary key.
        let select_page = format!(
            "SELECT {lane}, id, state
             FROM {rows}
               AND concat(consumer) = {name}
               AND id + 0 BETWEEN {after_id} + 1 AND {newest_id}
             ORDER BY id
             LIMIT {PAGE_EVENTS}",
            lane = self.queue.uuid_text_sql("lane"),
            rows = self.rows,
        );
        let rows = self.queue.query_by_index("select the events", select_page).await?;

        let Some(last) = rows.last() else { return Ok(None) };
        let last_id = last.int(1)?;

        let mut events = Vec::new();
        for row in &rows {
            let Ok(lane) = row.text(0).parse() else { continue };
            events.push(SelectedEvent { lane, id: row.int(1)?, state: row.text(2) });
        }
        events.sort_unstable();
        Ok(Some(Page { events, last_id }))
    }

    /// Opens a transaction, and calls a routine for each event. Each call selects the number of events that it changed.
    fn begin_and_resolve_sql(&self, name: &str, events: &[SelectedEvent]) -> String {
        let schema = &self.queue.schema;
        let call = self.queue.call_sql();
        let verb = self.act.verb.name();

        let mut calls = Vec::new();
        for SelectedEvent { lane, id, state } in events {
            let lane = self.queue.uuid_sql(*lane);
            if self.is_mysql_retry && state == "early" {
                calls.push(format!("CALL {schema}.queue_retry_early({name}, {lane}, {id})"));
            } else {
                calls.push(format!("{call} {schema}.queue_resolve({name}, {lane}, {id}, '{verb}')"));
            }
        }
        format!("BEGIN; {}", calls.join(";"))
    }

    /// Stores with the discarded events who has discarded them, and why.
    fn name_operator_sql(&self, name: &str, events: &[SelectedEvent]) -> String {
        let why = self.act.why.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
        let operator = String::from_iter(self.act.who.chars().chain(why.chars()).take(OPERATOR_CHARS_MAX));
        let has_key =
            |event: &SelectedEvent| format!("lane = {} AND id = {}", self.queue.uuid_sql(event.lane), event.id);

        format!(
            "UPDATE {schema}.queue
             SET discarded_by = {operator}
             WHERE consumer = {name} AND ({keys}) AND state = 'discarded'",
            schema = self.queue.schema,
            operator = self.queue.dialect.literal(&operator),
            keys = join(events.iter().map(has_key), " OR "),
        )
    }

    /// Adds events to the operation's record or creates it, and selects its id.
    fn record_sql(&self, consumer: &str, record: Option<i64>, events: i64) -> String {
        let schema = &self.queue.schema;
        match record {
            Some(id) => format!(
                "UPDATE {schema}.queue_operation
                 SET events = events + {events}
                 WHERE id = {id};
                 SELECT {id}"
            ),
            None => self.queue.record_sql(Operation {
                verb: self.act.verb.name(),
                consumer,
                selection: &self.act.words,
                who: &self.act.who,
                why: self.act.why.as_deref(),
                events,
            }),
        }
    }

    async fn run(&self, sql: String) -> Result<Vec<Row>, SourceError> {
        self.connection.query("change the events", sql).await.map_err(with_queue_hint)
    }
}
