//! One consumer's queue, behind a connection that is replaced after any error, and the limit on its size.

use crate::config::{ConfigError, Settings};
use postbox_engine::{SourceError, SourceErrorKind};
use postbox_sources::internal::queue::{Checkpoint, Inlet, Policy, Queue, QueueEvent};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;
use uuid::Uuid;

const TIMEOUT: Duration = Duration::from_secs(60);
/// Counting a large queue is slow, so it may take only a tenth of the time.
const COUNT_COST_FACTOR: u32 = 10;
const COUNT_INTERVAL_FULL: Duration = Duration::from_millis(250);

pub(super) struct Store {
    pub(super) queue: Arc<Queue>,
    consumer: String,
    policy: Policy,
    events_max: u64,
    inlet: Mutex<Option<Arc<Inlet>>>,
    /// The last count, plus the events stored since then.
    size_bound: AtomicU64,
    next_count: Mutex<Instant>,
}

impl Store {
    /// Does not connect.
    pub(super) fn new(settings: &Settings, consumer: &str) -> Result<Store, ConfigError> {
        let section = &settings.receive[consumer];
        let database = settings.queue_of(section);
        Ok(Store {
            queue: database.open_queue().map_err(|error| database.misconfigured(error))?,
            consumer: consumer.into(),
            policy: section.policy(),
            events_max: section.events_max,
            inlet: Mutex::default(),
            size_bound: section.events_max.into(),
            next_count: Mutex::new(Instant::now()),
        })
    }

    /// Runs one call at a time. An error, a timeout or a cancellation closes the connection.
    pub(super) async fn call<T, F: Future<Output = Result<T, SourceError>>>(
        &self,
        work: impl FnOnce(Arc<Inlet>) -> F,
    ) -> Result<T, SourceError> {
        let mut slot = self.inlet.lock().await;
        let call = async {
            let inlet = match slot.take() {
                Some(inlet) => inlet,
                None => Arc::new(Box::pin(Inlet::open(&self.queue, &self.consumer, &self.policy)).await?),
            };
            let result = Box::pin(work(inlet.clone())).await?;
            *slot = Some(inlet);
            Ok(result)
        };
        tokio::time::timeout(TIMEOUT, call).await.unwrap_or_else(|_| {
            let message = "the consumer's database does not respond; hint: check the network and the server's load";
            Err(SourceError::new(SourceErrorKind::Unavailable, message))
        })
    }

    /// Returns false if `term` no longer holds the lease, or the topic is not at the checkpoint's revision.
    pub(super) async fn add(
        &self,
        term: Option<Uuid>,
        checkpoint: Option<Checkpoint<'_>>,
        events: &[QueueEvent],
    ) -> Result<bool, SourceError> {
        let added = self.call(|inlet| async move { inlet.store(term, checkpoint, events).await }).await;
        self.size_bound.fetch_add(events.len() as u64, Relaxed);
        added
    }

    /// Whether the queue is below its limit. It is counted only if it may have reached the limit.
    pub(super) async fn has_room(&self) -> Result<bool, SourceError> {
        let mut next_count = self.next_count.lock().await;
        if self.size_bound.load(Relaxed) < self.events_max {
            return Ok(true);
        }
        tokio::time::sleep_until(*next_count).await;
        let started = Instant::now();
        let size = self.call(|inlet| async move { inlet.size(self.events_max).await }).await?;
        self.size_bound.store(size, Relaxed);
        let pause_min = if size < self.events_max { Duration::ZERO } else { COUNT_INTERVAL_FULL };
        *next_count = Instant::now() + (started.elapsed() * COUNT_COST_FACTOR).clamp(pause_min, Duration::from_secs(5));
        Ok(size < self.events_max)
    }

    /// Why reading pauses while there is no room.
    pub(super) fn full_message(&self) -> String {
        let Store { consumer, events_max, .. } = self;
        format!(
            "the queue of consumer {consumer} is full, with {events_max} events; hint: start more workers, retry or discard \
             dead events, or raise receive.{consumer}.events_max, which is the only safe fix if the events are early"
        )
    }
}
