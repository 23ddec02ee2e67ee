//! Enforces `events_max`, the limit on the size of one consumer's queue. A receiver, or a stream in another database, asks
//! before each batch, and pauses while the queue is full.
//!
//! A receiver fills the queue from a broker, and a stream fills it straight from the outbox. The `Target` is the consumer.

use super::queues::Queues;
use super::targets::Target;
use postbox_engine::SourceError;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Counting a large queue is slow, so it may take only a tenth of the time.
const COUNT_COST_FACTOR: u32 = 10;

/// The shortest time between two counts of a full queue.
const COUNT_INTERVAL_FULL: Duration = Duration::from_millis(250);

/// After a slow count, delivery waits at most this long for the next one.
const COUNT_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// Above every limit that can be configured, so it forces a count. It is halved so that `add` cannot overflow.
const NOT_COUNTED: u64 = u64::MAX / 2;

pub(super) struct Capacity {
    /// The last count, plus the events stored since then. It ignores what workers have removed, so it overestimates.
    size_bound: AtomicU64,
    /// The earliest time of the next count. It stays locked during a count, so that concurrent callers can use the result.
    next_count: Mutex<Instant>,
}

impl Default for Capacity {
    fn default() -> Capacity {
        Capacity { size_bound: NOT_COUNTED.into(), next_count: Mutex::new(Instant::now()) }
    }
}

impl Capacity {
    pub(super) fn add(&self, events: usize) {
        self.size_bound.fetch_add(events as u64, Relaxed);
    }

    /// Whether the queue is below its limit. It is counted only if it may have reached the limit.
    pub(super) async fn is_left(&self, queues: &Queues, target: &Target) -> Result<bool, SourceError> {
        let limit = target.settings.events_max;
        let mut next_count = self.next_count.lock().await;
        if self.size_bound.load(Relaxed) < limit {
            return Ok(true);
        }

        tokio::time::sleep_until(*next_count).await;
        let started = Instant::now();
        // The writer stops counting at `limit`, so the size of a full queue remains unknown.
        let size = queues.with_writer(target, |writer| async move { writer.size(limit).await }).await?;
        let has_capacity = size < limit;
        self.size_bound.store(if has_capacity { size } else { NOT_COUNTED }, Relaxed);

        let pause_min = if has_capacity { Duration::ZERO } else { COUNT_INTERVAL_FULL };
        let pause = (started.elapsed() * COUNT_COST_FACTOR).clamp(pause_min, COUNT_INTERVAL_MAX);
        *next_count = Instant::now() + pause;
        Ok(has_capacity)
    }
}

/// Why reading pauses while the queue is full. Early events wait for a lower sequence number, which cannot arrive while
/// reading is paused, so more workers would not help.
pub(super) fn full_message(consumer: &str, events_max: u64) -> String {
    format!(
        "the queue of consumer {consumer} is full, with {events_max} events; hint: start more workers, retry or discard \
         dead events, or raise receive.{consumer}.events_max, which is the only safe fix if the events are early"
    )
}
