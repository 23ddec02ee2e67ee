//! Reads a subject for `postbox receive`, with a durable pull consumer.
//!
//! JetStream delivers new messages while those of a crashed receiver wait for their `ack_wait`. So after a start, and
//! after any hole in the delivery numbers, the reader collects messages until it holds all unacknowledged ones, and returns
//! them in the stream's order.

use super::connection::{Connection, Servers};
use super::message::validate_subject;
use super::streams;
use crate::connector::Diagnosis;
use crate::internal::receive::{BATCH_BYTES, Fetched, Incoming, Reader, Receiver, Start, Subscription};
use crate::link::Endpoint;
use async_nats::{Message, Subject};
use async_trait::async_trait;
use futures_util::StreamExt;
use postbox_engine::Headers;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

const WAIT: Duration = Duration::from_secs(1);
/// The server ends each pull with a status, unless it has just lost its leader.
const SILENCE_MAX: Duration = Duration::from_secs(5);
const CONSUMER_NOT_FOUND: u32 = 10_014;
const ACK_PENDING_ABOVE_LIMIT: u32 = 10_121;

struct NatsReader {
    connection: Connection,
    subscription: Subscription,
    /// `STREAM.CONSUMER`, as in the subjects of the API.
    path: String,
    /// By their sequence number in the stream.
    collected: BTreeMap<u64, (Message, String)>,
    /// The delivery number of the last message. `None` while earlier messages may be elsewhere.
    last_delivery: Option<u64>,
    /// The highest delivery number that has arrived.
    delivered: u64,
    /// The consumer's `max_ack_pending`. The server does not end a pull that reaches it.
    window: usize,
    unacknowledged: Vec<Subject>,
}

#[async_trait]
impl Receiver for Servers {
    fn validate_topic(&self, subject: &str) -> Result<(), String> {
        let tokens = Vec::from_iter(subject.split('.'));
        let is_wildcard = |n: usize| tokens[n] == "*" || tokens[n] == ">" && n + 1 == tokens.len();
        validate_subject(
            &Vec::from_iter((0..tokens.len()).map(|n| if is_wildcard(n) { "any" } else { tokens[n] })).join("."),
        )
    }

    fn has_groups(&self) -> bool {
        true
    }

    async fn open(&self, subscription: &Subscription) -> Result<Box<dyn Reader>, String> {
        let mut reader = Box::pin(self.reader(subscription)).await?;
        if reader.checked_info().await?.is_none() {
            reader.create().await?;
        }
        // A new consumer also takes settings from its stream.
        let info = reader.checked_info().await?.ok_or_else(|| reader.deleted())?;
        if let Some(window @ 1..) = info["config"]["max_ack_pending"].as_u64() {
            reader.window = window as usize;
        }
        Ok(Box::new(reader))
    }

    async fn diagnose(&self, subscription: &Subscription) -> Result<Vec<Diagnosis>, String> {
        let reader = Box::pin(self.reader(subscription)).await?;
        let verb = if reader.checked_info().await?.is_some() { "uses" } else { "will create" };
        Ok(vec![Diagnosis::passed(format!("the receiver {verb} the durable consumer {}", reader.path))])
    }
}

impl Servers {
    async fn reader(&self, subscription: &Subscription) -> Result<NatsReader, String> {
        let connection = self.open_connection().await?;
        let names = streams::query(&connection, "STREAM.NAMES", json!({ "subject": subscription.topic })).await;
        let names = names.map_err(|error| error.message)?;
        let stream = match names["streams"].as_array().map(Vec::as_slice) {
            Some([Value::String(stream)]) => stream,
            Some([_, _, ..]) => {
                return Err("several streams store the subject; hint: list a topic for each of them".into());
            }
            _ => {
                let hint = streams::foreign_domain_hint(&connection).await;
                let hint = hint.unwrap_or("create one, or correct `topics`".into());
                return Err(format!("no JetStream stream stores the subject; hint: {hint}"));
            }
        };
        let name = format!("{}-{}", subscription.group, subscription.topic.replace('*', "any").replace('>', "all"));
        let name = name.replace(|c: char| !c.is_alphanumeric() && c != '-', "_");
        Ok(NatsReader {
            connection,
            subscription: subscription.clone(),
            path: format!("{stream}.{name}"),
            collected: BTreeMap::new(),
            last_delivery: None,
            delivered: 0,
            window: usize::MAX,
            unacknowledged: Vec::new(),
        })
    }
}

