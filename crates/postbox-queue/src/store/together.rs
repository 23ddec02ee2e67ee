//! Stores one batch of a stream for several consumers, in as few transactions as their sizes allow.
//!
//! A shared transaction only saves work. If it is refused, or if a consumer's events need a lookup first, they are stored alone.

use super::batch::{MYSQL_PART_EVENTS, PART_BYTES};
use super::event::QueueEvent;
use super::screening;
use super::writer::Writer;
use crate::database::cache::PostgresCache;
use postbox_db::internal::sql::Dialect;
use postbox_engine::SourceError;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The first consumer's lanes stay locked until the last one has its events, so the transaction stays short.
const POSTGRES_EVENTS_MAX: usize = 2_000;

/// One consumer's events, which [`Link::keep_unlisted`](crate::database::link::Link::keep_unlisted) has marked.
pub(crate) struct Share<'a> {
    pub(crate) writer: Arc<Writer>,
    pub(crate) events: &'a [QueueEvent],
}

impl Share<'_> {
    /// Whether its events take the lanes of their aggregates, and need no screening.
    fn is_ordinary(&self) -> bool {
        !self.writer.policy.requires_sequence
            && !self.writer.looks_up_lanes.load(Relaxed)
            && self.events.iter().all(|event| event.order_scope.is_none())
            && !screening::is_needed(self.events)
    }
}

/// The shares have the same link and the same guard. Returns the name of a consumer whose events were refused, because the
/// guard has failed or its row is missing. Some of the others may then have their events.
pub(crate) async fn store_shares(mut shares: Vec<Share<'_>>) -> Result<Option<String>, SourceError> {
    // Whoever locks several receivers' rows does so in this order.
    shares.sort_by(|left, right| left.writer.consumer.cmp(&right.writer.consumer));

    let mut rest = &shares[..];
    while !rest.is_empty() {
        let (group, others) = rest.split_at(group_length(rest));
        rest = others;

        if group.len() > 1 && Box::pin(store_group(group)).await? {
            continue;
        }

        // A stream has neither a receiver's lease nor a position in a broker.
        for Share { writer, events } in group {
            if !Box::pin(writer.store(None, None, events)).await? {
                return Ok(Some(writer.consumer.clone()));
            }
        }
    }
    Ok(None)
}

/// How many of the first shares fit into one transaction. It is at least one.
fn group_length(shares: &[Share<'_>]) -> usize {
    let events_max = match shares[0].writer.queue.dialect {
        Dialect::Postgres => POSTGRES_EVENTS_MAX,
        Dialect::MySql => MYSQL_PART_EVENTS,
    };

    let mut events = 0;
    let mut bytes = 0;
    let fitting = shares.iter().take_while(|share| {
        events += share.events.len();
        bytes += share.events.iter().map(QueueEvent::bytes).sum::<usize>();
        events <= events_max && bytes <= PART_BYTES && share.is_ordinary()
    });
    fitting.count().max(1)
}

/// Returns false unless every consumer has its events.
async fn store_group(shares: &[Share<'_>]) -> Result<bool, SourceError> {
    let first = &shares[0].writer;
    let guard = first.policy.guard.as_deref().unwrap_or("TRUE");

    for Share { writer, events } in shares {
        writer.record_arrivals(events).await?;
    }

    if first.queue.dialect == Dialect::MySql {
        #[cfg(feature = "mysql")]
        return super::mysql::store_group(shares, guard).await;
        #[cfg(not(feature = "mysql"))]
        unreachable!("this build has only PostgreSQL");
    }

    PostgresCache::of(&first.link).await?.store_group(shares, guard).await
}
