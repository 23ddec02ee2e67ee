//! The durable pull consumer: its settings, its deliveries and their acknowledgements.
//!
//! The receiver (`postbox receive`) pulls through it, and stores the messages in a database. If that database also stores
//! how far the stream was read (the position), the durable consumer is only a follower, and its description says so.
//!
//! JetStream numbers each delivery twice: the sequence number identifies the message in the stream, and the delivery number
//! counts what this consumer has delivered, including redeliveries.

use super::stream::{Stored, Stream, UNEXPECTED};
use crate::nats::streams;
use crate::positions::{self, FOLLOWER_MARK, GROUP_CHANGED};
use crate::receive::{BATCH_BYTES, Subscription};
use async_nats::{Message, Subject};
use futures_util::StreamExt;
use postbox_engine::Headers;
use serde::Deserialize;
use serde_json::{Value, json};
use std::time::Duration;

/// How long the server holds a pull that waits for a message.
const PULL_WAIT: Duration = Duration::from_secs(1);
/// The server ends each pull with a status, unless it has just lost its leader.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

// Error codes of the JetStream API.
const CONSUMER_NOT_FOUND: u32 = 10_014;
const ACK_PENDING_ABOVE_LIMIT: u32 = 10_121;

// The statuses with which the server ends a pull.
const NO_MESSAGES: u16 = 404;
const PULL_EXPIRED: u16 = 408;
const CONFLICT: u16 = 409;

const CONNECTION_LOST: &str = "the connection to NATS was lost, which a header that is not UTF-8 also causes; hint: if \
                               this repeats, check the network, and run `postbox check`";

pub(super) struct Durable {
    pub(super) stream: Stream,
    pub(super) subscription: Subscription,
    name: String,
    /// The consumer's `max_ack_pending`. The server does not end a pull that reaches it.
    ack_pending_max: usize,
    /// The reply subjects of the fetched messages. Publishing to one acknowledges its message.
    pub(super) unacknowledged: Vec<Subject>,
}

/// The reply to `CONSUMER.INFO`.
#[derive(Deserialize)]
pub(super) struct Info {
    pub(super) config: Value,
    pub(super) delivered: SequencePair,
    pub(super) ack_floor: SequencePair,
    pub(super) num_ack_pending: usize,
    pub(super) num_pending: u64,
}

#[derive(Deserialize)]
pub(super) struct SequencePair {
    pub(super) stream_seq: u64,
    /// Counts deliveries.
    pub(super) consumer_seq: u64,
}

pub(super) struct Delivery {
    pub(super) number: u64,
    pub(super) reply: Subject,
    pub(super) stored: Stored,
}

/// Where a new consumer begins.
#[derive(Clone, Copy)]
pub(super) enum Begin {
    Oldest,
    Now,
    After(u64),
}

impl Info {
    /// Whether a receiver has marked the consumer as following a stored position.
    pub(super) fn is_follower(&self) -> bool {
        self.config["description"].as_str().is_some_and(|text| text.contains(FOLLOWER_MARK))
    }

    /// The sequence number up to which the consumer has acknowledged or skipped every message. A server may not report it
    /// before the first acknowledgement.
    pub(super) fn done_through(&self) -> Option<u64> {
        // If no acknowledgement is outstanding, everything that was delivered is done.
        let numbers = if self.num_ack_pending == 0 { &self.delivered } else { &self.ack_floor };
        let skipped = self.config["opt_start_seq"].as_u64().map(|start| start.saturating_sub(1));

        // A 0 is credible only if the consumer began at the oldest message. Otherwise its start may just be unreported.
        let is_known = numbers.stream_seq > 0 || skipped.is_some() || self.config["deliver_policy"] == "all";
        is_known.then(|| numbers.stream_seq.max(skipped.unwrap_or(0)))
    }
}

impl Durable {
    pub(super) fn new(stream: Stream, subscription: &Subscription) -> Durable {
        // A consumer's name is one token in the API's subjects, so it cannot contain wildcards or dots.
        let name = format!("{}-{}", subscription.group, subscription.topic.replace('*', "any").replace('>', "all"));
        let name = name.replace(|c: char| !c.is_alphanumeric() && c != '-', "_");
        Durable {
            stream,
            subscription: subscription.clone(),
            name,
            ack_pending_max: usize::MAX,
            unacknowledged: Vec::new(),
        }
    }

    /// `STREAM.CONSUMER`, as in the subjects of the API.
    pub(super) fn path(&self) -> String {
        format!("{}.{}", self.stream.name, self.name)
    }

    async fn request(&self, verb: &str, body: Option<Value>) -> Result<Result<Value, streams::ApiError>, String> {
        let operation = format!("CONSUMER.{verb}.{}", self.path());
        streams::request(&self.stream.connection, &operation, body).await.map_err(|error| error.message)
    }

