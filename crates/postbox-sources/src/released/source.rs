//! The `Source` and `Group` of the built-in outbox log, on any database.

use crate::config::SourceConfig;
use crate::db::location::Database;
use crate::shared::size_limit::{self, UNLIMITED};
use postbox_engine::{Claim, ClaimLimit, Group, Hands, LogSource, Settlement, Source, SourceError, SourceMeter, View};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The source of one shard, on any database that this build supports. Created by an [`AnyGroup`].
pub enum AnySource {
    /// Synthetic events generated in memory.
    Memory(LogSource<crate::outbox::memory::MemoryLog>),
    /// The log on PostgreSQL.
    #[cfg(feature = "postgres")]
    Postgres(Box<LogSource<crate::outbox::postgres::PostgresLog>>),
    /// The log on SQLite.
    #[cfg(feature = "sqlite")]
    Sqlite(LogSource<crate::outbox::sqlite::SqliteLog>),
}

/// How often a trickle of events moves the cursor.
#[cfg(any(feature = "postgres", feature = "sqlite"))]
const WRITE_PAUSE: Duration = Duration::from_millis(100);

/// Evaluates an expression with the inner source.
macro_rules! inner {
    ($any:expr, $source:ident => $call:expr) => {
        match $any {
            AnySource::Memory($source) => $call,
            #[cfg(feature = "postgres")]
            AnySource::Postgres($source) => $call,
            #[cfg(feature = "sqlite")]
            AnySource::Sqlite($source) => $call,
        }
    };
}

impl Source for AnySource {
    async fn acquire(&self) -> Result<Duration, SourceError> {
        // Boxed, because the PostgreSQL future is large and this call is rare.
        inner!(self, source => Box::pin(source.acquire()).await)
    }
    async fn renew(&self) -> Result<Duration, SourceError> {
        inner!(self, source => source.renew().await)
    }
    fn allows_early_takeover(&self) -> bool {
        inner!(self, source => source.allows_early_takeover())
    }
    async fn renew_with_window(&self, window: Duration) -> Result<Duration, SourceError> {
        inner!(self, source => source.renew_with_window(window).await)
    }
    fn is_paused(&self) -> bool {
        inner!(self, source => source.is_paused())
    }
    fn trouble(&self, what: Option<&str>) {
        inner!(self, source => source.trouble(what));
    }
    fn park(&self, slow: &[u64]) -> Vec<u64> {
        inner!(self, source => source.park(slow))
    }
    fn meter(&self) -> Arc<SourceMeter> {
        inner!(self, source => source.meter())
    }
    async fn claim(&self, limit: ClaimLimit) -> Result<Claim, SourceError> {
        inner!(self, source => source.claim(limit).await)
    }
    async fn settle(&self, settlements: &[Settlement], sent: Instant) -> Result<(), SourceError> {
        inner!(self, source => source.settle(settlements, sent).await)
    }
    async fn write_down(&self) -> Result<(), SourceError> {
        inner!(self, source => source.write_down().await)
    }
    async fn release(&self) -> Result<(), SourceError> {
        inner!(self, source => source.release().await)
    }
}

/// A stream's group of relays, on any database that this build supports. Created by [`crate::Databases::stream`].
pub enum AnyGroup {
    /// A stream with a single shard, served by the lease holder. Used by the memory and SQLite sources.
    Undivided(SourceConfig, Arc<Hands>),
    /// A PostgreSQL stream, whose shards are balanced among the live relays.
    #[cfg(feature = "postgres")]
    Postgres(Box<crate::outbox::postgres::PostgresGroup>, SourceConfig, Arc<Hands>),
}

