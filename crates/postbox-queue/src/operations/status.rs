//! Reads the state of each consumer for commands and monitoring: its receiver, the events in each state, and its workers.

use super::counts::Count;
use crate::database::link::Link;
use crate::database::queue::Queue;
use crate::receive::advice;
use crate::roster::heartbeats::SILENCE_MAX;
use crate::workers::{Running, Work};
use postbox_db::internal::admin::{Admin, Pause, rfc3339};
use postbox_db::internal::sql::{Dialect, Row};
use postbox_engine::SourceError;
use std::collections::BTreeSet;
use std::time::Duration;

const ACTION: &str = "read the consumers' status";
/// A handler or a transaction that has run for this long is reported.
pub(super) const LONG: Duration = Duration::from_secs(60);
/// A worker that calls the SQL function `take` sends no heartbeats. Its lease on the events outlives a crash, so that
/// lease is a sign of life for only this long.
const TAKEN_MAX: Duration = Duration::from_secs(300);

/// One consumer's queue, receiver and workers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ConsumerStatus {
    pub consumer: String,
    /// The process that holds the receiver's lease.
    pub receiver: Option<String>,
    /// Why that receiver cannot read.
    pub stall: Option<String>,
    /// The messages that wait in the broker, if the receiver knows.
    pub backlog: Option<u64>,
    /// The age of the oldest event that is pending, waiting, failing or early.
    pub lag: Option<Duration>,
    /// The events that are ready for a worker, or are being handled.
    pub pending: u64,
    /// The events behind a failed event of their aggregate.
    pub waiting: u64,
    /// The events that have failed or were deferred, and will run again.
    pub retry: u64,
    /// The events that wait for a lower `aggregate_seq`.
    pub early: u64,
    pub dead: u64,
    /// The dead events whose aggregate moved on while they had no handler.
    pub late: u64,
    /// The states whose counts are estimates, because the queue is long.
    pub estimated: BTreeSet<String>,
    /// The total of messages that were no duplicates.
    pub received: u64,
    pub duplicates: u64,
    /// The time since a worker last applied an event, if that is less than about a day.
    pub last_applied: Option<Duration>,
    pub pause: Option<Pause>,
    pub handler_pause: Option<HandlerPause>,
    /// The older consumer whose handlers it may have taken over. Its workers get no events until an operator has answered.
    pub may_replace: Option<String>,
    /// The hint that gives the possible answers.
    pub answers: String,
    /// Whether the workers get no events, because relays refuse this database as a copy.
    pub is_copy: bool,
    /// The workers and their leases.
    pub work: Work,
}

/// The pause that a handler has asked for, while it lasts.
#[derive(Clone, Debug, PartialEq, serde::Serialize)]
pub struct HandlerPause {
    pub reason: String,
    /// In the format of RFC 3339.
    pub until: String,
}

impl ConsumerStatus {
    pub fn live_workers(&self) -> usize {
        self.work.workers.iter().filter(|worker| worker.is_alive()).count()
    }

    /// Whether events wait while no worker shows a sign of life. That is a heartbeat or, for a worker that calls
    /// `take`, a recent lease or a recently applied event.
    pub fn lacks_worker(&self) -> bool {
        let work = &self.work;
        let has_taker = work.running.iter().any(|running| running.worker.is_none() && running.duration < TAKEN_MAX)
            || self.last_applied.is_some_and(|age| age < SILENCE_MAX);

        work.needs_worker && self.may_run() && self.live_workers() == 0 && !has_taker
    }

    /// The consumer's rate, if events are ready and workers could take them.
    pub fn limiting_rate(&self) -> Option<&str> {
        let has_work = self.pending > 0 && self.may_run() && !self.is_copy;
        self.work.rate_max.as_deref().filter(|_| has_work && !self.lacks_worker())
    }

    /// Whether nothing keeps the consumer's events from its workers.
    fn may_run(&self) -> bool {
        self.pause.is_none() && self.handler_pause.is_none() && self.may_replace.is_none()
    }

    /// The handler that has run for longest, if that is long.
    pub fn slow_handler(&self) -> Option<&Running> {
        self.work.running.first().filter(|running| running.duration >= LONG)
    }

    /// `age` is that of the oldest of these events.
    fn add(&mut self, Count { kind, events, is_estimate, .. }: &Count, age: Option<Duration>) {
        if let Some(event_type) = &kind.type_aside {
            *self.work.aside.entry(event_type.clone()).or_default() += events;
            return;
        }

        let total = match &*kind.state {
            "pending" => &mut self.pending,
            "waiting" => &mut self.waiting,
            "retry" => &mut self.retry,
            "early" => &mut self.early,
            "dead" => &mut self.dead,
            _ => return,
        };
        *total += events;

        if kind.is_unhandled {
            self.work.unhandled += events;
        }
        if kind.is_late {
            self.late += events;
        }
        if kind.state != "dead" {
            self.lag = self.lag.max(age);
        }
        if *is_estimate {
            self.estimated.insert(kind.state.clone());
        }
    }
}

