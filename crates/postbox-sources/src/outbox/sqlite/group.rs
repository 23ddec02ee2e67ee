//! The engine's `Group` on SQLite. A stream has one shard, which the holder of its lease serves.

use super::admin::streams::{clear_heartbeat, poll_halted};
use super::log::SqliteLog;
use super::options::Options;
use crate::outbox::stream::Stream;
use postbox_engine::{ClaimLimit, Group, LogSource, SourceError, View};
use std::path::PathBuf;

pub(crate) struct SqliteGroup {
    pub(crate) path: PathBuf,
    pub(crate) stream: Stream,
}

impl Group for SqliteGroup {
    type Source = LogSource<SqliteLog>;

    /// Reports whether the stream may be served. With `halts`, a dead event closes the stream, and the poll then also
    /// writes a heartbeat, which keeps the stream from being retired.
    async fn look(&self) -> Result<View, SourceError> {
        let config = &self.stream.config;
        if !config.halts {
            return Ok(View::alone());
        }

        poll_halted(&self.path, &config.location.schema, &config.stream).await
    }

    /// `window` is the most that the relay claims at a time.
    fn source(&self, _shard: u16, _shards: u16, window: ClaimLimit) -> Self::Source {
        let config = &self.stream.config;
        let options = Options {
            path: self.path.clone(),
            schema: config.location.schema.clone(),
            stream: config.stream.clone(),
            relay: config.relay.clone(),
            lease: config.lease,
            retention: Some(config.retention),
            archive: config.archive.clone(),
            dead_retention: config.dead_retention,
            begin: config.begin,
            policy: config.policy,
            halts: config.halts,
            told: config.told,
        };

        self.stream.source(SqliteLog::reading(options, self.stream.reading), window)
    }

    async fn leave(&self) {
        let config = &self.stream.config;
        if config.halts {
            // If this fails, the heartbeat expires on its own.
            let _ = clear_heartbeat(&self.path, &config.location.schema, &config.stream).await;
        }
    }
}
