//! Moves one topic's messages into the queue: fetch, store, acknowledge. While the database or the schema registry is
//! unavailable, the pump keeps its batch and fetches no other, so the broker counts no further delivery.
//!
//! A reader is one subscription to the broker, and starts from the position that the database stores. Each stored batch
//! raises the topic's revision. An unexpected revision means that something else has changed the position, so the pump
//! opens a new reader.
//!
//! The receiver runs one pump per topic during a `Term`, in which it holds the consumer's lease. Its `note` logs a database
//! error, and returns `None` for it. A gap is a range of messages that the broker can no longer deliver.

use super::receiver::{Commit, LeaseLost, RETRY_INTERVAL, Receiver, Term};
use crate::receive::decode;
use crate::roster::recognition::Recognition;
use crate::store::event::{Outcome, QueueEvent};
use crate::store::topics::{Checkpoint, TopicProgress};
use postbox_engine::SourceError;
use postbox_sinks::internal::receive::{Fetched, Reader};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Longer than any wait of a reader.
const BROKER_TIMEOUT: Duration = Duration::from_secs(45);
const INSPECTION_INTERVAL: Duration = Duration::from_secs(5);
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// A consumer with legacy `recognition` gets one warning if the current rules would give a message another id or order.
/// Until then, this many messages of each batch are decoded both ways.
const COMPARED_MESSAGES: usize = 32;

pub(super) struct Pump<'a> {
    receiver: &'a Receiver,
    term: &'a Term,
    topic: &'a str,
    stopped: watch::Receiver<bool>,
    backoff: Duration,
    /// A new reader would get the same error, and use up the redeliveries of other messages.
    must_not_reopen: bool,
    /// Whether a message's id and order follow the current rules, or the legacy ones of release 0.3.0.
    recognition: Recognition,
    has_warned_of_recognition: bool,
    /// The topic's stored revision, which each batch raises.
    revision: i64,
    /// The broker's position after the last stored batch.
    position: Option<String>,
    /// A warning to store with the next batch.
    notice: Option<String>,
}

/// Why a reader is closed.
enum End {
    Stopped,
    LeaseLost,
    /// The database was restored, or an operator has moved the consumer.
    PositionChanged,
    /// The consumer's workers have returned to order, so the broker must be examined again.
    NeedsOrder,
    Broker(String),
}

impl From<LeaseLost> for End {
    fn from(LeaseLost: LeaseLost) -> End {
        End::LeaseLost
    }
}

impl From<String> for End {
    fn from(error: String) -> End {
        End::Broker(error)
    }
}

