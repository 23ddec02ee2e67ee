//! A temporary queue for `postbox verify`. AMQP cannot name a new queue, so the broker chooses the name, and removes the
//! queue when its link ends.

use super::connection::Broker;
use super::receiver::{Consumer, QueueReader};
use crate::link::Endpoint;
use crate::receive::Reader;
use crate::reloading::Reloading;
use crate::scratch::{ReadBack, Scratch};
use async_trait::async_trait;
use fe2o3_amqp::types::messaging::Source;
use fe2o3_amqp::types::primitives::Symbol;
use std::sync::OnceLock;
use tokio::sync::Mutex;

const BATCH_MAX: usize = 1_000;

pub(super) struct ScratchQueue {
    broker: Reloading<Broker>,
    /// The address of the user's own queue, from `--destination`. In that case, `create` and `remove` are never called.
    name: String,
    /// The address that the broker chose in `create`. It replaces `name`.
    created: OnceLock<String>,
    reader: Mutex<Option<QueueReader>>,
}

impl ScratchQueue {
    pub(super) fn new(broker: Reloading<Broker>, name: &str) -> ScratchQueue {
        ScratchQueue { broker, name: name.into(), created: OnceLock::new(), reader: Mutex::default() }
    }
}

#[async_trait]
impl Scratch for ScratchQueue {
    fn kind(&self) -> &'static str {
        "AMQP queue"
    }

    fn topic(&self) -> &str {
        self.created.get().unwrap_or(&self.name)
    }

    async fn create(&self) -> Result<(), String> {
        let connection = self.broker.open_connection().await?;
        // A dynamic source asks the broker to create the queue, and to return its address.
        let source = Source::builder().dynamic(true).capabilities(vec![Symbol::from("temporary-queue")]).build();
        let consumer = Consumer::attach(&connection, source).await?;

        let named = consumer.and_then(|consumer| Some((consumer.address()?, consumer)));
        let (address, consumer) = named.ok_or("the broker has no temporary queues")?;

        // The reader keeps this link open, and with it the queue, until `remove` drops it.
        self.created.get_or_init(|| address);
        *self.reader.lock().await = Some(QueueReader::of(consumer, connection, BATCH_MAX));
        Ok(())
    }

    async fn read(&mut self) -> Result<Vec<ReadBack>, String> {
        let reader = match self.reader.get_mut() {
            Some(reader) => reader,
            // `create` has not run, so this is the first read of the user's own queue.
            none => none.insert(QueueReader::open(&self.broker, &self.name, BATCH_MAX).await?),
        };

        let messages = ReadBack::all(reader.fetch().await?);
        reader.acknowledge().await?;
        Ok(messages)
    }

    async fn remove(&self) -> Result<(), String> {
        *self.reader.lock().await = None;
        Ok(())
    }
}
