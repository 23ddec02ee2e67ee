//! Moves a consumer to a database of its own, where a receiver gets its events from a broker.
//!
//! At most one of the two databases can run the consumer, so the move is safe to repeat after any of its steps:
//!
//! 1. The old consumer is paused, and its handlers finish.
//! 2. The new one is created and paused. The move takes its receiver's lease, with a random token as the term.
//! 3. If the old one has no position in the broker, the new one gets the broker's end. The old queue then gets all earlier events.
//! 4. The old one is marked as moved, and stores the token. Nothing changes its rows from then on.
//! 5. The rows are copied. One transaction then gives the new consumer its lanes, and releases the lease.
//! 6. The old rows are deleted, and the new consumer resumes. The old lease stays taken, since an older receiver ignores the mark.

use super::backfill::{STREAM_POLL, STREAM_WAIT};
use super::editor::RosterEditor;
use super::transfer::{INBOX, ORDER, POLICY, QUEUE, TOTALS};
use crate::database::link::Link;
use crate::database::queue::HELD_BY_MOVE_US;
use crate::error::RequestError;
use crate::receive::direct::history::History;
use crate::receive::options::ConsumerOptions;
use crate::receive::stream::Outbox;
use crate::roster::consumer::{MAIN_STREAM, StoredConsumer};
use crate::roster::write::OwnDeclaration;
use postbox_db::internal::admin::Progress;
use postbox_db::internal::sql::Dialect;
use postbox_engine::SourceError;
use postbox_engine::failpoint::{self, Failpoint};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use uuid::Uuid;

const ACTION: &str = "move the consumer";
/// The owner of a receiver's lease during a move. `postbox status` shows it.
const OWNER: &str = "postbox consumers move";

pub struct Relocation<'a> {
    pub name: &'a str,
    pub from: &'a RosterEditor,
    pub to: &'a RosterEditor,
    /// The table `[receive.NAME]` of the new database's file.
    pub options: &'a ConsumerOptions,
}

/// How far an earlier command has come.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Stage {
    /// The consumer is still in the old database.
    Ahead,
    /// It has left, and is not complete in the new database yet.
    Underway,
    Arrived,
}

/// A consumer's row in `queue_receiver`.
#[derive(Default)]
struct Lease {
    /// Set while a move holds the lease.
    token: Option<String>,
    received: i64,
}