    /// Returns `None` if the consumer does not exist. Refuses a consumer whose settings could lose messages.
    pub(super) async fn info(&mut self) -> Result<Option<Info>, String> {
        let info: Info = match self.request("INFO", None).await? {
            Ok(info) => serde_json::from_value(info).map_err(|_| UNEXPECTED)?,
            Err(error) if error.err_code == CONSUMER_NOT_FOUND => return Ok(None),
            Err(error) => return Err(self.failed("read", &error)),
        };

        let config = &info.config;
        if let Some(ack_pending_max @ 1..) = config["max_ack_pending"].as_u64() {
            self.ack_pending_max = ack_pending_max as usize;
        }

        // A limit on deliveries would give up on a message that is not stored yet. An `inactive_threshold` would delete the
        // consumer, and its progress, while the receiver is down.
        let requirements = [
            (config["filter_subject"] == self.subscription.topic, "this subject as its filter"),
            (config["ack_policy"] == "explicit", "explicit acknowledgements"),
            (config["max_deliver"] == -1, "max_deliver = -1"),
            (config["deliver_subject"].is_null(), "pull mode"),
            (config["headers_only"] != true, "whole messages"),
            (
                config["inactive_threshold"].as_u64().unwrap_or(0) == 0,
                "no inactive_threshold, which it may have from the stream's consumer_limits",
            ),
        ];
        match requirements.iter().find(|(is_met, _)| !is_met) {
            Some((_, missing)) => Err(format!(
                "the consumer {} needs {missing}; hint: change it, or set `group` to another name",
                self.path()
            )),
            None => Ok(Some(info)),
        }
    }

    pub(super) async fn existing_info(&mut self) -> Result<Info, String> {
        Ok(self.info().await?.ok_or(GROUP_CHANGED)?)
    }

    fn failed(&self, verb: &str, error: &streams::ApiError) -> String {
        format!("cannot {verb} the consumer {}: {error}; hint: see the server's log", self.path())
    }

    /// JetStream cannot move a consumer, so this replaces an existing one, and keeps its other settings.
    pub(super) async fn create(&self, begin: Begin, existing: Option<Info>) -> Result<(), String> {
        let mut config = json!({
            "durable_name": self.name,
            "description": positions::mark(&self.subscription),
            "filter_subject": self.subscription.topic,
            "ack_policy": "explicit",
            // After this time, the server redelivers the messages that a crashed receiver had fetched.
            "ack_wait": self.subscription.reservation.as_nanos() as u64,
            "max_deliver": -1,
            "max_ack_pending": 4 * self.subscription.batch_max,
        });
        if let Some(existing) = existing {
            self.request("DELETE", None).await?.map_err(|error| self.failed("move", &error))?;
            config = existing.config;
        }

        let (policy, start) = match begin {
            Begin::Oldest => ("all", None),
            Begin::Now => ("new", None),
            Begin::After(sequence) => ("by_start_sequence", Some(sequence + 1)),
        };
        config["deliver_policy"] = policy.into();
        config["opt_start_seq"] = start.into();
        config["opt_start_time"] = Value::Null;

        let body = |config: &Value| Some(json!({ "stream_name": self.stream.name, "config": config }));
        let mut reply = self.request("DURABLE.CREATE", body(&config)).await?;
        if reply.as_ref().is_err_and(|error| error.err_code == ACK_PENDING_ABOVE_LIMIT) {
            config["max_ack_pending"] = 0.into(); // the server chooses
            reply = self.request("DURABLE.CREATE", body(&config)).await?;
        }

        let hint = "check the limits of the stream and the account; a work queue allows one consumer per subject";
        reply.map(drop).map_err(|error| format!("cannot create the consumer {}: {error}; hint: {hint}", self.path()))
    }

    /// Marks an existing consumer, so that a later reader notices if the database has lost its position. Reading works
    /// without the mark, so this ignores a refusal.
    pub(super) async fn mark_as_follower(&self, mut config: Value) {
        let description = format!("{} {FOLLOWER_MARK}", config["description"].as_str().unwrap_or_default());
        config["description"] = description.trim().into();

        let body = json!({ "stream_name": self.stream.name, "config": config });
        let _ = self.request("DURABLE.CREATE", Some(body)).await;
    }

    /// Waits briefly for one message, and adds those that are ready.
    pub(super) async fn pull_batch(&self) -> Result<Vec<Delivery>, String> {
        let batch_max = self.subscription.batch_max.min(self.ack_pending_max);
        let mut batch = self.pull(1).await?;

        if batch_max > 1 && batch.first().is_some_and(|first| first.stored.message.bytes() < BATCH_BYTES) {
            batch.extend(self.pull(batch_max - 1).await?);
        }
        Ok(batch)
    }

