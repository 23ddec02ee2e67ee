//! Reads a queue for `postbox receive`. RabbitMQ puts a lost consumer's messages back at the head of the queue, so order
//! holds as long as the queue has one consumer at a time. Quorum queues have no exclusive consumers, so the reader counts
//! them instead.
//!
//! The prefetch count does not limit bytes, so a [`Valve`] stops reading from the socket when the client has buffered enough.
//!
//! In this file, a stream is RabbitMQ's log-like queue type, which the reader refuses.

use super::RabbitMqConfig;
use super::connection::{Connection, reply_code};
use super::message::is_short_string;
use crate::connector::Diagnosis;
use crate::receive::{BATCH_BYTES, Fetched, Incoming, Reader, Receiver, Subscription};
use crate::valve::Valve;
use async_trait::async_trait;
use futures_util::{FutureExt, StreamExt};
use lapin::message::Delivery;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicQosOptions, QueueDeclareOptions};
use lapin::protocol::AMQPSoftError;
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{Channel, Consumer, ErrorKind, Queue};
use postbox_engine::Headers;
use std::sync::Arc;
use std::time::Duration;

/// How long a fetch waits for its first message.
const FETCH_WAIT: Duration = Duration::from_secs(1);
/// The server sends this many messages ahead. It must never shrink: a quorum queue redelivers in the order of the returns, so
/// a consumer that takes only some of the returned messages, and then crashes, would reorder them.
const PREFETCH: u16 = 1_000;
/// A stream adds this header to its messages, and they keep it when they are forwarded to another queue.
const STREAM_OFFSET: &str = "x-stream-offset";

/// An open channel, and the queue that it reads.
struct Session {
    /// Dropping it closes the socket.
    connection: Arc<Connection>,
    channel: Channel,
    queue: ShortString,
}

struct RabbitMqReader {
    session: Session,
    valve: Arc<Valve>,
    /// A second connection for requests, whose replies would otherwise wait behind the deliveries.
    control: Session,
    deliveries: Consumer,
    batch_max: usize,
    /// The tag of the latest delivery. RabbitMQ numbers a channel's deliveries from 1.
    last_tag: u64,
    acknowledged_tag: u64,
    /// The next fetch fails with this, so that the messages before it are stored first.
    error: Option<String>,
    /// Whether RabbitMQ has confirmed that the queue has no other consumer.
    is_sole_consumer: bool,
    has_unreadable_message: bool,
    /// Unknown until the queue looks like a stream.
    is_stream: Option<bool>,
}

#[async_trait]
impl Receiver for RabbitMqConfig {
    fn validate_topic(&self, queue: &str) -> Result<(), String> {
        let is_name = !queue.is_empty() && is_short_string(queue);
        if is_name { Ok(()) } else { Err("a queue's name has 1 to 255 bytes and no NUL".into()) }
    }

    async fn open(&self, subscription: &Subscription) -> Result<Box<dyn Reader>, String> {
        let control = Session::open(self, subscription, None).await?;
        if control.declared().await.map_err(explain)?.consumer_count() > 0 {
            return Err(shared_queue());
        }

        let valve = Arc::new(Valve::new());
        let session = Session::open(self, subscription, Some(valve.clone())).await?;
        let channel = &session.channel;
        channel.basic_qos(PREFETCH, BasicQosOptions::default()).await.map_err(explain)?;

        let consume = channel.basic_consume(
            session.queue.clone(),
            "postbox".into(),
            BasicConsumeOptions::default(),
            FieldTable::default(),
        );
        let deliveries = consume.await.map_err(explain)?;

        Ok(Box::new(RabbitMqReader {
            session,
            valve,
            control,
            deliveries,
            batch_max: subscription.batch_max,
            last_tag: 0,
            acknowledged_tag: 0,
            error: None,
            is_sole_consumer: false,
            has_unreadable_message: false,
            is_stream: None,
        }))
    }

    async fn diagnose(&self, subscription: &Subscription) -> Result<Vec<Diagnosis>, String> {
        let queue = Session::open(self, subscription, None).await?.declared().await.map_err(explain)?;
        // Unlike `open`, this allows one consumer, because the receiver may be running during the check.
        if queue.consumer_count() > 1 {
            return Err(shared_queue());
        }

        // The hint is needed because a quorum queue drops a message after `delivery-limit` redeliveries.
        Ok(vec![Diagnosis::passed(format!(
            "the queue has {} messages; its bindings and limits are not visible over AMQP; hint: give a quorum queue a \
             dead-letter exchange, or delivery-limit = -1",
            queue.message_count()
        ))])
    }
}