impl Relocation<'_> {
    pub async fn stage(&self) -> Result<Stage, RequestError> {
        let name = self.name;
        let old = self.from.link.lease_of(name).await?;
        let new = self.to.link.lease_of(name).await?;
        let arrived = self.to.roster.get(name).filter(|consumer| consumer.renamed_to.is_none());

        if !self.from.roster.get(name).is_some_and(StoredConsumer::is_moved) {
            if old.token.is_some() {
                let problem = format!("an earlier move of consumer {name} to this database is unfinished");
                return Err(RequestError::refused(problem, "repeat that command first"));
            }

            self.require_movable(self.from.existing(name)?, &new).await?;
            return Ok(Stage::Ahead);
        }

        if new.token.is_some() && new.token == old.token {
            Ok(Stage::Underway)
        } else if new.token.is_none() && arrived.is_some() && self.to.link.has_move_record(name).await? {
            Ok(Stage::Arrived)
        } else {
            let problem = format!("consumer {name} was moved to another database than this one");
            Err(RequestError::refused(problem, "`postbox events log` names the file of that move"))
        }
    }

    async fn require_movable(&self, consumer: &StoredConsumer, new: &Lease) -> Result<(), RequestError> {
        let name = self.name;
        let existing = self.to.roster.get(name);

        let first_times =
            |it: &StoredConsumer| Vec::from_iter(it.declarations.iter().map(|declaration| declaration.first_at));
        if self.from.roster.guard == self.to.roster.guard && existing.map(first_times) == Some(first_times(consumer)) {
            let problem = "the file names the consumer's present database, or a copy of it";
            return Err(RequestError::invalid(
                problem,
                "set its source.url to a database that has only run `postbox setup`",
            ));
        }

        if existing.is_some_and(|it| it.renamed_to.is_some() && !it.is_moved()) {
            let problem = format!("{name} is a former name of a consumer in the new database");
            return Err(RequestError::refused(problem, "remove that name there with `postbox consumers remove`"));
        }
        if new.received > 0 && !existing.is_some_and(StoredConsumer::is_moved) {
            return Err(RequestError::refused(
                format!(
                    "consumer {name} has already received events in the new database, where they may be applied again"
                ),
                "stop its receiver and its workers there, and move it to a new database or schema",
            ));
        }

        if consumer.may_replace.is_some() {
            let problem = format!("consumer {name} is new, and waits for an answer");
            return Err(RequestError::refused(problem, "follow the hint of `postbox check` first"));
        }
        if ConsumerOptions::stored(consumer, MAIN_STREAM)?.requires_sequence() != self.options.requires_sequence() {
            let problem = format!("receive.{name}.order differs from the consumer's present order");
            return Err(RequestError::invalid(problem, "give the key the same value in both files"));
        }

        // A missing privilege must show before the consumer has left.
        for table in INBOX.iter().chain(&QUEUE) {
            self.from.link.has_row(table.name, name, "FALSE").await?;
        }
        if self.has_oversized_event().await? {
            let problem = format!("consumer {name} has an event that is too large for max_allowed_packet");
            return Err(RequestError::refused(problem, "raise that limit, or let the consumer apply the event first"));
        }
        Ok(())
    }

    /// Whether an event is stored in pieces, or would not fit into a statement for MySQL.
    async fn has_oversized_event(&self) -> Result<bool, SourceError> {
        let from = &self.from.link;
        let to = &self.to.link;

        let mut conditions = vec!["FALSE".to_owned()];
        if from.queue.dialect == Dialect::MySql {
            conditions.push("is_in_pieces".into());
        }
        if to.queue.dialect == Dialect::MySql {
            // Base64 adds a third, and the other columns need some room.
            let packet_bytes = to.query(ACTION, "SELECT @@max_allowed_packet".into()).await?[0].int(0)?;
            conditions.push(format!(
                "coalesce(octet_length(payload), 0) + octet_length(concat(headers)) > {}",
                packet_bytes / 10 * 7
            ));
        }
        from.has_row("queue", self.name, &format!("({})", conditions.join(" OR "))).await
    }

    /// For a consumer that has a position in the broker: fails unless the new file reads the same messages in the same way.
    pub async fn require_same_messages(&self) -> Result<(), RequestError> {
        let name = self.name;
        let queue = &self.from.link.queue;
        let read_settings = format!(
            "SELECT id_field FROM {schema}.queue_consumer WHERE {own_rows};
             SELECT topic FROM {schema}.queue_topic WHERE {own_rows} AND broker = {broker}",
            schema = queue.schema,
            own_rows = queue.consumers_sql(Some(name)),
            broker = queue.dialect.literal(self.options.origin()),
        );
        let rows = self.from.link.query(ACTION, read_settings).await?;

        if rows[0].text(0) != self.options.policy().id_field {
            let problem = format!("receive.{name}.fields.event_id differs, so the events would get other ids");
            return Err(RequestError::invalid(problem, "give the key the same value in both files"));
        }

        // A declaration has no topics if they name the broker's queues.
        let declared = self.from.existing(name)?.file().map(|file| file.topics.listed().to_vec());
        let topics =
            declared.filter(|topics| !topics.is_empty()).unwrap_or(rows[1..].iter().map(|row| row.text(0)).collect());

        // A further topic has no position, and would be read from its oldest message.
        if BTreeSet::from_iter(&topics) != BTreeSet::from_iter(&self.options.topics) {
            return Err(RequestError::invalid(
                format!("consumer {name} reads the topics {topics:?}, and the new file has others"),
                format!("set receive.{name}.topics there to the same list, and change it after the move"),
            ));
        }
        Ok(())
    }

    /// Returns once no handler runs.
    pub async fn stop(&self) -> Result<(), RequestError> {
        self.from.link.queue.require_no_backfill(self.name).await?;
        self.from.pause(self.name).await?;
        self.from.link.inherit_all(self.name).await?;
        self.from.link.wait_for_handlers(self.name).await?;

        Ok(failpoint::pass(Failpoint::Acting)?)
    }

    /// Creates the new consumer, for which nothing can run yet. If an operator has paused the old one, it inherits that pause.
    pub async fn reserve(&self) -> Result<(), RequestError> {
        let link = &self.to.link;
        let schema = &link.queue.schema;
        let own_rows = link.queue.consumers_sql(Some(self.name));

        link.create(self.name).await?;
        self.to.set_paused(self.name, true, self.from.pause_reason(self.name).await?).await?;

        // Rows can remain from a time in which the consumer lived here before.
        let stale = ["queue_topic", "queue_ignored", "queue_position"];
        let mut statements = vec![link.hold_lease_sql(self.name, &Uuid::now_v7().to_string())];
        statements.extend(stale.map(|table| format!("DELETE FROM {schema}.{table} WHERE {own_rows}")));

        if self.to.roster.get(self.name).is_some_and(StoredConsumer::is_moved) {
            statements.extend(link.clear_sql(self.name));
        }

        // Few roles may delete these rows, and few consumers have any.
        if link.has_row("inbox_position", self.name, "TRUE").await? {
            statements.push(format!("DELETE FROM {schema}.inbox_position WHERE {own_rows}"));
        }
        link.transaction(ACTION, statements).await?;

        // A receiver that was already running may have stored a batch since the preview.
        self.require_movable(self.from.existing(self.name)?, &link.lease_of(self.name).await?).await?;
        Ok(failpoint::pass(Failpoint::Acting)?)
    }

    /// Fails if `stream` alone holds a timer that was written at least `age` ago. A stream that began later never sends it.
    pub async fn require_same_timers(&self, stream: &str, others: &[&str], age: Duration) -> Result<(), RequestError> {
        let queue = &self.from.link.queue;
        // On MySQL, an outbox has only one stream.
        if queue.dialect == Dialect::MySql {
            return Ok(());
        }

        let count_timers = format!(
            "SELECT count(*)
             FROM {schema}.held h
             WHERE h.stream = {stream} AND h.state = 'delayed' AND h.replay = 0 AND h.due_at > now()
               AND h.event_created_at < now() - interval '{age_ms} ms'
               AND NOT EXISTS (SELECT FROM {schema}.held o WHERE o.stream IN {others} AND o.id = h.id AND o.replay >= 0)",
            schema = queue.schema,
            stream = queue.dialect.literal(stream),
            age_ms = age.as_millis(),
            others = queue.dialect.literals(others),
        );

        match self.from.link.query(ACTION, count_timers).await?[0].int(0)? {
            0 => Ok(()),
            timers => Err(RequestError::refused(
                format!(
                    "{timers} timers wait only in stream {stream}, so consumer {} would not get them after its move",
                    self.name
                ),
                format!("repeat the command when they have fired, or let stream {stream} itself send to the broker"),
            )),
        }
    }

    /// Gives the old queue the published events that a stream has sent only to the broker.
    pub async fn catch_up(&self, outbox: &Outbox) -> Result<(), RequestError> {
        let history = History::open(outbox).await?;
        let roster = self.from.link.roster().await?;
        let consumer = self.from.existing(self.name)?;

        history.require_retained(consumer, roster.now).await.map_err(|error| {
            let problem = format!(
                "the outbox may no longer have all events that consumer {} lacks: {}",
                self.name,
                error.problem()
            );
            RequestError::refused(problem, "give it a receiver in its present database first")
        })?;
        Box::pin(history.catch_up(consumer, &roster)).await?;
        Ok(())
    }

    /// Marks the old consumer as moved. `keeps_positions` says that the new one continues from its positions in the broker.
    pub async fn leave(&self, keeps_positions: bool, file: &str) -> Result<(), RequestError> {
        let name = self.name;
        let link = &self.from.link;
        let schema = &link.queue.schema;
        let own_rows = link.queue.consumers_sql(Some(name));

        let Some(token) = self.to.link.lease_of(name).await?.token else {
            return Err(RequestError::refused("another command has changed the new database", "repeat this command"));
        };
        let mark_moved = format!(
            "UPDATE {schema}.queue_consumer
             SET renamed_to = consumer, revision = revision + 1,
               is_subscribed = CASE WHEN is_subscribed IS NOT NULL THEN FALSE END
             WHERE {own_rows}"
        );
        let events = link.queued(name, u32::MAX).await?;

        // Without lanes, no worker gets an event, even if somebody resumes the consumer.
        let mut statements = vec![
            mark_moved,
            link.hold_lease_sql(name, &token),
            format!("DELETE FROM {schema}.queue_lane WHERE {own_rows}"),
            format!("DELETE FROM {schema}.queue_topic WHERE {own_rows} AND NOT {keeps_positions}"),
        ];
        statements.push(link.queue.record_sql(self.from.record(
            "move",
            name,
            &format!("to the database of {file}"),
            events,
        )));
        link.exclusively(&[name], "TRUE", statements).await?;

        Ok(failpoint::pass(Failpoint::Acting)?)
    }

    /// `progress` gets the number of rows that are copied so far.
    pub async fn transfer(&self, progress: Progress<'_>) -> Result<(), RequestError> {
        let name = self.name;
        let from = &self.from.link;
        let to = &self.to.link;

        from.adopt_shared(name, None).await?;

        let mut copied = 0;
        for table in INBOX.iter().chain(&QUEUE) {
            let mut count = |rows| {
                copied += rows;
                progress(copied);
            };
            from.copy_rows(table, name, to, &mut count).await?;
        }

        let schema = &to.queue.schema;
        let own_rows = to.queue.consumers_sql(Some(name));
        let set_policy = format!(
            "UPDATE {schema}.queue_consumer
             SET {policy}, {order}, renamed_to = NULL, is_new = FALSE, may_replace = NULL, revision = revision + 1,
               is_subscribed = nullif(is_subscribed, FALSE)
             WHERE {own_rows}",
            policy = from.assignments(&POLICY, name, &to.queue).await?,
            order = from.assignments(&ORDER, name, &to.queue).await?,
        );
        let set_totals = format!(
            "UPDATE {schema}.queue_receiver
             SET {totals}
             WHERE {own_rows}",
            totals = from.assignments(&TOTALS, name, &to.queue).await?,
        );
        let record = self.to.record("move", name, "from another database", to.queued(name, u32::MAX).await?);

        let statements = [
            vec![set_policy, set_totals, to.release_lease_sql(name)],
            to.rebuild_lanes_sql(&own_rows),
            to.relist_unhandled_sql(&to.queue.dialect.literal(name)),
            vec![to.queue.record_sql(record)],
        ];
        to.exclusively(&[name], "TRUE", statements.concat()).await?;

        Ok(failpoint::pass(Failpoint::Acting)?)
    }

    /// `declaration` is that of the new file. With it, a worker that starts before the receiver does not subscribe.
    pub async fn finish(&self, declaration: OwnDeclaration) -> Result<(), RequestError> {
        let link = &self.from.link;
        link.transaction(ACTION, link.clear_sql(self.name)).await?;
        failpoint::pass(Failpoint::Acting)?;

        Box::pin(self.to.link.declare(&[declaration], Duration::ZERO)).await?;
        self.to.resume(self.name).await
    }
}

