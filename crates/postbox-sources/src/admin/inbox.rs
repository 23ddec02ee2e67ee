//! What `postbox reconcile` asks of a consumer's inbox.

use postbox_engine::SourceError;
use std::time::Duration;
use uuid::Uuid;

/// A consumer's inbox, which knows the events that the consumer has applied.
#[async_trait::async_trait]
pub trait Inbox: Send + Sync {
    /// Those of the events that the consumer has applied, or has set aside as dead.
    async fn received(&self, consumer: &str, events: &[Uuid]) -> Result<Vec<Uuid>, SourceError>;

    /// What the inbox can prove about the consumer.
    async fn describe(&self, consumer: &str) -> Result<InboxUse, SourceError>;
}

/// How a consumer uses an inbox.
#[derive(Clone, Copy, Debug)]
pub struct InboxUse {
    /// Whether the inbox has any event id of the consumer.
    pub has_ids: bool,
    /// Whether the consumer uses a version guard, which stores each aggregate's last applied version and no event ids.
    pub has_positions: bool,
    /// How long ids are kept.
    pub retention: Duration,
}
