//! A temporary quorum queue, to which `postbox verify` sends test events and from which it reads them back.
//!
//! The queue needs no binding, because the command uses the default exchange, whose routing keys are queue names.

use super::RabbitMqSink;
use crate::scratch::{ReadBack, Scratch};
use async_trait::async_trait;
use lapin::Channel;
use lapin::options::{BasicGetOptions, QueueDeclareOptions, QueueDeleteOptions};
use lapin::types::{AMQPValue, FieldTable};

/// The most messages per read. Each takes a round trip, and the whole read shares one timeout in `request_with_timeout`.
const READ_MAX: usize = 100;

pub(super) struct ScratchQueue {
    pub(super) sink: RabbitMqSink,
    pub(super) name: String,
}

impl ScratchQueue {
    async fn request<T, F: Future<Output = lapin::Result<T>>>(
        &self,
        work: impl FnOnce(Channel) -> F,
    ) -> Result<T, String> {
        let reply = self.sink.request_with_timeout(work).await.map_err(|error| error.message)?;
        reply.map_err(|error| error.to_string())
    }
}

#[async_trait]
impl Scratch for ScratchQueue {
    fn kind(&self) -> &'static str {
        "RabbitMQ queue"
    }

    fn topic(&self) -> &str {
        &self.name
    }

    async fn create(&self) -> Result<(), String> {
        let name = self.name.as_str().into();
        let mut arguments = FieldTable::default();
        arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
        let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };

        self.request(|channel| async move { channel.queue_declare(name, durable, arguments).await.map(drop) }).await
    }

    async fn read(&mut self) -> Result<Vec<ReadBack>, String> {
        let name = self.name.as_str();
        let read = |channel: Channel| async move {
            let mut messages = Vec::new();
            while messages.len() < READ_MAX
                && let Some(message) = channel.basic_get(name.into(), BasicGetOptions { no_ack: true }).await?
            {
                let headers = message.properties.headers().as_ref();
                let id = headers.and_then(|headers| headers.inner().get(ReadBack::ID_HEADER)?.as_long_string());
                messages.push(ReadBack::new(id.map(|id| id.as_bytes()), &message.data));
            }
            Ok(messages)
        };
        self.request(read).await
    }

    async fn remove(&self) -> Result<(), String> {
        let name = self.name.as_str().into();
        self.request(|channel| async move { channel.queue_delete(name, QueueDeleteOptions::default()).await.map(drop) })
            .await
    }
}
