//! Type-erased [`Group`] and [`Source`], so that the relay runs any source without an enum. A call costs one allocation,
//! and the engine makes its calls per batch, not per event.
//!
//! Every method only forwards its call. The engine's traits describe the methods.

use async_trait::async_trait;
use postbox_engine::{Claim, ClaimLimit, Group, Settlement, Source, SourceError, SourceMeter, View};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Any [`Group`].
pub struct BoxGroup(Box<dyn DynGroup>);

/// The source of one shard of a [`BoxGroup`].
pub struct BoxSource(Box<dyn DynSource>);

impl BoxGroup {
    /// Erases the type of a group and of its sources. `Group::run` is generic, so it keeps its default.
    pub(crate) fn new(group: impl Group) -> BoxGroup {
        BoxGroup(Box::new(group))
    }
}

impl Group for BoxGroup {
    type Source = BoxSource;

    async fn look(&self) -> Result<View, SourceError> {
        self.0.dyn_look().await
    }

    fn source(&self, shard: u16, shards: u16, limit: ClaimLimit) -> BoxSource {
        self.0.dyn_source(shard, shards, limit)
    }

    async fn leave(&self) {
        self.0.dyn_leave().await;
    }
}

/// [`Group`] with boxed futures, which makes it usable as `dyn`.
#[async_trait]
trait DynGroup: Send + Sync {
    async fn dyn_look(&self) -> Result<View, SourceError>;
    fn dyn_source(&self, shard: u16, shards: u16, limit: ClaimLimit) -> BoxSource;
    async fn dyn_leave(&self);
}

#[async_trait]
impl<T: Group> DynGroup for T {
    async fn dyn_look(&self) -> Result<View, SourceError> {
        self.look().await
    }

    fn dyn_source(&self, shard: u16, shards: u16, limit: ClaimLimit) -> BoxSource {
        BoxSource(Box::new(self.source(shard, shards, limit)))
    }

    async fn dyn_leave(&self) {
        self.leave().await;
    }
}

impl Source for BoxSource {
    async fn acquire(&self) -> Result<Duration, SourceError> {
        self.0.dyn_acquire().await
    }

    async fn renew(&self) -> Result<Duration, SourceError> {
        self.0.dyn_renew().await
    }

    fn allows_early_takeover(&self) -> bool {
        self.0.dyn_allows_early_takeover()
    }

    async fn renew_with_window(&self, window: Duration) -> Result<Duration, SourceError> {
        self.0.dyn_renew_with_window(window).await
    }

    fn is_paused(&self) -> bool {
        self.0.dyn_is_paused()
    }

    fn trouble(&self, error: Option<&str>) {
        self.0.dyn_trouble(error);
    }

    fn park(&self, slow: &[u64]) -> Vec<u64> {
        self.0.dyn_park(slow)
    }

    fn meter(&self) -> Arc<SourceMeter> {
        self.0.dyn_meter()
    }

    async fn claim(&self, limit: ClaimLimit) -> Result<Claim, SourceError> {
        self.0.dyn_claim(limit).await
    }

    async fn settle(&self, settlements: &[Settlement], sent: Instant) -> Result<(), SourceError> {
        self.0.dyn_settle(settlements, sent).await
    }

    async fn write_down(&self) -> Result<(), SourceError> {
        self.0.dyn_write_down().await
    }

    async fn release(&self) -> Result<(), SourceError> {
        self.0.dyn_release().await
    }
}

/// [`Source`] with boxed futures, which makes it usable as `dyn`.
#[async_trait]
trait DynSource: Send + Sync {
    async fn dyn_acquire(&self) -> Result<Duration, SourceError>;
    async fn dyn_renew(&self) -> Result<Duration, SourceError>;
    fn dyn_allows_early_takeover(&self) -> bool;
    async fn dyn_renew_with_window(&self, window: Duration) -> Result<Duration, SourceError>;
    fn dyn_is_paused(&self) -> bool;
    fn dyn_trouble(&self, error: Option<&str>);
    fn dyn_park(&self, slow: &[u64]) -> Vec<u64>;
    fn dyn_meter(&self) -> Arc<SourceMeter>;
    async fn dyn_claim(&self, limit: ClaimLimit) -> Result<Claim, SourceError>;
    async fn dyn_settle(&self, settlements: &[Settlement], sent: Instant) -> Result<(), SourceError>;
    async fn dyn_write_down(&self) -> Result<(), SourceError>;
    async fn dyn_release(&self) -> Result<(), SourceError>;
}

#[async_trait]
impl<T: Source> DynSource for T {
    async fn dyn_acquire(&self) -> Result<Duration, SourceError> {
        self.acquire().await
    }

    async fn dyn_renew(&self) -> Result<Duration, SourceError> {
        self.renew().await
    }

    fn dyn_allows_early_takeover(&self) -> bool {
        self.allows_early_takeover()
    }

    async fn dyn_renew_with_window(&self, window: Duration) -> Result<Duration, SourceError> {
        self.renew_with_window(window).await
    }

    fn dyn_is_paused(&self) -> bool {
        self.is_paused()
    }

    fn dyn_trouble(&self, error: Option<&str>) {
        self.trouble(error);
    }

    fn dyn_park(&self, slow: &[u64]) -> Vec<u64> {
        self.park(slow)
    }

    fn dyn_meter(&self) -> Arc<SourceMeter> {
        self.meter()
    }

    async fn dyn_claim(&self, limit: ClaimLimit) -> Result<Claim, SourceError> {
        self.claim(limit).await
    }

    async fn dyn_settle(&self, settlements: &[Settlement], sent: Instant) -> Result<(), SourceError> {
        self.settle(settlements, sent).await
    }

    async fn dyn_write_down(&self) -> Result<(), SourceError> {
        self.write_down().await
    }

    async fn dyn_release(&self) -> Result<(), SourceError> {
        self.release().await
    }
}
