//! Reads a queue for `postbox receive`. A FIFO queue withholds a group's later messages until the earlier ones are
//! deleted, so concurrent requests cannot reorder them. A standard queue keeps no order.

mod reply;

use super::SqsSink;
use super::service::Sqs;
use super::wrappers;
use crate::aws::fault::{Class, Fault};
use crate::aws::limited;
use crate::aws::service::Service;
use crate::connector::Diagnosis;
use crate::receive::{BATCH_BYTES, Fetched, Incoming, Reader, Receiver, Subscription};
use async_trait::async_trait;
use aws_sdk_sqs::Client;
use aws_sdk_sqs::types::{DeleteMessageBatchRequestEntry, Message, MessageSystemAttributeName, QueueAttributeName};
use futures_util::future::{join_all, try_join_all};
use postbox_engine::Headers;
use reply::Reply;
use std::collections::HashMap;

/// The limit of SQS for one request.
const MESSAGES_MAX: usize = 10;
const REQUESTS_MAX: usize = 32;
/// The longest wait that SQS allows. Each request costs money.
const IDLE_WAIT_SECONDS: i32 = 20;

struct SqsReader {
    client: Client,
    url: String,
    subscription: Subscription,
    /// How many requests the next round makes. None means that the queue was empty.
    requests: usize,
    /// Of the current round.
    unread: Vec<Reply>,
    receipts: Vec<String>,
}

#[async_trait]
impl Receiver for SqsSink {
    fn validate_topic(&self, queue: &str) -> Result<(), String> {
        Sqs::validate(queue)
    }

    async fn open(&self, subscription: &Subscription) -> Result<Box<dyn Reader>, String> {
        Ok(Box::new(Box::pin(reader(self, subscription)).await?))
    }

    async fn diagnose(&self, subscription: &Subscription) -> Result<Vec<Diagnosis>, String> {
        let reader = Box::pin(reader(self, subscription)).await?;
        let attributes = reader.attributes(QueueAttributeName::All).await.map_err(explain)?;
        let warnings = [
            (
                !reader.url.ends_with(".fifo"),
                "a standard queue keeps no order; hint: use a FIFO queue, or order = \"sequence\"",
            ),
            (
                attributes.contains_key(&QueueAttributeName::RedrivePolicy),
                "the queue's redrive policy can take messages away after crashes of the receiver; hint: remove it, or \
                 alert on its dead-letter queue",
            ),
        ];
        let warnings = warnings.iter().filter(|(found, _)| *found).map(|(_, text)| format!("warning: {text}"));
        Ok(std::iter::once("the queue exists".into()).chain(warnings).map(Diagnosis::passed).collect())
    }
}

async fn reader(sink: &SqsSink, subscription: &Subscription) -> Result<SqsReader, String> {
    let client = sink.client().await.map_err(|error| error.message)?.0.clone();
    let url = limited(Sqs.look_up(&client, &subscription.topic)).await.map_err(explain)?;
    Ok(SqsReader {
        client,
        url,
        subscription: subscription.clone(),
        requests: 1,
        unread: Vec::new(),
        receipts: Vec::new(),
    })
}

impl SqsReader {
    async fn attributes(&self, name: QueueAttributeName) -> Result<HashMap<QueueAttributeName, String>, Fault> {
        let request = self.client.get_queue_attributes().queue_url(&self.url).attribute_names(name);
        limited(Box::pin(async { Ok(request.send().await?.attributes.unwrap_or_default()) })).await
    }

    async fn receive(&self, wait_seconds: i32) -> Reply {
        let request = self.client.receive_message().queue_url(&self.url).wait_time_seconds(wait_seconds);
        let request = request.max_number_of_messages(self.subscription.batch_max.min(MESSAGES_MAX) as i32);
        let request = request.visibility_timeout(self.subscription.reservation.as_secs().max(1) as i32);
        let request = request.message_system_attribute_names(MessageSystemAttributeName::MessageGroupId);
        Box::pin(Reply::to(request.message_attribute_names("All"))).await
    }