    /// Pulls up to `count` messages. Only a pull for one message waits, and has no size limit.
    pub(super) async fn pull(&self, count: usize) -> Result<Vec<Delivery>, String> {
        let body = match count {
            1 => json!({ "batch": 1, "expires": PULL_WAIT.as_nanos() as u64 }),
            _ => json!({ "batch": count, "max_bytes": BATCH_BYTES, "no_wait": true }),
        };
        let connection = &self.stream.connection;
        let subject = format!("{}.CONSUMER.MSG.NEXT.{}", connection.api_prefix(), self.path());
        let reply = connection.client.new_inbox();

        let inbox = connection.client.subscribe(reply.clone()).await.map_err(|_| CONNECTION_LOST)?;
        let mut inbox = std::pin::pin!(inbox.take_until(connection.interruption()));
        connection
            .client
            .publish_with_reply(subject, reply, body.to_string().into())
            .await
            .map_err(|_| CONNECTION_LOST)?;

        let mut batch = Vec::new();
        while batch.len() < count {
            let message = match tokio::time::timeout(REPLY_TIMEOUT, inbox.next()).await {
                Ok(message) => message.ok_or(CONNECTION_LOST)?,
                Err(_) if !batch.is_empty() => break,
                Err(_) => {
                    let hint = "check the cluster, and allow the user to publish to $JS.>";
                    return Err(format!("JetStream does not answer; hint: {hint}"));
                }
            };

            match (message.status.map(|status| status.as_u16()), &message.reply) {
                (_, Some(_)) => batch.push(delivery(message).ok_or(UNEXPECTED)?),
                (Some(NO_MESSAGES | PULL_EXPIRED), None) => break,
                (Some(CONFLICT), None) if count > 1 => break, // a limit was reached
                (status, None) => {
                    let status = status.unwrap_or_default();
                    let text = message.description.unwrap_or_default();
                    return Err(format!("JetStream refused to deliver: {status} {text}; hint: see the server's log"));
                }
            }
        }
        Ok(batch)
    }

    /// The subject that acknowledges a message which another connection was given. The server finds it by its sequence number.
    pub(super) fn reply_for(&self, stored: &Stored, delivery: u64) -> Subject {
        // The 1 stands for the number of attempts, and the 0 for the pending messages.
        format!("$JS.ACK.{}.1.{}.{delivery}.{}.0", self.path(), stored.sequence, stored.time).into()
    }

    /// The server handles acknowledgements in order, so its reply to the last one covers all.
    pub(super) async fn acknowledge(&mut self) -> Result<(), String> {
        let client = &self.stream.connection.client;
        let mut subjects = std::mem::take(&mut self.unacknowledged);
        let Some(last) = subjects.pop() else { return Ok(()) };

        let failed = |error: &dyn std::fmt::Display| {
            format!(
                "cannot acknowledge to JetStream: {error}; hint: check the network, and allow the user to publish to $JS.ACK.>"
            )
        };

        for subject in subjects {
            client.publish(subject, "".into()).await.map_err(|error| failed(&error))?;
        }
        client.request(last, "".into()).await.map(drop).map_err(|error| failed(&error))
    }
}

fn delivery(Message { subject, reply, payload, headers: all, .. }: Message) -> Option<Delivery> {
    let reply = reply?;
    let (sequence, number, time) = delivery_numbers(&reply)?;

    let mut headers = Headers::with_capacity(256);
    for (name, values) in all.iter().flat_map(|all| all.iter()) {
        for value in values {
            headers.push(name.as_ref(), value.as_str().as_bytes());
        }
    }
    Some(Delivery { number, reply, stored: Stored::new(sequence, time, &subject, headers, payload.into()) })
}

/// The stream's sequence number, the consumer's delivery number and the time, from a message's reply subject. Its longer
/// form has the domain and the account before the stream's name.
fn delivery_numbers(reply: &str) -> Option<(u64, u64, u64)> {
    let tokens = Vec::from_iter(reply.strip_prefix("$JS.ACK.")?.split('.'));

    // The short form is STREAM.CONSUMER.ATTEMPTS.SEQUENCE.DELIVERY.TIME.PENDING.
    let is_short_form = tokens.len() == 7;
    let first = if is_short_form { 3 } else { 5 };
    let number = |n: usize| tokens.get(first + n)?.parse().ok();
    Some((number(0)?, number(1)?, number(2)?))
}

#[cfg(test)]
mod tests {
    #[test]
    fn both_forms_of_a_reply_subject_are_read() {
        for reply in ["$JS.ACK.orders.billing.1.7.9.1700.0", "$JS.ACK.hub.ACC.orders.billing.1.7.9.1700.0.x"] {
            assert_eq!(super::delivery_numbers(reply), Some((7, 9, 1700)));
        }
        assert_eq!(super::delivery_numbers("_INBOX.1"), None);
    }
}
