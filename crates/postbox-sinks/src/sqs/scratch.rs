//! A temporary FIFO queue for `postbox verify`. A standard queue would keep no order.
//!
//! `limited` puts a timeout on a call to AWS.

use super::SqsSink;
use super::service::Sqs;
use crate::aws::fault::Fault;
use crate::aws::limited;
use crate::aws::service::Service;
use crate::scratch::{ReadBack, Scratch};
use async_trait::async_trait;
use aws_sdk_sqs::Client;
use aws_sdk_sqs::types::{DeleteMessageBatchRequestEntry, QueueAttributeName};

pub(super) struct ScratchQueue {
    sink: SqsSink,
    name: String,
}

impl ScratchQueue {
    pub(super) fn new(sink: SqsSink, name: &str) -> ScratchQueue {
        // SQS requires this suffix in the name of a FIFO queue.
        ScratchQueue { sink, name: format!("{}.fifo", name.trim_end_matches(".fifo")) }
    }

    async fn client(&self) -> Result<&Client, String> {
        Ok(&self.sink.client().await.map_err(|error| error.message)?.0)
    }

    /// Receives messages and deletes them, because a FIFO queue withholds a group's later messages until then.
    async fn receive(&self, client: &Client) -> Result<Vec<ReadBack>, Fault> {
        let url = Sqs.look_up(client, &self.name).await?;
        // SQS returns at most 10 messages per request.
        let request = client.receive_message().queue_url(&url).max_number_of_messages(10).wait_time_seconds(1);
        let received = request.message_attribute_names(ReadBack::ID_HEADER).send().await?;

        let mut messages = Vec::new();
        let mut deletion = client.delete_message_batch().queue_url(&url);
        for (n, message) in received.messages().iter().enumerate() {
            let id = message.message_attributes().and_then(|all| all.get(ReadBack::ID_HEADER)?.string_value());
            messages.push(ReadBack::new(id.map(str::as_bytes), message.body().unwrap_or_default().as_bytes()));

            let entry = DeleteMessageBatchRequestEntry::builder().id(n.to_string());
            let entry = entry.receipt_handle(message.receipt_handle().unwrap_or_default()).build();
            deletion = deletion.entries(entry.expect("the id and the handle are set"));
        }

        // SQS rejects an empty batch.
        if !messages.is_empty() {
            deletion.send().await?;
        }
        Ok(messages)
    }
}

#[async_trait]
impl Scratch for ScratchQueue {
    fn kind(&self) -> &'static str {
        "SQS queue"
    }

    fn topic(&self) -> &str {
        &self.name
    }

    async fn create(&self) -> Result<(), String> {
        let client = self.client().await?;
        let request = client.create_queue().queue_name(&self.name).attributes(QueueAttributeName::FifoQueue, "true");
        limited(async { Ok(request.send().await?) }).await.map(drop).map_err(|fault| fault.text)
    }

    async fn read(&mut self) -> Result<Vec<ReadBack>, String> {
        limited(self.receive(self.client().await?)).await.map_err(|fault| fault.text)
    }

    async fn remove(&self) -> Result<(), String> {
        let client = self.client().await?;
        let delete = async {
            let url = Sqs.look_up(client, &self.name).await?;
            Ok(client.delete_queue().queue_url(url).send().await?)
        };
        limited(delete).await.map(drop).map_err(|fault| fault.text)
    }
}