impl NatsReader {
    async fn info(&self) -> Result<Option<Value>, String> {
        let reply = streams::request(&self.connection, &format!("CONSUMER.INFO.{}", self.path), None).await;
        match reply.map_err(|error| error.message)? {
            Ok(info) => Ok(Some(info)),
            Err(error) if error.err_code == CONSUMER_NOT_FOUND => Ok(None),
            Err(error) => Err(format!("cannot read the consumer {}: {error}; hint: see the server's log", self.path)),
        }
    }

    /// Refuses a consumer whose settings could lose messages.
    async fn checked_info(&self) -> Result<Option<Value>, String> {
        let Some(info) = self.info().await? else { return Ok(None) };
        let config = &info["config"];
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
        match requirements.iter().find(|(holds, _)| !holds) {
            Some((_, missing)) => Err(format!(
                "the consumer {} needs {missing}; hint: change it, or set `group` to another name",
                self.path
            )),
            None => Ok(Some(info)),
        }
    }

    async fn create(&self) -> Result<(), String> {
        let (stream, name) = self.path.split_once('.').expect("the path has two parts");
        let mut config = json!({
            "durable_name": name,
            "filter_subject": self.subscription.topic,
            "deliver_policy": if self.subscription.start == Start::Now { "new" } else { "all" },
            "ack_policy": "explicit",
            "ack_wait": self.subscription.reservation.as_nanos() as u64,
            "max_deliver": -1,
            "max_ack_pending": 4 * self.subscription.batch_max,
        });
        let operation = format!("CONSUMER.DURABLE.CREATE.{}", self.path);
        let create = |config: &Value| {
            streams::request(&self.connection, &operation, Some(json!({ "stream_name": stream, "config": config })))
        };
        let mut reply = create(&config).await.map_err(|error| error.message)?;
        if reply.as_ref().is_err_and(|error| error.err_code == ACK_PENDING_ABOVE_LIMIT) {
            config["max_ack_pending"] = 0.into(); // the server chooses
            reply = create(&config).await.map_err(|error| error.message)?;
        }
        let hint = "check the limits of the stream and the account; a work queue allows one consumer per subject";
        reply.map(drop).map_err(|error| format!("cannot create the consumer {}: {error}; hint: {hint}", self.path))
    }

    async fn existing_info(&self) -> Result<Value, String> {
        self.info().await?.ok_or_else(|| self.deleted())
    }

    fn deleted(&self) -> String {
        format!("the consumer {} was deleted; hint: the receiver creates it again", self.path)
    }

    /// Collects up to `count` messages. A single one is awaited, and may have any size. Returns how many arrived.
    async fn pull(&mut self, count: usize) -> Result<usize, String> {
        let body = match count {
            1 => json!({ "batch": 1, "expires": WAIT.as_nanos() as u64 }),
            _ => json!({ "batch": count, "max_bytes": BATCH_BYTES, "no_wait": true }),
        };
        let (client, lost) =
            (self.connection.client.clone(), "the connection to NATS was lost; hint: check the network");
        let (subject, reply) =
            (format!("{}.CONSUMER.MSG.NEXT.{}", self.connection.api_prefix(), self.path), client.new_inbox());
        let mut inbox = client.subscribe(reply.clone()).await.map_err(|_| lost)?;
        client.publish_with_reply(subject, reply, body.to_string().into()).await.map_err(|_| lost)?;
        for arrived in 0..count {
            let message =
                match tokio::time::timeout(SILENCE_MAX, inbox.next()).await {
                    Ok(message) => message.ok_or(lost)?,
                    Err(_) if arrived > 0 => return Ok(arrived),
                    Err(_) => return Err(
                        "JetStream does not answer; hint: check the cluster, and allow the user to publish to $JS.>"
                            .into(),
                    ),
                };
            match (message.status.map(|status| status.as_u16()), &message.reply) {
                (_, Some(_)) => self.collect(message)?,
                (Some(404 | 408), None) => return Ok(arrived),
                (Some(409), None) if count > 1 => return Ok(arrived), // a limit was reached
                (status, None) => {
                    let (status, text) = (status.unwrap_or_default(), message.description.unwrap_or_default());
                    return Err(format!("JetStream refused to deliver: {status} {text}; hint: see the server's log"));
                }
            }
        }
        Ok(count)
    }

