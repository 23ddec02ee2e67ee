//! The status and the checks of consumers. Their events are reached like those of streams, through `Admin`.
//!
//! A consumer's events wait in its queue until a worker applies them. Either the relay's streams fill that queue
//! directly, or a receiver does so from a broker. An `early` event waits for a lower sequence number of its aggregate.

use super::error::Error;
use super::sources::{Partial, Service};
use crate::config::Database;
use crate::failure::Failure;
use crate::receivers;
use postbox_queue::internal::{ConsumerStatus, Running, Work, WorkerStatus};
use postbox_sinks::registry::SinkType;
use postbox_sources::admin::Finding;
use postbox_sources::internal::objects;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;

/// A configured consumer.
pub(crate) struct Consumer<'a> {
    pub(crate) database: Database<'a>,
    /// The broker's name, or `queue`.
    pub(crate) from: &'static str,
    /// Whether the consumer reads a broker, and so needs a receiver.
    pub(crate) needs_receiver: bool,
    /// The topics that it reads, or none for all.
    pub(crate) topics: &'a [String],
    /// The types that it handles, and of which no event has arrived.
    pub(crate) never_arrived: Vec<String>,
    /// Whether the database knows the consumer. Otherwise its status is empty.
    is_registered: bool,
    pub(crate) status: ConsumerStatus,
}

impl Consumer<'_> {
    /// Why the receiver cannot read. A receiver that waits with its consumer for an operator's answer has no problem of
    /// its own.
    pub(crate) fn stall(&self) -> Option<&str> {
        self.status.stall.as_deref().filter(|_| self.status.may_replace.is_none())
    }

    pub(crate) fn lacks_receiver(&self) -> bool {
        self.needs_receiver && self.status.receiver.is_none()
    }

    /// `None` until the consumer is registered, because nothing is measured before that.
    pub(crate) fn work(&self) -> Option<&Work> {
        self.is_registered.then_some(&self.status.work)
    }

    /// The form that `postbox status --json` and the API share.
    pub(crate) fn to_json(&self) -> Value {
        let status = &self.status;
        let work = self.work();
        json!({
            "source": self.database.name,
            "consumer": status.consumer,
            "from": self.from,
            "receiver": status.receiver,
            "backlog": status.backlog,
            "lag_s": status.lag.map(seconds),
            "pending": status.pending,
            "waiting": status.waiting,
            "retry": status.retry,
            "early": status.early,
            "dead": status.dead,
            "late": status.late,
            "estimated": status.estimated,
            "received": status.received,
            "duplicates": status.duplicates,
            "last_applied_s": status.last_applied.map(seconds),
            "stall": status.stall,
            "paused": status.pause,
            "handler_pause": status.handler_pause,
            "never_arrived": self.never_arrived,
            "is_copy": status.is_copy,
            "may_replace": status.may_replace,
            "lacks_worker": status.lacks_worker(),
            "workers": work.map(|work| Vec::from_iter(work.workers.iter().map(worker_json))),
            "running": work.map(|work| Vec::from_iter(work.running.iter().map(running_json))),
            "rate": work.map(|work| work.rate),
            "rate_max": status.work.rate_max,
            "unhandled": work.map(|work| work.unhandled),
            "aside": work.map(|work| work.aside.values().sum::<u64>()),
            "failures": work.map(|work| work.failures),
            "ignored": work.map(|work| work.ignored),
        })
    }
}

/// Makes a problem's message fit into a sentence. The message may have a name, whose case must stay.
pub(crate) fn lowercase_start(message: &str) -> String {
    let mut characters = message.chars();
    let first = characters.next().into_iter().flat_map(char::to_lowercase);

    first.chain(characters).collect()
}

fn seconds(duration: Duration) -> f64 {
    duration.as_millis() as f64 / 1_000.0
}

fn worker_json(worker: &WorkerStatus) -> Value {
    json!({
        "name": worker.name,
        "is_alive": worker.is_alive(),
        "concurrency": worker.concurrency,
        "uptime_s": seconds(worker.uptime),
        "last_seen_s": seconds(worker.last_seen),
    })
}