/// Waits until the stream has delivered every event from before this call. A dead event is never delivered, which matters only
/// for the stream that `fills_queue`.
pub async fn wait_until_delivered(outbox: &Outbox, fills_queue: bool) -> Result<(), RequestError> {
    let stream = &outbox.stream.name;
    let admin = (outbox.open_admin)()?;
    let began = Instant::now();

    loop {
        let waited = began.elapsed();
        let mut shards = admin.poll_status().await?;
        shards.retain(|shard| shard.stream == *stream);

        let has_owners = !shards.is_empty() && shards.iter().all(|shard| shard.owner.is_some());
        let ages = shards.iter().flat_map(|shard| [shard.oldest_pending, shard.oldest_held]);

        let problem = if fills_queue && shards.iter().any(|shard| shard.dead > 0) {
            "has dead events"
        } else if !shards.is_empty() && ages.flatten().all(|age| age < waited) {
            return Ok(());
        } else if !has_owners && waited > outbox.stream.lease {
            "has no relay"
        } else if waited > STREAM_WAIT {
            "is behind"
        } else {
            tokio::time::sleep(STREAM_POLL).await;
            continue;
        };

        let problem = format!("stream {stream} {problem}, so the consumer stays paused in its present database");
        return Err(RequestError::refused(
            problem,
            "repeat the command once `postbox status` shows no lag and no dead event",
        ));
    }
}

