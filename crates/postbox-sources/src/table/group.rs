//! The engine's [`Group`] for a table. A table has one shard, which any relay serves that acquires the lease.

use super::definition::{Table, TableKind};
use super::log::{Settings, TableLog, has_dead_event};
use super::maintenance::Maintenance;
use super::state::schema;
use crate::error::refused;
use crate::sql::{Connection, Purpose};
use crate::{SourceConfig, Told, size_limit};
use postbox_engine::{ClaimLimit, Closed, Group, Hands, LogSource, SourceError, View};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

/// The time within which a relay notices that a stream has halted or resumed.
const HALT_DETECTION_TIME: Duration = Duration::from_secs(1);

pub(crate) struct TableGroup {
    settings: Settings,
    in_flight: Arc<Hands>,
    /// Watches for dead events, if they halt the stream.
    watch: Mutex<Option<(Connection, Maintenance)>>,
}

impl TableGroup {
    pub(crate) fn new(
        table: &Table,
        config: &SourceConfig,
        event_bytes_max: usize,
        in_flight: Arc<Hands>,
    ) -> Result<TableGroup, SourceError> {
        refuse_unsupported(table, config)?;
        let settings = Settings {
            table: Arc::new(table.clone()),
            config: Arc::new(config.clone()),
            event_bytes_max: size_limit::clamp(event_bytes_max),
        };
        Ok(TableGroup { settings, in_flight, watch: Mutex::default() })
    }

    async fn is_halted(&self) -> Result<bool, SourceError> {
        let Settings { table, config, .. } = &self.settings;
        let mut watch = self.watch.lock().await;
        let (connection, mut maintenance) = match watch.take() {
            Some(kept) => kept,
            None => {
                let connection = table.connect(Purpose::Relay).await?;
                let mapping = schema::open(&connection, table).await?;
                (connection, Maintenance::new(mapping, config.clone()))
            }
        };
        let is_halted = has_dead_event(&connection, table, &config.stream).await?;
        if is_halted {
            maintenance.discard_orphans(None).await?; // no relay holds the lease, and would do this
        }
        *watch = Some((connection, maintenance));
        Ok(is_halted)
    }
}

impl Group for TableGroup {
    type Source = LogSource<TableLog>;

    async fn look(&self) -> Result<View, SourceError> {
        if !self.settings.config.halts {
            return Ok(View::alone());
        }
        let view = View { lives: HALT_DETECTION_TIME, ..View::alone() };
        Ok(if Box::pin(self.is_halted()).await? {
            View { owners: vec![], closed: Some(Closed::Halted), ..view }
        } else {
            view
        })
    }

    fn source(&self, _shard: u16, _shards: u16, window: ClaimLimit) -> LogSource<TableLog> {
        let config = &self.settings.config;
        LogSource::new(TableLog::new(self.settings.clone(), window), config.policy)
            .with_letters(config.letters)
            .for_hand(window)
            .beside(self.in_flight.clone())
    }

    async fn leave(&self) {}
}

fn refuse_unsupported(table: &Table, config: &SourceConfig) -> Result<(), SourceError> {
    let (stream, is_outbox) = (&config.stream, table.kind == TableKind::Outbox && table.wal.is_none());
    let problem = if config.shards.is_some_and(|shards| shards != 1) {
        format!("stream.{stream}.shards: this source has only one shard; hint: remove the key")
    } else if config.archive.is_some() {
        "archive: this source cannot archive events; hint: remove the key".into()
    } else if table.wal.is_some() && config.halts {
        format!(
            "stream.{stream}.dead: a halted stream reads no WAL, so its slot would grow until it is lost; hint: use \
             \"block\", which holds up only the dead event's aggregate"
        )
    } else if table.wal.is_some() && config.told == Told::Nothing {
        format!(
            "stream {stream} has no sink, so its events would be printed and then be gone from the slot; hint: set sink \
             under [stream.{stream}], to \"stdout\" if that is what you want"
        )
    } else if is_outbox && config.begin.is_some() {
        format!(
            "stream.{stream}.begin: this source sends every pending row; hint: remove the key, and mark the rows that \
             should not be sent as published"
        )
    } else if is_outbox && !table.is_own && config.told == Told::Nothing {
        format!(
            "stream {stream} has no sink, so the pending rows of {} would be printed and marked as published; hint: set \
             sink under [stream.{stream}], to \"stdout\" if that is what you want",
            table.options.name
        )
    } else {
        return Ok(());
    };
    Err(refused(problem))
}
