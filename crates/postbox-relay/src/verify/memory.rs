//! A destination in memory. It stands in for a sink that cannot be read back, so that the database side is still tested.
//!
//! In `postbox verify`, the relays send to it as a `Sink`, and the verifier reads a clone of it as a `Scratch` destination.

use crate::monitor::locked;
use async_trait::async_trait;
use postbox_engine::{Limits, Message, SendError, Sink};
use postbox_sinks::scratch::{ReadBack, Scratch};
use std::sync::{Arc, Mutex};

/// Holds the event id and the body of each message that the verifier has not read yet.
#[derive(Clone, Default)]
pub(super) struct MemoryBroker(Arc<Mutex<Vec<ReadBack>>>);

impl Sink for MemoryBroker {
    fn limits(&self) -> Limits {
        Limits { batch_max: 100, bytes_max: 1 << 20, in_flight_max: 4, keeps_key_order: false }
    }

    async fn send(&self, batch: &[Message]) -> Vec<Result<(), SendError>> {
        let stored = |message: &Message| {
            ReadBack::new(message.headers.get(ReadBack::ID_HEADER), message.body().unwrap_or_default())
        };
        locked(&self.0).extend(batch.iter().map(stored));
        vec![Ok(()); batch.len()]
    }

    async fn check(&self) -> Result<(), SendError> {
        Ok(())
    }
}

#[async_trait]
impl Scratch for MemoryBroker {
    fn kind(&self) -> &'static str {
        "destination"
    }

    fn topic(&self) -> &str {
        "in memory"
    }

    async fn create(&self) -> Result<(), String> {
        Ok(())
    }

    async fn read(&mut self) -> Result<Vec<ReadBack>, String> {
        Ok(std::mem::take(&mut locked(&self.0)))
    }

    async fn remove(&self) -> Result<(), String> {
        Ok(())
    }
}