impl Session {
    /// Each session has its own connection.
    async fn open(
        config: &RabbitMqConfig,
        subscription: &Subscription,
        valve: Option<Arc<Valve>>,
    ) -> Result<Session, String> {
        let mut endpoint = config.endpoint()?;
        endpoint.valve = valve;

        let connection = endpoint.connection().await.map_err(|error| error.message)?;
        let channel = connection.plain_channel().await.map_err(explain)?;
        Ok(Session { connection, channel, queue: subscription.topic.as_str().into() })
    }

    /// Reads the queue's message and consumer counts with a passive declaration, which creates nothing.
    async fn declared(&self) -> lapin::Result<Queue> {
        let passive = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
        self.channel.queue_declare(self.queue.clone(), passive, FieldTable::default()).await
    }

    /// AMQP does not show a queue's type, but only a stream accepts a consumer with an offset.
    async fn is_stream(&self) -> lapin::Result<bool> {
        let channel = self.connection.plain_channel().await?;
        channel.basic_qos(1, BasicQosOptions::default()).await?;

        let mut arguments = FieldTable::default();
        arguments.insert(STREAM_OFFSET.into(), AMQPValue::LongString("next".into()));
        match channel.basic_consume(self.queue.clone(), "probe".into(), BasicConsumeOptions::default(), arguments).await
        {
            Ok(_) => Ok(true),
            Err(error) if matches!(reply_code(&error), Some((AMQPSoftError::PRECONDITIONFAILED, _))) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

impl RabbitMqReader {
    async fn refuse_stream(&mut self) -> Result<(), String> {
        if self.is_stream.is_none() {
            self.is_stream = Some(self.control.is_stream().await.map_err(|error| self.explain_closed(error))?);
        }

        if self.is_stream == Some(true) {
            return Err(
                "the queue is a stream, which keeps no position for a consumer; hint: use a quorum queue".into()
            );
        }
        Ok(())
    }

    /// Adds a case to the free function `explain`: lapin could not parse a delivery. That message comes directly after the
    /// unacknowledged ones, which gives its position in the queue.
    fn explain(&mut self, error: lapin::Error) -> String {
        self.has_unreadable_message |= matches!(error.kind(), ErrorKind::ParsingError(_));
        if !self.has_unreadable_message {
            return explain(error);
        }

        format!(
            "message {} from the head of the queue has a property or a header name that is not UTF-8; the receiver does not \
             try again, because each try counts as a delivery of the messages near it; hint: move that message out of the \
             queue, and restart the receiver",
            self.last_tag - self.acknowledged_tag + 1
        )
    }

    /// Finds the cause of a closed connection, which only the subscription reports.
    fn explain_closed(&mut self, error: lapin::Error) -> String {
        while let Some(Some(delivery)) = self.deliveries.next().now_or_never() {
            match delivery {
                Ok(delivery) => self.last_tag = delivery.delivery_tag,
                Err(cause) => return self.explain(cause),
            }
        }
        self.explain(error)
    }
}

#[async_trait]
impl Reader for RabbitMqReader {
    async fn fetch(&mut self) -> Result<Vec<Fetched>, String> {
        if let Some(error) = self.error.take() {
            return Err(error);
        }

        // Another consumer may have subscribed since `open` counted them, so nothing is returned before a second count.
        while !self.is_sole_consumer && self.inspect().await?.is_none() {
            self.refuse_stream().await?; // a stream does not count its consumers
            tokio::time::sleep(FETCH_WAIT / 10).await;
        }

        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut next = tokio::time::timeout(FETCH_WAIT, self.valve.next(self.deliveries.next())).await.ok();
        while let Some(delivery) = next {
            let ended = "RabbitMQ has ended the subscription; hint: check that the queue exists, and the server's log";
            let delivery = match delivery.ok_or(ended)? {
                Ok(delivery) => delivery,
                Err(error) => {
                    self.error = Some(self.explain(error));
                    break;
                }
            };

            // The header alone proves nothing, because the message may have been forwarded from a stream.
            if delivery.properties.headers().as_ref().is_some_and(|all| all.contains_key(STREAM_OFFSET)) {
                self.refuse_stream().await?;
            }

            self.last_tag = delivery.delivery_tag;
            let message = incoming(delivery);
            bytes += message.bytes();
            batch.push(Fetched::Message(message));

            let has_room = bytes < BATCH_BYTES && batch.len() < self.batch_max;
            next = if has_room { self.valve.try_next(self.deliveries.next()) } else { None };
        }
        Ok(batch)
    }

    async fn acknowledge(&mut self) -> Result<(), String> {
        if self.last_tag == self.acknowledged_tag {
            return Ok(());
        }

        let acknowledged = self.session.channel.basic_ack(self.last_tag, BasicAckOptions { multiple: true }).await;
        acknowledged.map_err(|error| self.explain_closed(error))?;
        self.acknowledged_tag = self.last_tag;
        Ok(())
    }

    /// Returns the number of waiting messages, or `None` while RabbitMQ reports no consumer at all.
    async fn inspect(&mut self) -> Result<Option<u64>, String> {
        let queue = self.control.declared().await.map_err(|error| self.explain_closed(error))?;
        match queue.consumer_count() {
            0 if !self.session.channel.status().connected() => {
                Err(self.explain_closed(std::io::Error::from(std::io::ErrorKind::ConnectionAborted).into()))
            }
            0 => Ok(None), // the reply of a quorum queue that is busy or has no leader
            1 => {
                self.is_sole_consumer = true;
                Ok(Some(queue.message_count().into()))
            }
            _ => Err(shared_queue()),
        }
    }

    fn is_congested(&self) -> bool {
        self.valve.is_closed()
    }

    /// A new reader of a stream would start after its last message, and look healthy until the next one.
    fn must_not_reopen(&self) -> bool {
        self.has_unreadable_message || self.is_stream == Some(true)
    }
}

fn incoming(Delivery { properties, data, .. }: Delivery) -> Incoming {
    let mut headers = Headers::with_capacity(256);
    for (name, value) in properties.headers().iter().flat_map(FieldTable::inner) {
        match (name.as_str(), value) {
            // RabbitMQ adds these counters, which differ between the deliveries of one message.
            ("x-delivery-count" | "x-acquired-count", _) | (_, AMQPValue::Void) => {}
            (name, AMQPValue::LongString(text)) => headers.push(name, text.as_bytes()),
            (name, AMQPValue::ByteArray(bytes)) => headers.push(name, bytes.as_slice()),
            (name, other) => match json(other) {
                serde_json::Value::String(text) => headers.push(name, text.as_bytes()),
                value => headers.push(name, value.to_string().as_bytes()),
            },
        }
    }

    let named = [
        ("message_id", properties.message_id()),
        ("type", properties.kind()),
        ("content-type", properties.content_type()),
        ("content-encoding", properties.content_encoding()),
        ("correlation_id", properties.correlation_id()),
    ];
    let mut properties = Headers::with_capacity(160);
    for (name, value) in named {
        if let Some(value) = value {
            properties.push(name, value.as_str().as_bytes());
        }
    }

    Incoming { headers, properties, body: Some(data), ..Incoming::default() }
}

fn json(value: &AMQPValue) -> serde_json::Value {
    match value {
        AMQPValue::LongString(text) => String::from_utf8_lossy(text.as_bytes()).into(),
        AMQPValue::FieldArray(items) => items.as_slice().iter().map(json).collect(),
        AMQPValue::FieldTable(table) => {
            table.inner().iter().map(|(name, value)| (name.as_str(), json(value))).collect()
        }
        // The other values serialize as an object whose only key names their type.
        other => {
            let tagged = serde_json::to_value(other).unwrap_or_default();
            tagged.as_object().and_then(|object| object.values().next().cloned()).unwrap_or_default()
        }
    }
}

fn shared_queue() -> String {
    "the queue has another consumer, which would take messages away; hint: give each consumer a queue of its own; if a \
     receiver's host has just failed, wait for RabbitMQ's heartbeat timeout"
        .into()
}

fn explain(error: lapin::Error) -> String {
    let hint = match reply_code(&error) {
        Some((AMQPSoftError::NOTFOUND, _)) => "declare the queue and bind it to the exchange, or correct `topics`",
        Some((AMQPSoftError::ACCESSREFUSED, _)) => {
            "give the user the read permission on the queue, and the configure permission if the error names it"
        }
        _ => "check the network and the server's log",
    };
    format!("RabbitMQ: {error}; hint: {hint}")
}