impl AnyGroup {
    pub(crate) fn limited_source(
        &self,
        shard: u16,
        shards: u16,
        in_flight_limit: ClaimLimit,
        event_bytes_max: i64,
        poll_interval: Option<Duration>,
    ) -> AnySource {
        match self {
            AnyGroup::Undivided(config, in_flight) => {
                unsharded_source(config, in_flight_limit, in_flight.clone(), event_bytes_max, poll_interval)
            }
            #[cfg(feature = "postgres")]
            AnyGroup::Postgres(group, config, in_flight) => {
                let mut log = group.log(shard, shards, in_flight_limit.events_max).limited(event_bytes_max);
                log.poll_interval = poll_interval;

                let source = LogSource::new(log, config.policy)
                    .with_letters(config.letters)
                    .for_hand(in_flight_limit)
                    .beside(in_flight.clone());
                AnySource::Postgres(Box::new(postbox_engine::internal::with_write_pause(source, WRITE_PAUSE)))
            }
        }
    }
}

impl Group for AnyGroup {
    type Source = AnySource;

    async fn look(&self) -> Result<View, SourceError> {
        match self {
            #[cfg(feature = "sqlite")]
            AnyGroup::Undivided(config, _) if config.halts => match config.location.sqlite_path() {
                Some(path) => {
                    crate::outbox::sqlite::admin::poll_halted(&path, &config.location.schema, &config.stream).await
                }
                None => Ok(View::alone()),
            },
            AnyGroup::Undivided(..) => Ok(View::alone()),
            #[cfg(feature = "postgres")]
            AnyGroup::Postgres(group, ..) => Box::pin(group.look()).await,
        }
    }

    fn source(&self, shard: u16, shards: u16, in_flight_limit: ClaimLimit) -> AnySource {
        self.limited_source(shard, shards, in_flight_limit, UNLIMITED, None)
    }

    async fn leave(&self) {
        match self {
            #[cfg(feature = "sqlite")]
            AnyGroup::Undivided(config, _) if config.halts => {
                if let Some(path) = config.location.sqlite_path() {
                    // If this fails, the heartbeat expires on its own.
                    let _ =
                        crate::outbox::sqlite::admin::clear_heartbeat(&path, &config.location.schema, &config.stream)
                            .await;
                }
            }
            AnyGroup::Undivided(..) => {}
            #[cfg(feature = "postgres")]
            AnyGroup::Postgres(group, ..) => group.leave().await,
        }
    }
}

/// Creates the source of a memory or SQLite stream.
fn unsharded_source(
    config: &SourceConfig,
    in_flight_limit: ClaimLimit,
    in_flight: Arc<Hands>,
    event_bytes_max: i64,
    poll_interval: Option<Duration>,
) -> AnySource {
    match config.location.database() {
        #[cfg(feature = "sqlite")]
        Ok(Database::Sqlite(path)) => {
            let options = crate::outbox::sqlite::Options {
                path,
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
            let log = crate::outbox::sqlite::SqliteLog::limited(options, event_bytes_max, poll_interval);
            let source = LogSource::new(log, config.policy)
                .with_letters(config.letters)
                .for_hand(in_flight_limit)
                .beside(in_flight);
            AnySource::Sqlite(postbox_engine::internal::with_write_pause(source, WRITE_PAUSE))
        }
        Ok(Database::Memory { events }) => AnySource::Memory(
            LogSource::new(crate::outbox::memory::MemoryLog::new(events), config.policy).for_hand(in_flight_limit),
        ),
        _ => unreachable!("an unsharded stream has a validated memory or SQLite URL"),
    }
}

/// A stream whose sources do not fetch oversized events. Created by [`AnyGroup::with_event_bytes_max`].
pub struct SizeLimited {
    group: AnyGroup,
    bytes_max: i64,
    pub(crate) poll_interval: Option<Duration>,
}

impl AnyGroup {
    /// Sets a size limit. An event becomes dead if its payload, headers and names together exceed `bytes`.
    pub fn with_event_bytes_max(self, bytes: usize) -> SizeLimited {
        SizeLimited { group: self, bytes_max: size_limit::clamp(bytes), poll_interval: None }
    }
}

impl Group for SizeLimited {
    type Source = AnySource;

    async fn look(&self) -> Result<View, SourceError> {
        self.group.look().await
    }

    fn source(&self, shard: u16, shards: u16, in_flight_limit: ClaimLimit) -> AnySource {
        self.group.limited_source(shard, shards, in_flight_limit, self.bytes_max, self.poll_interval)
    }

    async fn leave(&self) {
        self.group.leave().await;
    }
}