fn running_json(Running { worker, event_id, event_type, duration, .. }: &Running) -> Value {
    json!({ "worker": worker, "event_id": event_id, "event_type": event_type, "duration_s": seconds(*duration) })
}

impl Service {
    /// Every configured consumer whose database answers.
    pub(crate) async fn consumers(&self) -> Partial<Vec<Consumer<'_>>> {
        let mut value = Vec::new();
        let mut errors = Vec::new();
        for database in self.settings.queues() {
            match self.consumers_in(database).await {
                Ok(consumers) => value.extend(consumers),
                Err(error) => errors.push(error.in_database(database)),
            }
        }
        Partial { value, errors }
    }

    async fn consumers_in<'a>(&'a self, database: Database<'a>) -> Result<Vec<Consumer<'a>>, Error> {
        let stored = self.queue(database)?.consumers().await?;

        let mut consumers = Vec::new();
        for name in Vec::from_iter(database.consumers()) {
            let section = &self.settings.receive[name];
            // A configured consumer that the database does not know yet is still listed, with an empty status.
            let status = stored.iter().find(|status| status.consumer == name);

            consumers.push(Consumer {
                database,
                from: section.origin(),
                needs_receiver: !section.is_fed_by_streams(),
                topics: &section.topics,
                never_arrived: self.never_arrived(database, name, &section.topics).await?,
                is_registered: status.is_some(),
                status: status
                    .cloned()
                    .unwrap_or_else(|| ConsumerStatus { consumer: name.into(), ..Default::default() }),
            });
        }
        Ok(consumers)
    }

    /// The types that a consumer with these topics handles, and of which no event has arrived.
    pub(crate) async fn never_arrived(
        &self,
        database: Database<'_>,
        name: &str,
        topics: &[String],
    ) -> Result<Vec<String>, Error> {
        Ok(self.queue(database)?.never_arrived(name, !topics.is_empty()).await?)
    }

    /// Checks a queue's database, and reports the consumers in it that make no progress.
    pub(super) async fn check_queue(&self, database: Database<'_>) -> Result<Vec<Finding>, Failure> {
        let mut findings = self.admin(database)?.check().await;
        // This adds any missing objects of the schema at the front, because they may be the cause of the other findings.
        objects::check(&database.location(), &mut findings).await;
        findings.extend(database.consumers().filter_map(|name| self.mixed_sources(name)));
        findings = findings.into_iter().map(|finding| database.label_finding(finding)).collect();

        // After a failed check, the status query may fail too, and its error would replace the findings.
        if findings.iter().all(Finding::is_ok) {
            findings.extend(self.consumers_in(database).await?.iter().flat_map(|consumer| consumer.status.findings()));
        }
        Ok(findings)
    }

    /// Warns if a consumer gets the events of several sources. They may be tenants, which must not get each other's events.
    fn mixed_sources(&self, name: &str) -> Option<Finding> {
        let consumer = &self.settings.receive[name];
        let feeding = self.settings.stream.values().filter(|stream| stream.sink == SinkType::QUEUE);
        let sources = BTreeSet::from_iter(feeding.map(|stream| &stream.source)).len();

        let gets_all_streams = consumer.is_fed_by_streams() && consumer.streams.is_none();
        (sources > 1 && gets_all_streams).then(|| {
            Finding::warning(format!("consumer {name} gets the events of {sources} sources"))
                .with_remedy(format!("list the streams that it should get in receive.{name}.streams"))
        })
    }

    pub(super) async fn check_broker(&self, consumer: &str) -> Result<Vec<Finding>, Failure> {
        let name = consumer.to_owned();
        // Building a receiver may read files, so it runs on the blocking thread pool.
        let receiver = self.blocking(move |settings| receivers::build(settings, &name)).await?;

        let from = self.settings.receive[consumer].origin();
        let label = |finding: Finding| finding.about(from.into()).about(format!("consumer {consumer}"));
        Ok(receiver.diagnose().await.into_iter().map(label).collect())
    }
}
