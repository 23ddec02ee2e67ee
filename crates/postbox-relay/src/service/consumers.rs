//! The status and the checks of consumers. Their events are reached like those of streams, through `Admin`.

use super::error::Error;
use super::sources::{Partial, Service};
use crate::config::Database;
use crate::failure::Failure;
use crate::receive::Receiver;
use postbox_sinks::connector::Diagnosis;
use postbox_sources::admin::Finding;
use postbox_sources::internal::queue::{ConsumerStatus, Inlet};
use serde_json::{Value, json};
use std::time::Duration;

/// A configured consumer.
pub(crate) struct Consumer<'a> {
    pub(crate) database: Database<'a>,
    /// The broker's name, or `queue`.
    pub(crate) from: &'static str,
    /// Whether the consumer reads a broker, and so needs a receiver.
    pub(crate) needs_receiver: bool,
    pub(crate) status: ConsumerStatus,
}

impl Consumer<'_> {
    pub(crate) fn lacks_receiver(&self) -> bool {
        self.needs_receiver && self.status.receiver.is_none()
    }

    /// The form that `postbox status --json` and the API share.
    pub(crate) fn to_json(&self) -> Value {
        let (status, seconds) = (&self.status, |age: Option<Duration>| age.map(|age| age.as_millis() as f64 / 1_000.0));
        json!({
            "source": self.database.name,
            "consumer": status.consumer,
            "from": self.from,
            "receiver": status.receiver,
            "backlog": status.backlog,
            "lag_s": seconds(status.lag),
            "pending": status.pending,
            "waiting": status.waiting,
            "retry": status.retry,
            "early": status.early,
            "dead": status.dead,
            "received": status.received,
            "duplicates": status.duplicates,
            "last_applied_s": seconds(status.last_applied),
            "stall": status.stall,
            "paused": status.pause,
        })
    }
}

impl Service {
    /// Every configured consumer whose database answers.
    pub(crate) async fn consumers(&self) -> Partial<Vec<Consumer<'_>>> {
        let (mut value, mut errors) = (Vec::new(), Vec::new());
        for database in self.settings.queues() {
            match self.consumers_in(database).await {
                Ok(consumers) => value.extend(consumers),
                Err(error) => errors.push(error.in_database(database)),
            }
        }
        Partial { value, errors }
    }

    async fn consumers_in<'a>(&self, database: Database<'a>) -> Result<Vec<Consumer<'a>>, Error> {
        let stored = self.queue(database)?.consumers().await?;
        let consumer = |name: &str| {
            let (section, status) =
                (&self.settings.receive[name], stored.iter().find(|status| status.consumer == name));
            let status =
                status.cloned().unwrap_or_else(|| ConsumerStatus { consumer: name.into(), ..Default::default() });
            Consumer { database, from: section.origin(), needs_receiver: !section.is_fed_by_streams(), status }
        };
        Ok(database.consumers().map(consumer).collect())
    }

    /// Stores the policies of a database's consumers, so that workers can start before a receiver has run.
    pub(crate) async fn register_consumers(&self, database: Database<'_>) -> Result<(), Error> {
        for name in database.consumers() {
            Box::pin(Inlet::open(&self.queue(database)?, name, &self.settings.receive[name].policy())).await?;
        }
        Ok(())
    }

    /// Checks a queue's database, and reports the consumers in it that make no progress.
    pub(super) async fn check_queue(&self, database: Database<'_>) -> Result<Vec<Finding>, Failure> {
        let mut findings = self.admin(database)?.check().await;
        findings.iter_mut().for_each(|finding| finding.what = database.label(&finding.what));
        if findings.iter().all(|finding| finding.ok) {
            findings.extend(self.consumers_in(database).await?.iter().flat_map(|consumer| progress(&consumer.status)));
        }
        Ok(findings)
    }

    pub(super) async fn check_broker(&self, consumer: &str) -> Result<Vec<Finding>, Failure> {
        let name = consumer.to_owned();
        let receiver = self.blocking(move |settings| Receiver::new(settings, &name)).await?;
        let from = self.settings.receive[consumer].origin();
        let finding = |Diagnosis { ok, message, .. }| Finding {
            ok,
            what: format!("consumer {consumer}: {from}: {message}"),
            remedy: None,
        };
        Ok(receiver.diagnose().await.into_iter().map(finding).collect())
    }
}

fn progress(ConsumerStatus { consumer, receiver, stall, dead, early, .. }: &ConsumerStatus) -> Vec<Finding> {
    let stall = receiver.as_ref().zip(stall.as_ref()).map(|(receiver, cause)| Finding {
        ok: false,
        what: format!("consumer {consumer}: receiver {receiver} makes no progress: {cause}"),
        remedy: Some("the receiver keeps trying, and this report ends with its next success".into()),
    });
    let counts = [("dead", dead), ("early", early)].into_iter().filter(|(_, count)| **count > 0);
    let warnings = counts.map(|(state, count)| Finding {
        ok: true,
        what: format!("warning: consumer {consumer}: {state} events: {count}"),
        remedy: Some(format!("run `postbox events list --consumer {consumer} --state {state}`")),
    });
    stall.into_iter().chain(warnings).collect()
}