    async fn delete(&self, receipts: &[String]) -> Result<(), Fault> {
        let entries = receipts.iter().enumerate().map(|(n, receipt)| {
            let entry = DeleteMessageBatchRequestEntry::builder().id(n.to_string()).receipt_handle(receipt);
            entry.build().expect("the id and the handle are set")
        });
        let request = self.client.delete_message_batch().queue_url(&self.url).set_entries(Some(entries.collect()));
        match Box::pin(request.send()).await?.failed().first() {
            Some(entry) => Err(Fault::of_entry(entry.code(), entry.message())),
            None => Ok(()),
        }
    }
}

#[async_trait]
impl Reader for SqsReader {
    async fn fetch(&mut self) -> Result<Vec<Fetched>, String> {
        if self.unread.is_empty() {
            let wait_seconds = if self.requests == 0 { IDLE_WAIT_SECONDS } else { i32::from(self.requests == 1) };
            let requests = Vec::from_iter((0..self.requests.max(1)).map(|_| self.receive(wait_seconds)));
            self.unread = join_all(requests).await;
        }

        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut failure = None;
        while let Some(reply) = self.unread.pop_if(|_| bytes < BATCH_BYTES) {
            for mut message in reply.read().await.map_err(|fault| failure = Some(fault)).unwrap_or_default() {
                self.receipts.extend(message.receipt_handle.take());
                let message = wrappers::unwrap(incoming(message));
                bytes += message.bytes();
                batch.push(Fetched::Message(message));
            }
        }

        // A message that is not returned here would use up one of its deliveries.
        if let Some(fault) = failure.filter(|_| batch.is_empty()) {
            return Err(explain(fault));
        }

        let limit = REQUESTS_MAX.min(self.subscription.batch_max / MESSAGES_MAX).max(1);
        self.requests = match batch.len() {
            0 => usize::from(self.requests > 1),
            count if bytes > BATCH_BYTES => (count / MESSAGES_MAX / 2).max(1),
            count => (2 * count / MESSAGES_MAX).clamp(1, limit),
        };
        Ok(batch)
    }

    async fn acknowledge(&mut self) -> Result<(), String> {
        let receipts = std::mem::take(&mut self.receipts);
        try_join_all(receipts.chunks(MESSAGES_MAX).map(|part| self.delete(part))).await.map(drop).map_err(explain)
    }

    async fn inspect(&mut self) -> Result<Option<u64>, String> {
        let name = QueueAttributeName::ApproximateNumberOfMessages;
        match self.attributes(name.clone()).await {
            Ok(attributes) => Ok(attributes.get(&name).and_then(|count| count.parse().ok())),
            Err(fault) if fault.class == Class::Forbidden => Ok(None),
            Err(fault) => Err(explain(fault)),
        }
    }
}

fn incoming(Message { message_id, body, attributes, message_attributes, .. }: Message) -> Incoming {
    let mut headers = Headers::with_capacity(256);
    for (name, value) in message_attributes.iter().flatten() {
        let bytes = value.string_value().map(str::as_bytes).or(value.binary_value().map(AsRef::as_ref));
        headers.push(name, bytes.unwrap_or_default());
    }
    let group = attributes.and_then(|mut all| all.remove(&MessageSystemAttributeName::MessageGroupId));
    Incoming {
        key: group.map(String::into_bytes),
        headers,
        body: body.map(String::into_bytes),
        position: message_id,
        ..Incoming::default()
    }
}

fn explain(fault: Fault) -> String {
    let hint = match fault.class {
        Class::Missing => "create the queue, or correct `topics` or `region`",
        Class::Forbidden => "allow sqs:GetQueueUrl, sqs:GetQueueAttributes, sqs:ReceiveMessage and sqs:DeleteMessage",
        Class::Credentials => "check the credentials with `aws sts get-caller-identity`",
        _ => "check `region`, `endpoint`, the AWS credentials and the network",
    };
    format!("SQS: {}; hint: {hint}", fault.text)
}
