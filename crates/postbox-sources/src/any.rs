//! One type for all sources, and one for what is asked of their databases. Only forwards.

use crate::acts::{Act, Counts, Done, Listed, Record, Selection, Shown};
use crate::admin::{Finding, Migrated, Roles, StreamStatus, Trace};
use crate::size_limit::UNLIMITED;
use crate::{SourceConfig, undivided};
use postbox::schema::Part;
use postbox_engine::{Claim, ClaimLimit, Group, Hands, LogSource, Settlement, Source, SourceError, SourceMeter, View};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Any source of this build; [`crate::Databases`] makes them.
pub enum AnySource {
    /// Events made up in memory.
    Memory(LogSource<crate::memory::MemoryLog>),
    /// The log on PostgreSQL.
    #[cfg(feature = "postgres")]
    Postgres(Box<LogSource<crate::postgres::PostgresLog>>),
    /// The log on SQLite.
    #[cfg(feature = "sqlite")]
    Sqlite(LogSource<crate::sqlite::SqliteLog>),
}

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
        // Boxed: it is large on PostgreSQL, and rare.
        inner!(self, source => Box::pin(source.acquire()).await)
    }
    async fn renew(&self) -> Result<Duration, SourceError> {
        inner!(self, source => source.renew().await)
    }
    fn trouble(&self, what: Option<&str>) {
        inner!(self, source => source.trouble(what));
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

/// Any stream's group of this build; made by [`crate::Databases::stream`].
pub enum AnyGroup {
    /// One shard, which whoever has its lease serves: events made up in memory, and SQLite.
    Undivided(SourceConfig, Arc<Hands>),
    /// Shards, shared by the relays that live.
    #[cfg(feature = "postgres")]
    Postgres(Box<crate::postgres::PostgresGroup>, SourceConfig, Arc<Hands>),
}

impl AnyGroup {
    pub(crate) fn limited_source(&self, shard: u16, shards: u16, hand: ClaimLimit, event_bytes_max: i64) -> AnySource {
        match self {
            AnyGroup::Undivided(config, hands) => undivided(config, hand, hands.clone(), event_bytes_max),
            #[cfg(feature = "postgres")]
            AnyGroup::Postgres(group, config, hands) => {
                let log = group.log(shard, shards, hand.events_max).limited(event_bytes_max);
                AnySource::Postgres(Box::new(
                    LogSource::new(log, config.policy)
                        .with_letters(config.letters)
                        .for_hand(hand)
                        .beside(hands.clone()),
                ))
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
                Some(path) => crate::sqlite::admin::look(&path, &config.location.schema, &config.stream).await,
                None => Ok(View::alone()),
            },
            AnyGroup::Undivided(..) => Ok(View::alone()),
            #[cfg(feature = "postgres")]
            AnyGroup::Postgres(group, ..) => Box::pin(group.look()).await,
        }
    }

    fn source(&self, shard: u16, shards: u16, hand: ClaimLimit) -> AnySource {
        self.limited_source(shard, shards, hand, UNLIMITED)
    }

    async fn leave(&self) {
        match self {
            #[cfg(feature = "sqlite")]
            AnyGroup::Undivided(config, _) if config.halts => {
                if let Some(path) = config.location.sqlite_path() {
                    // Untold, it counts as dead in a while.
                    let _ = crate::sqlite::admin::leave(&path, &config.location.schema, &config.stream).await;
                }
            }
            AnyGroup::Undivided(..) => {}
            #[cfg(feature = "postgres")]
            AnyGroup::Postgres(group, ..) => group.leave().await,
        }
    }
}

/// What people ask of a database, whichever it is; made by [`crate::admin()`]. Connects anew for each question.
#[derive(Clone, Debug)]
pub enum AnyAdmin {
    /// A schema of a database on PostgreSQL.
    #[cfg(feature = "postgres")]
    Postgres {
        /// Never printed.
        url: crate::Hidden,
        /// Of the connection that listens, if it has one of its own.
        listen_url: Option<crate::Hidden>,
        /// Its name, unquoted.
        schema: String,
        /// What `source.retention` asks for.
        retention: Duration,
    },
    /// A file of SQLite.
    #[cfg(feature = "sqlite")]
    Sqlite {
        /// Where it is.
        path: PathBuf,
        /// What the names of the tables begin with.
        schema: String,
    },
}

impl AnyAdmin {
    /// One row per stream and shard that a relay ever worked for.
    pub async fn status(&self) -> Result<Vec<StreamStatus>, SourceError> {
        match self {
            #[cfg(feature = "postgres")]
            AnyAdmin::Postgres { url, schema, .. } => crate::postgres::admin::status(&url.0, schema).await,
            #[cfg(feature = "sqlite")]
            AnyAdmin::Sqlite { path, schema } => crate::sqlite::admin::status(path, schema).await,
        }
    }

    /// What became of an event, in each stream; empty when the log does not have it.
    pub async fn trace(&self, event_id: &str) -> Result<Vec<Trace>, SourceError> {
        match self {
            #[cfg(feature = "postgres")]
            AnyAdmin::Postgres { url, schema, .. } => crate::postgres::admin::trace(&url.0, schema, event_id).await,
            #[cfg(feature = "sqlite")]
            AnyAdmin::Sqlite { path, schema } => crate::sqlite::admin::trace(path, schema, event_id).await,
        }
    }

    /// Looks at all that a relay needs of the database; changes nothing.
    pub async fn check(&self) -> Vec<Finding> {
        match self {
            #[cfg(feature = "postgres")]
            AnyAdmin::Postgres { url, listen_url, schema, retention } => {
                let listen_url = listen_url.as_ref().map(|url| url.0.as_str());
                crate::postgres::admin::check(&url.0, listen_url, schema, *retention).await
            }
            #[cfg(feature = "sqlite")]
            AnyAdmin::Sqlite { path, schema } => crate::sqlite::admin::check(path, schema).await,
        }
    }

    /// Forgets a stream: its leases and its progress. Not one that holds what was never sent, since no other stream gets that once it is
    /// older than the retention: returns how many events these are.
    pub async fn retire(&self, stream: &str) -> Result<u64, SourceError> {
        match self {
            #[cfg(feature = "postgres")]
            AnyAdmin::Postgres { url, schema, .. } => crate::postgres::admin::retire(&url.0, schema, stream).await,
            #[cfg(feature = "sqlite")]
            AnyAdmin::Sqlite { path, schema } => crate::sqlite::admin::retire(path, schema, stream).await,
        }
    }

    /// Has the outbox go on where relays refuse its cursor: after a restore, a copy, an upgrade, a server put back in time.
    /// Returns how many events were pending; `None` where nothing was to be mended. Needs the rights of the tables' owner.
    pub async fn rebase(&self) -> Result<Option<u64>, SourceError> {
        match self {
            #[cfg(feature = "postgres")]
            AnyAdmin::Postgres { url, schema, retention, .. } => {
                crate::postgres::rebase::rebase(&url.0, schema, *retention).await
            }
            #[cfg(feature = "sqlite")]
            AnyAdmin::Sqlite { path, schema } => crate::sqlite::admin::rebase(path, schema).await,
        }
    }

    /// Recreates dropped tables and undoes changes that would make relays skip events. Returns one line per change, and
    /// none for a healthy schema. Needs the privileges of the tables' owner.
    ///
    /// # Errors
    /// The schema is not installed, or has damage that needs an operator. Nothing is changed then.
    pub async fn repair(&self) -> Result<Vec<String>, SourceError> {
        match self {
            #[cfg(feature = "postgres")]
            AnyAdmin::Postgres { url, schema, .. } => Box::pin(crate::postgres::repair::repair(&url.0, schema)).await,
            #[cfg(feature = "sqlite")]
            AnyAdmin::Sqlite { path, schema } => {
                let (path, schema) = (path.clone(), schema.clone());
                let repairing = tokio::task::spawn_blocking(move || crate::sqlite::repair::repair(&path, &schema));
                repairing.await.expect("the repair does not panic")
            }
        }
    }

    /// Divides a stream's keys among so many shards, and returns among how many they were. Relays hand over and go on; `tell`
    /// hears whom it waits for. Writers never notice, and each key's order holds.
    ///
    /// # Errors
    /// `Refused`: there is no such stream, or nothing to divide on this database, or too much is pending for this number.
    pub async fn reshard(&self, stream: &str, shards: u16, tell: impl FnMut(&str)) -> Result<u16, SourceError> {
        match self {
            #[cfg(feature = "postgres")]
            AnyAdmin::Postgres { url, schema, .. } => {
                crate::postgres::reshard::reshard(&url.0, schema, stream, shards, tell).await
            }
            #[cfg(feature = "sqlite")]
            AnyAdmin::Sqlite { .. } => {
                let _ = (stream, shards, tell);
                Err(crate::refused("SQLite has one writer, and a stream there one shard"))
            }
        }
    }

    /// Makes the tables of a part (`outbox`, `inbox`, `requests`, `audit`), or brings them up to date; safe to repeat, and when several
    /// start at once.
    pub async fn migrate(&self, part: &str) -> Result<Migrated, SourceError> {
        match self {
            #[cfg(feature = "postgres")]
            AnyAdmin::Postgres { url, schema, retention, .. } => {
                let part = chosen(postbox::schema::POSTGRES, part)?;
                crate::postgres::admin::migrate(&url.0, schema, part, *retention).await
            }
            #[cfg(feature = "sqlite")]
            AnyAdmin::Sqlite { path, schema } => {
                let (path, schema, part) = (path.clone(), schema.clone(), chosen(postbox::schema::SQLITE, part)?);
                let migrating = tokio::task::spawn_blocking(move || crate::sqlite::install(&path, &schema, part));
                let from = migrating.await.expect("the migration does not panic")?;
                Ok(Migrated {
                    from: from as i32,
                    to: from.max(part.steps.len() as i64) as i32,
                    retention_changed: false,
                })
            }
        }
    }

    /// Writes one event in a transaction of its own.
    pub async fn publish(&self, event: &postbox::Event) -> Result<(), SourceError> {
        match self {
            #[cfg(feature = "postgres")]
            AnyAdmin::Postgres { url, schema, .. } => crate::postgres::admin::publish(&url.0, schema, event).await,
            #[cfg(feature = "sqlite")]
            AnyAdmin::Sqlite { path, schema } => crate::sqlite::admin::publish(path, schema, event).await,
        }
    }

    /// The newest events of a selection, `limit` at most.
    pub async fn list(&self, selection: &Selection, limit: usize) -> Result<Vec<Listed>, SourceError> {
        match self {
            #[cfg(feature = "postgres")]
            AnyAdmin::Postgres { url, schema, .. } => {
                crate::postgres::events::list(&url.0, schema, selection, limit).await
            }
            #[cfg(feature = "sqlite")]
            AnyAdmin::Sqlite { path, schema } => crate::sqlite::events::list(path, schema, selection, limit).await,
        }
    }

    /// All that was written of one event.
    pub async fn show(&self, event_id: &str) -> Result<Option<Shown>, SourceError> {
        match self {
            #[cfg(feature = "postgres")]
            AnyAdmin::Postgres { url, schema, .. } => crate::postgres::events::show(&url.0, schema, event_id).await,
            #[cfg(feature = "sqlite")]
            AnyAdmin::Sqlite { path, schema } => crate::sqlite::events::show(path, schema, event_id).await,
        }
    }

    /// The newest commands of operators, `limit` at most.
    pub async fn records(&self, limit: usize) -> Result<Vec<Record>, SourceError> {
        match self {
            #[cfg(feature = "postgres")]
            AnyAdmin::Postgres { url, schema, .. } => crate::postgres::events::records(&url.0, schema, limit).await,
            #[cfg(feature = "sqlite")]
            AnyAdmin::Sqlite { path, schema } => crate::sqlite::events::records(path, schema, limit).await,
        }
    }

    /// How many events an act means, and how many in other states its selection has; changes nothing.
    pub async fn count(&self, act: &Act, progress: &mut (dyn FnMut(u64) + Send)) -> Result<Counts, SourceError> {
        match self {
            #[cfg(feature = "postgres")]
            AnyAdmin::Postgres { url, schema, .. } => crate::postgres::acts::count(&url.0, schema, act, progress).await,
            #[cfg(feature = "sqlite")]
            AnyAdmin::Sqlite { path, schema } => crate::sqlite::acts::count(path, schema, act, progress),
        }
    }

    /// Does what an operator wants, beside running relays and without any; `progress` is told of how many events were
    /// changed so far. What was done stays done when a later piece fails.
    pub async fn act(&self, act: &Act, progress: &mut (dyn FnMut(u64) + Send)) -> Result<Done, SourceError> {
        match self {
            #[cfg(feature = "postgres")]
            AnyAdmin::Postgres { url, schema, .. } => crate::postgres::acts::act(&url.0, schema, act, progress).await,
            #[cfg(feature = "sqlite")]
            AnyAdmin::Sqlite { path, schema } => crate::sqlite::acts::act(path, schema, act, progress),
        }
    }

    /// What [`AnyAdmin::migrate`] would run on an empty database.
    pub fn migrate_script(&self, part: &str) -> Result<String, SourceError> {
        match self {
            #[cfg(feature = "postgres")]
            AnyAdmin::Postgres { schema, retention, .. } => {
                crate::postgres::migrate::script(schema, chosen(postbox::schema::POSTGRES, part)?, *retention)
            }
            #[cfg(feature = "sqlite")]
            AnyAdmin::Sqlite { schema, .. } => {
                Ok(crate::sqlite::script(schema, chosen(postbox::schema::SQLITE, part)?))
            }
        }
    }

    /// The grants that those who use a part need, and no more.
    pub fn roles_script(&self, part: &str, roles: &Roles) -> Result<String, SourceError> {
        match self {
            #[cfg(feature = "postgres")]
            AnyAdmin::Postgres { schema, .. } => match (part, &roles.relay) {
                ("outbox", Some(relay)) => crate::postgres::roles::roles_script(schema, &roles.writer, relay),
                ("outbox", None) => {
                    Err(crate::refused("the outbox has two roles, its writer's and its relay's: shop,shop_relay"))
                }
                _ => crate::postgres::roles::service_script(schema, part, &roles.writer),
            },
            #[cfg(feature = "sqlite")]
            AnyAdmin::Sqlite { .. } => {
                Err(crate::refused("SQLite has no roles; the rights on the file and its folder are all there is"))
            }
        }
    }
}

/// The part of this name.
fn chosen(parts: &'static [Part], name: &str) -> Result<&'static Part, SourceError> {
    parts.iter().find(|part| part.name == name).ok_or_else(|| {
        let names: Vec<&str> = parts.iter().map(|part| part.name).collect();
        crate::refused(format!("there is no part {name}: take {}", names.join(", ")))
    })
}