    fn collect(&mut self, message: Message) -> Result<(), String> {
        let numbers = message.reply.as_deref().and_then(delivery_numbers);
        let (sequence, delivery, time) =
            numbers.ok_or("a message is not from JetStream; hint: check the server's version")?;
        self.last_delivery = self.last_delivery.filter(|last| last + 1 == delivery).map(|_| delivery);
        self.delivered = self.delivered.max(delivery);
        let position = format!("{sequence}:{time}");
        self.collected.insert(sequence, (message, position));
        Ok(())
    }

    /// Returns whether the reader now holds every unacknowledged message. Otherwise it asks for the missing ones.
    async fn recover(&mut self) -> Result<bool, String> {
        let info = self.existing_info().await?;
        let number =
            |value: &Value| value.as_u64().ok_or("JetStream sent an unexpected reply; hint: use NATS 2.9 or later");
        // A cluster member that is starting replies with zeros.
        if number(&info["delivered"]["consumer_seq"])? < self.delivered {
            return Err("JetStream reports an outdated state of the consumer; hint: check the cluster".into());
        }
        self.collected = self.collected.split_off(&(number(&info["ack_floor"]["stream_seq"])? + 1));
        let missing = (number(&info["num_ack_pending"])? as usize).saturating_sub(self.collected.len());
        if missing == 0 {
            self.last_delivery = Some(number(&info["delivered"]["consumer_seq"])?);
            return Ok(true);
        }
        // A pull returns new messages if no redelivery is due, so one message at a time tests that.
        let delivered = number(&info["delivered"]["stream_seq"])?;
        let old = |collected: &BTreeMap<u64, _>| collected.range(..=delivered).count();
        let before = old(&self.collected);
        self.pull(1).await?;
        if old(&self.collected) == before {
            tokio::time::sleep(WAIT / 10).await;
        } else if missing > 1 {
            self.pull(missing - 1).await?;
        }
        Ok(false)
    }
}

#[async_trait]
impl Reader for NatsReader {
    async fn fetch(&mut self) -> Result<Vec<Fetched>, String> {
        let batch_max = self.subscription.batch_max.min(self.window);
        if self.last_delivery.is_some() && self.pull(1).await? == 1 && batch_max > 1 {
            self.pull(batch_max - 1).await?;
        }
        if self.last_delivery.is_none() && !self.recover().await? {
            return Ok(Vec::new());
        }
        let mut batch = Vec::with_capacity(self.collected.len());
        for (Message { subject, reply, payload, headers: all, .. }, position) in
            std::mem::take(&mut self.collected).into_values()
        {
            let mut headers = Headers::with_capacity(256);
            for (name, values) in all.iter().flat_map(|all| all.iter()) {
                values.iter().for_each(|value| headers.push(name.as_ref(), value.as_str().as_bytes()));
            }
            self.unacknowledged.extend(reply);
            let (topic, body) = (Some(subject.to_string()), Some(payload.into()));
            batch.push(Fetched::Message(Incoming { topic, key: None, headers, body, position: Some(position) }));
        }
        Ok(batch)
    }

    /// The server handles acknowledgements in order, so its reply to the last one covers all.
    async fn acknowledge(&mut self) -> Result<(), String> {
        let (client, mut subjects) = (&self.connection.client, std::mem::take(&mut self.unacknowledged));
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

    async fn inspect(&mut self) -> Result<Option<u64>, String> {
        Ok(self.existing_info().await?["num_pending"].as_u64())
    }
}

/// The stream's sequence number, the consumer's delivery number and the time, from a message's reply subject. Its longer
/// form has the domain and the account before the stream's name.
fn delivery_numbers(reply: &str) -> Option<(u64, u64, u64)> {
    let tokens = Vec::from_iter(reply.strip_prefix("$JS.ACK.")?.split('.'));
    let first = if tokens.len() == 7 { 3 } else { 5 };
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