impl<'a> Pump<'a> {
    pub(super) fn new(
        receiver: &'a Receiver,
        term: &'a Term,
        topic: &'a str,
        stopped: watch::Receiver<bool>,
    ) -> Pump<'a> {
        Pump {
            receiver,
            term,
            topic,
            stopped,
            backoff: BACKOFF_MIN,
            must_not_reopen: false,
            recognition: Recognition::default(),
            has_warned_of_recognition: false,
            revision: 0,
            position: None,
            notice: None,
        }
    }

    /// Returns at the stop signal, after the batch that it is storing.
    pub(super) async fn run(mut self) -> Result<(), LeaseLost> {
        loop {
            let Err(end) = Box::pin(self.read()).await;
            match end {
                End::Stopped => return Ok(()),
                End::LeaseLost => return Err(LeaseLost),
                End::PositionChanged => {
                    // A batch is also refused after the lease was lost. The renewal tells the two cases apart.
                    self.receiver.renew(self.term).await?;
                    tracing::info!(consumer = %self.receiver.name, topic = self.topic, "the stored position has changed");
                }
                End::NeedsOrder => {}
                End::Broker(error) => self.report(&error),
            }

            let pause = if self.must_not_reopen { Duration::MAX } else { self.backoff };
            if self.unless_stopped(sleep(pause)).await.is_err() {
                return Ok(());
            }
            self.backoff = BACKOFF_MAX.min(self.backoff * 2);
        }
    }

    /// Keeps the error for the health reports, and logs it once.
    fn report(&self, error: &str) {
        let error = format!("topic {}: {error}", self.topic);
        let previous = self.receiver.topic_health(self.topic, |health| health.error.replace(error.clone()));

        if previous.as_ref() != Some(&error) {
            tracing::warn!(consumer = %self.receiver.name, %error, "cannot receive");
        }
    }

    /// Opens one reader, and pumps its messages until it must be closed.
    async fn read(&mut self) -> Result<std::convert::Infallible, End> {
        let Pump { receiver, term, topic, .. } = *self;
        // No reader opens while the queue is full. RabbitMQ would close its paused channel, and count another delivery for
        // each new one. This loop does not spin, because `has_capacity` waits between its counts.
        while !self.has_capacity().await? {
            receiver.topic_health(topic, |health| health.error = None);
        }

        self.recognition =
            self.query(|| receiver.store.call(|writer| async move { writer.recognition().await })).await?;
        let progress = self.progress().await?;
        // The setting `begin` applies only if no receiver has read the topic yet.
        let mut subscription = receiver.subscription(topic, term.has_read(topic), progress.position.clone());
        subscription.needs_order = self.query(|| receiver.store.needs_order()).await?;
        self.position.clone_from(&progress.position);
        self.revision = progress.revision;

        let mut reader = self.unless_stopped(with_broker_timeout(receiver.broker.open(&subscription))).await??;
        self.start(&mut *reader, &progress).await?;
        receiver.note_opened(term, topic).await?;

        let end = self.pump(&mut *reader, subscription.needs_order).await;
        self.must_not_reopen = reader.must_not_reopen();
        end
    }

    async fn progress(&mut self) -> Result<TopicProgress, End> {
        let Pump { receiver, topic, .. } = *self;
        let broker = receiver.settings.origin();
        self.query(|| receiver.store.call(|writer| async move { writer.progress(topic, broker).await })).await
    }

    /// Stores the gaps and warnings that the reader found when it opened, and then starts it. Starting moves the broker's
    /// group, after which they could not be detected again.
    async fn start(&mut self, reader: &mut dyn Reader, progress: &TopicProgress) -> Result<(), End> {
        let mut opening = reader.opening();
        // A broker that can rewind delivers again whatever a restored database has lost. On the others, that is a gap.
        if !reader.can_rewind() {
            opening.gaps.extend(self.lost_commits(progress));
        }
        if opening.is_group_ahead {
            self.warn(self.receiver.group_ahead_warning());
        }
        self.store(opening.gaps.into_iter().map(Fetched::Gap).collect(), reader.position()).await?;

        with_broker_timeout(reader.start()).await?;
        if reader.position() != self.position {
            self.store(Vec::new(), reader.position()).await?;
        }
        Ok(())
    }

    /// Describes the gap if the database may have lost batches. A receiver that has held the lease since its last commit can
    /// tell from the revision. Any other must assume a loss after a restore or a failover.
    fn lost_commits(&self, progress: &TopicProgress) -> Option<String> {
        let finding = match self.receiver.commits().get(self.topic) {
            Some(last) if last.revision > progress.revision => "has lost commits",
            Some(last) if last.term == self.term.id => return None,
            _ if progress.is_from_other_database => "was restored or has failed over",
            _ => return None,
        };
        Some(format!("the consumer's database {finding}, and the broker cannot deliver acknowledged messages again"))
    }

    fn warn(&mut self, warning: String) {
        tracing::warn!(consumer = %self.receiver.name, topic = self.topic, "{warning}");
        self.notice = Some(warning);
    }

    /// `has_order` says that the broker's order was examined when the reader opened.
    async fn pump(&mut self, reader: &mut dyn Reader, has_order: bool) -> Result<std::convert::Infallible, End> {
        let receiver = self.receiver;
        let mut next_inspection = Instant::now();
        let mut is_acknowledged = true;

        loop {
            // A congested reader has more on its way than it may buffer, and the broker would disconnect it for
            // pausing. So even a full queue takes those messages. Without an acknowledgement, the broker sends no more.
            let has_capacity = self.has_capacity().await?;
            let mut is_idle = false;
            if has_capacity || reader.is_congested() {
                let batch = self.unless_stopped(with_broker_timeout(reader.fetch())).await??;
                let position = reader.position();
                is_idle = batch.is_empty();

                if !batch.is_empty() || position != self.position {
                    self.store(batch, position).await?;
                    is_acknowledged = false;
                }
            }
            if has_capacity && !is_acknowledged {
                is_acknowledged = true;
                with_broker_timeout(reader.acknowledge()).await?;
            }

            if Instant::now() >= next_inspection {
                if !has_order && self.query(|| receiver.store.needs_order()).await? {
                    return Err(End::NeedsOrder);
                }

                self.verify_revision().await?;
                self.inspect(reader, is_idle).await?;
                next_inspection = Instant::now() + INSPECTION_INTERVAL;
            }
        }
    }

    /// An idle topic has no batch that would notice a change.
    async fn verify_revision(&mut self) -> Result<(), End> {
        let progress = self.progress().await?;
        if progress.revision != self.revision {
            return Err(End::PositionChanged);
        }

        // The revision matches, so a failover has lost nothing. An empty batch rewrites the topic's row in the new database,
        // so that the next receiver reports no gap.
        if progress.is_from_other_database {
            self.store(Vec::new(), self.position.clone()).await?;
        }
        Ok(())
    }

    /// Repeats a query until it succeeds.
    async fn query<T, F: Future<Output = Result<T, SourceError>>>(&mut self, call: impl Fn() -> F) -> Result<T, End> {
        loop {
            let result = self.unless_stopped(call()).await?;
            match self.receiver.note(self.topic, result) {
                Some(found) => return Ok(found),
                None => self.unless_stopped(sleep(RETRY_INTERVAL)).await?,
            }
        }
    }

    async fn has_capacity(&mut self) -> Result<bool, End> {
        let receiver = self.receiver;
        let counted = self.unless_stopped(receiver.store.reason_to_wait()).await?;
        let Some(reason) = receiver.note(self.topic, counted) else {
            return self.unless_stopped(sleep(RETRY_INTERVAL)).await.map(|()| false);
        };

        let has_capacity = reason.is_none();
        receiver.health().full = reason;
        Ok(has_capacity)
    }

    async fn decode(&mut self, batch: Vec<Fetched>) -> Result<Vec<QueueEvent>, End> {
        let receiver = self.receiver;
        let rules = receiver.rules(self.topic, self.recognition);
        let translations = loop {
            match self.unless_stopped(receiver.translate(&batch, rules)).await? {
                Ok(translations) => break translations,
                Err(error) => self.report(&error),
            }
            self.unless_stopped(sleep(RETRY_INTERVAL)).await?;
        };

        if !self.has_warned_of_recognition
            && let Some(warning) =
                receiver.recognition_warning(&batch[..batch.len().min(COMPARED_MESSAGES)], &translations, rules)
        {
            self.has_warned_of_recognition = true;
            self.warn(warning);
        }

        let translated = batch.into_iter().zip(translations);
        Ok(translated.map(|(fetched, translation)| decode::event(fetched, translation, rules)).collect())
    }

    async fn store(&mut self, batch: Vec<Fetched>, position: Option<String>) -> Result<(), End> {
        let Pump { receiver, term, topic, .. } = *self;
        let events = self.decode(batch).await?;
        let notice = self.notice.take();
        let checkpoint = Checkpoint {
            topic,
            broker: receiver.settings.origin(),
            revision: self.revision,
            position: position.as_deref(),
            notice: notice.as_deref(),
        };

        loop {
            match receiver.note(topic, receiver.store.add(Some(term.id), Some(checkpoint), &events).await) {
                Some(true) => break,
                Some(false) => return Err(End::PositionChanged),
                None => self.unless_stopped(sleep(RETRY_INTERVAL)).await?,
            }
        }

        self.position = position;
        self.revision += 1;
        receiver.commits().insert(topic.into(), Commit { term: term.id, revision: self.revision });

        let mut reasons = events.iter().filter_map(dead_reason);
        if let Some(error) = reasons.next() {
            tracing::warn!(consumer = %receiver.name, topic, events = 1 + reasons.count(), error, "stored messages as dead");
        }
        Ok(())
    }

    /// A reader has recovered once it has fetched, acknowledged and passed this inspection. `is_idle` says that the last fetch
    /// has found nothing, which is all that a broker without a figure for its backlog can show.
    async fn inspect(&mut self, reader: &mut dyn Reader, is_idle: bool) -> Result<(), End> {
        let began = Instant::now();
        let backlog = self.unless_stopped(with_broker_timeout(reader.inspect())).await??;
        self.backoff = BACKOFF_MIN;

        let error = self.receiver.topic_health(self.topic, |health| {
            health.backlog = backlog;
            if backlog.map_or(is_idle, |messages| messages == 0) {
                health.caught_up_at = Some(began);
            }
            health.error.take()
        });
        if error.is_some() {
            tracing::info!(consumer = %self.receiver.name, topic = self.topic, "receiving again");
        }
        Ok(())
    }

    async fn unless_stopped<T>(&mut self, work: impl Future<Output = T>) -> Result<T, End> {
        tokio::select! {
            biased; // no new work starts after the stop signal
            _ = self.stopped.wait_for(|stop| *stop) => Err(End::Stopped),
            output = Box::pin(work) => Ok(output),
        }
    }
}

pub(super) async fn with_broker_timeout<T>(call: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let timed_out = |_| Err("the broker does not respond; hint: check the network and the broker's log".into());
    timeout(BROKER_TIMEOUT, call).await.unwrap_or_else(timed_out)
}

/// `Skipped` is a dead event that does not block its aggregate. A `Discarded` one is not dead.
fn dead_reason(event: &QueueEvent) -> Option<&str> {
    match &event.outcome {
        Outcome::Dead(reason) | Outcome::Undecodable(reason) | Outcome::Skipped(reason) => Some(reason),
        Outcome::Apply | Outcome::Offer | Outcome::Aside | Outcome::Ignore | Outcome::Discarded(_) => None,
    }
}
