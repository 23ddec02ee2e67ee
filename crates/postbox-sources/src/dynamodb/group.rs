//! The engine's [`Group`] for DynamoDB. One relay at a time reads all shards of the table's stream.

use super::DynamodbOptions;
use super::client::Connector;
use super::log::{DynamodbLog, Settings};
use crate::SourceConfig;
use crate::error::refused;
use postbox_engine::{ClaimLimit, Closed, Group, Hands, LogSource, SourceError, View};
use std::sync::Arc;
use std::time::Duration;

/// The time within which a relay notices that a stream has halted or resumed.
const HALT_DETECTION_TIME: Duration = Duration::from_secs(1);

pub(crate) struct DynamodbGroup {
    settings: Settings,
    in_flight: Arc<Hands>,
}

impl DynamodbGroup {
    pub(crate) fn new(
        options: &DynamodbOptions,
        config: &SourceConfig,
        event_bytes_max: usize,
        in_flight: Arc<Hands>,
    ) -> Result<DynamodbGroup, SourceError> {
        if config.shards.is_some_and(|shards| shards != 1) {
            let stream = &config.stream;
            return Err(refused(format!(
                "stream.{stream}.shards: one relay reads all shards of a DynamoDB stream; hint: remove the key"
            )));
        }
        if config.archive.is_some() {
            return Err(refused("archive: a DynamoDB source cannot archive events; hint: remove the key"));
        }
        let (connector, config) = (Arc::new(Connector::new(options)), Arc::new(config.clone()));
        Ok(DynamodbGroup { settings: Settings { connector, config, event_bytes_max }, in_flight })
    }
}

impl Group for DynamodbGroup {
    type Source = LogSource<DynamodbLog>;

    async fn look(&self) -> Result<View, SourceError> {
        let mut view = View::alone();
        if self.settings.config.halts {
            view.lives = HALT_DETECTION_TIME;
            if self.settings.store().await?.lease().await?.is_some_and(|stored| stored.dead > 0) {
                (view.owners, view.closed) = (Vec::new(), Some(Closed::Halted));
            }
        }
        Ok(view)
    }

    fn source(&self, _shard: u16, _shards: u16, window: ClaimLimit) -> LogSource<DynamodbLog> {
        let (log, config) = (DynamodbLog::new(self.settings.clone(), window), &self.settings.config);
        LogSource::new(log, config.policy).with_letters(config.letters).for_hand(window).beside(self.in_flight.clone())
    }

    async fn leave(&self) {}
}
