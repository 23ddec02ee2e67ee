//! Moves one topic's messages into the queue: fetch, store, acknowledge. While the database or the schema registry is
//! unavailable, the pump keeps its batch and fetches no other, so the broker counts no further delivery.

use super::decode;
use super::receiver::{LeaseLost, RETRY_INTERVAL, Receiver, Term};
use postbox_sinks::internal::receive::{Fetched, Reader};
use postbox_sources::internal::queue::{Fate, QueueEvent};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Longer than any wait of a reader.
const BROKER_TIMEOUT: Duration = Duration::from_secs(45);
const INSPECTION_INTERVAL: Duration = Duration::from_secs(5);
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

pub(super) struct Pump<'a> {
    receiver: &'a Receiver,
    term: &'a Term,
    topic: &'a str,
    stopped: watch::Receiver<bool>,
    backoff: Duration,
    must_not_reopen: bool,
}

/// Why a reader is closed.
enum End {
    Stopped,
    LeaseLost,
    Broker(String),
}

impl From<LeaseLost> for End {
    fn from(LeaseLost: LeaseLost) -> End {
        End::LeaseLost
    }
}

impl<'a> Pump<'a> {
    pub(super) fn new(
        receiver: &'a Receiver,
        term: &'a Term,
        topic: &'a str,
        stopped: watch::Receiver<bool>,
    ) -> Pump<'a> {
        Pump { receiver, term, topic, stopped, backoff: BACKOFF_MIN, must_not_reopen: false }
    }

    /// Returns at the stop signal, after the batch that it is storing.
    pub(super) async fn run(mut self) -> Result<(), LeaseLost> {
        loop {
            let Err(end) = self.read().await;
            match end {
                End::Stopped => return Ok(()),
                End::LeaseLost => return Err(LeaseLost),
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
        if self.receiver.topic_health(self.topic, |health| health.error.replace(error.clone())).as_ref() != Some(&error)
        {
            tracing::warn!(consumer = %self.receiver.name, %error, "cannot receive");
        }
    }

    async fn read(&mut self) -> Result<std::convert::Infallible, End> {
        let Pump { receiver, term, topic, .. } = *self;
        // RabbitMQ ends a long pause by closing the channel, and would count another delivery for each new one.
        while !self.has_room().await? {
            receiver.topic_health(topic, |health| health.error = None);
        }
        let subscription = receiver.subscription(topic, term.has_read(topic));
        let mut reader = self.unless_stopped(limited(receiver.broker.open(&subscription))).await??;
        receiver.note_opened(term, topic).await?;
        let end = self.pump(&mut *reader).await;
        self.must_not_reopen = reader.must_not_reopen();
        end
    }

    async fn pump(&mut self, reader: &mut dyn Reader) -> Result<std::convert::Infallible, End> {
        let mut next_inspection = Instant::now();
        loop {
            if self.has_room().await? {
                let batch = self.unless_stopped(limited(reader.fetch())).await??;
                if !batch.is_empty() {
                    self.store(batch).await?;
                    limited(reader.acknowledge()).await?;
                }
            }
            if Instant::now() >= next_inspection {
                self.inspect(reader).await?;
                next_inspection = Instant::now() + INSPECTION_INTERVAL;
            }
        }
    }

    async fn has_room(&mut self) -> Result<bool, End> {
        let receiver = self.receiver;
        let Some(has_room) = receiver.note(self.topic, self.unless_stopped(receiver.store.has_room()).await?) else {
            return self.unless_stopped(sleep(RETRY_INTERVAL)).await.map(|()| false);
        };
        receiver.health().full = (!has_room).then(|| receiver.store.full_message());
        Ok(has_room)
    }

    async fn store(&mut self, batch: Vec<Fetched>) -> Result<(), End> {
        let Pump { receiver, term, topic, .. } = *self;
        let bodies = loop {
            match self.unless_stopped(receiver.decode_bodies(&batch)).await? {
                Ok(bodies) => break bodies,
                Err(error) => self.report(&error),
            }
            self.unless_stopped(sleep(RETRY_INTERVAL)).await?;
        };
        let events = batch.into_iter().zip(bodies);
        let events =
            Vec::from_iter(events.map(|(fetched, body)| decode::event_with(topic, fetched, body, &receiver.settings)));
        loop {
            match receiver.note(topic, receiver.store.add(Some(term.id), &events).await) {
                Some(true) => break,
                Some(false) => return Err(End::LeaseLost),
                None => self.unless_stopped(sleep(RETRY_INTERVAL)).await?,
            }
        }
        let mut reasons = events.iter().filter_map(reason_of_death);
        if let Some(error) = reasons.next() {
            tracing::warn!(consumer = %receiver.name, topic, events = 1 + reasons.count(), error, "stored messages as dead");
        }
        Ok(())
    }

    /// A reader has recovered once it has fetched, acknowledged and passed this inspection.
    async fn inspect(&mut self, reader: &mut dyn Reader) -> Result<(), End> {
        let backlog = self.unless_stopped(limited(reader.inspect())).await??;
        self.backoff = BACKOFF_MIN;
        let error = self.receiver.topic_health(self.topic, |health| {
            health.backlog = backlog;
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

async fn limited<T>(call: impl Future<Output = Result<T, String>>) -> Result<T, End> {
    let silent = |_| Err("the broker does not respond; hint: check the network and the broker's log".into());
    timeout(BROKER_TIMEOUT, call).await.unwrap_or_else(silent).map_err(End::Broker)
}

fn reason_of_death(event: &QueueEvent) -> Option<&str> {
    match &event.fate {
        Fate::Dead(reason) | Fate::Undecodable(reason) => Some(reason),
        Fate::Apply | Fate::Ignore => None,
    }
}