impl Queue {
    /// One row for each configured consumer that the database knows.
    pub async fn consumers(&self) -> Result<Vec<ConsumerStatus>, SourceError> {
        if self.consumers.is_empty() {
            return Ok(Vec::new());
        }

        let receivers = self.read_receivers().await?;
        let counts = Box::pin(self.count_events()).await?;
        let pauses = self.pauses().await?;
        let is_copy = self.is_copy().await?;

        let mut consumers = Vec::new();
        for receiver in receivers {
            let work = Box::pin(self.work(&receiver.consumer)).await?;
            consumers.push(ConsumerStatus { is_copy, ..receiver.status(work, &counts, &pauses) });
        }

        Box::pin(self.offer_answers(&mut consumers)).await?;
        Ok(consumers)
    }

    /// Fills in the hints of the consumers that wait for an answer.
    async fn offer_answers(&self, consumers: &mut [ConsumerStatus]) -> Result<(), SourceError> {
        if consumers.iter().all(|status| status.may_replace.is_none()) {
            return Ok(());
        }

        let link = Link::open(&self.including([]).into()).await?;
        let roster = Box::pin(link.roster()).await?;

        for status in consumers {
            let Some(older) = &status.may_replace else { continue };

            let successors = roster.successors(&status.consumer, older);
            status.answers = advice::waits(self, &status.consumer, older, &successors).hint;
        }
        Ok(())
    }

    /// Whether the workers get no events, because relays refuse this database as a copy.
    pub async fn is_copy(&self) -> Result<bool, SourceError> {
        if self.dialect != Dialect::Postgres {
            return Ok(false);
        }
        self.query(ACTION, format!("SELECT {}.queue_is_copy()::int", self.schema)).await?[0].flag(0)
    }

    /// The configured consumers that the database knows.
    pub(super) async fn registered(&self) -> Result<Vec<String>, SourceError> {
        if self.consumers.is_empty() {
            return Ok(Vec::new());
        }
        Ok(self.read_receivers().await?.into_iter().map(|receiver| receiver.consumer).collect())
    }

    async fn read_receivers(&self) -> Result<Vec<Receiver>, SourceError> {
        let now = self.dialect.now();
        let read_receivers = format!(
            "SELECT r.consumer, r.owner, r.error, r.backlog, r.received, r.duplicates, c.may_replace,
               c.handler_pause_reason AS pause_reason,
               {now} AS now_us,
               {is_held} AS is_held,
               {paused_until} AS paused_until,
               (SELECT {applied_at} FROM {schema}.queue_applied a WHERE a.consumer = r.consumer) AS applied_at
             FROM {schema}.queue_receiver r
             LEFT JOIN {schema}.queue_consumer c ON c.consumer = r.consumer
             WHERE r.{ours}
             ORDER BY r.consumer",
            is_held = self.dialect.flag(&format!("r.expires_us > {now}")),
            paused_until = self.dialect.micros("c.handler_paused_until"),
            applied_at = self.dialect.micros("max(a.applied_at)"),
            schema = self.schema,
            ours = self.consumers_sql(None),
        );

        let receiver = |row: &Row| {
            Ok(Receiver {
                consumer: row.text("consumer"),
                now: row.int("now_us")?,
                is_held: row.flag("is_held")?,
                owner: row.optional_string("owner"),
                error: row.optional_string("error"),
                backlog: row.optional_int("backlog")?.map(i64::unsigned_abs),
                received: row.int("received")?.unsigned_abs(),
                duplicates: row.int("duplicates")?.unsigned_abs(),
                last_applied_at: row.micros("applied_at")?,
                may_replace: row.optional_string("may_replace"),
                paused_until: row.micros("paused_until")?,
                pause_reason: row.text("pause_reason"),
            })
        };
        self.query(ACTION, read_receivers).await?.iter().map(receiver).collect()
    }
}

/// A consumer's row in `queue_receiver`. Times are in microseconds since the Unix epoch, by the server's clock.
struct Receiver {
    consumer: String,
    now: i64,
    /// Whether the lease is still valid. Otherwise the owner, the error and the backlog are out of date.
    is_held: bool,
    owner: Option<String>,
    error: Option<String>,
    backlog: Option<u64>,
    received: u64,
    duplicates: u64,
    last_applied_at: Option<i64>,
    may_replace: Option<String>,
    paused_until: Option<i64>,
    pause_reason: String,
}

impl Receiver {
    /// `counts` and `pauses` are those of all consumers.
    fn status(self, work: Work, counts: &[Count], pauses: &[Pause]) -> ConsumerStatus {
        let age = |at: i64| Duration::from_micros((self.now - at).max(0) as u64);
        let paused_until = self.paused_until.filter(|until| *until > self.now);

        let mut status = ConsumerStatus {
            handler_pause: paused_until
                .map(|until| HandlerPause { reason: self.pause_reason.clone(), until: rfc3339(until) }),
            consumer: self.consumer.clone(),
            received: self.received,
            duplicates: self.duplicates,
            may_replace: self.may_replace.clone(),
            last_applied: self.last_applied_at.map(age),
            pause: pauses.iter().find(|pause| pause.stream == self.consumer).cloned(),
            work,
            ..ConsumerStatus::default()
        };
        for count in counts.iter().filter(|count| count.kind.consumer == self.consumer) {
            status.add(count, count.oldest_at.map(age));
        }

        if self.is_held {
            status.receiver = self.owner;
            status.stall = self.error;
            status.backlog = self.backlog;
        }
        status
    }
}