impl Link {
    async fn lease_of(&self, consumer: &str) -> Result<Lease, SourceError> {
        let read_lease = format!(
            "SELECT CASE WHEN owner = '{OWNER}' THEN term END, received
             FROM {schema}.queue_receiver
             WHERE {own_row}",
            schema = self.queue.schema,
            own_row = self.queue.consumers_sql(Some(consumer)),
        );

        match self.query(ACTION, read_lease).await?.first() {
            Some(row) => Ok(Lease { token: row.optional_string(0), received: row.int(1)? }),
            None => Ok(Lease::default()),
        }
    }

    /// A running receiver loses its lease, and none gets it until it is released.
    fn hold_lease_sql(&self, consumer: &str, token: &str) -> String {
        format!(
            "UPDATE {schema}.queue_receiver
             SET owner = '{OWNER}', term = {token}, expires_us = {HELD_BY_MOVE_US}, error = NULL, backlog = NULL
             WHERE {own_row}",
            schema = self.queue.schema,
            token = self.queue.dialect.literal(token),
            own_row = self.queue.consumers_sql(Some(consumer)),
        )
    }

    /// Releases only a lease that a move holds.
    pub(super) fn release_lease_sql(&self, consumer: &str) -> String {
        format!(
            "UPDATE {schema}.queue_receiver
             SET owner = NULL, term = NULL, expires_us = 0
             WHERE {own_row} AND owner = '{OWNER}'",
            schema = self.queue.schema,
            own_row = self.queue.consumers_sql(Some(consumer)),
        )
    }

    async fn has_move_record(&self, consumer: &str) -> Result<bool, SourceError> {
        self.has_row("queue_operation", consumer, "verb = 'move'").await
    }

    pub(super) async fn has_row(&self, table: &str, consumer: &str, condition: &str) -> Result<bool, SourceError> {
        let find_row = format!(
            "SELECT 1
             FROM {schema}.{table}
             WHERE {own_rows} AND {condition}
             LIMIT 1",
            schema = self.queue.schema,
            own_rows = self.queue.consumers_sql(Some(consumer)),
        );
        Ok(!self.query(ACTION, find_row).await?.is_empty())
    }
}
