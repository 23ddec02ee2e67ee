//! Fixtures for the tests of postbox's own outbox on PostgreSQL 14, 18 and the installed version.
//!
//! Most tests drive a [`PostgresLog`] as a relay would: acquire the lease, read a page of events, and record its outcome.
//! A window is the set of events that committed between two snapshots, and a bin is a partition of the outbox.

mod log;
mod suite;

#[cfg(feature = "server-tests")]
mod admin_operations;
#[cfg(feature = "server-tests")]
mod admin_pool;
#[cfg(feature = "server-tests")]
mod adversarial;
#[cfg(feature = "server-tests")]
mod archive;
#[cfg(feature = "server-tests")]
mod faults;
#[cfg(feature = "server-tests")]
mod group;
#[cfg(feature = "server-tests")]
mod held;
#[cfg(feature = "server-tests")]
mod identity;
#[cfg(feature = "server-tests")]
mod migration;
#[cfg(feature = "server-tests")]
mod monitoring;
#[cfg(feature = "server-tests")]
mod names;
#[cfg(feature = "server-tests")]
mod plans;
#[cfg(feature = "server-tests")]
mod pooler;
#[cfg(feature = "server-tests")]
mod retention;
#[cfg(feature = "server-tests")]
mod roles;
#[cfg(feature = "server-tests")]
pub(crate) mod tls;
#[cfg(feature = "server-tests")]
mod waking;

use postbox_engine::{Changes, ClaimLimit, Log, LogPage};
use postbox_sources::postgres::{Mark, PostgresLog, PostgresOptions, migrate};
use postbox_testkit::services::{PgVersion, Postgres};
use std::future::Future;
use std::time::Duration;
use tokio_postgres::{Client, NoTls};

/// While a held event has a due time, the relay looks again after this long, because a timer may have been moved.
const HELD_WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(5);

/// How long any wait may take. It is generous, because it must detect only hangs and not a busy machine.
pub(crate) const DEADLINE: Duration = Duration::from_secs(180);
/// The default retention.
pub(crate) const WEEK: Duration = Duration::from_secs(7 * 86_400);
pub(crate) const SECOND: Duration = Duration::from_secs(1);
pub(crate) const LIMIT: ClaimLimit = ClaimLimit { events_max: 100_000, bytes_max: 64 << 20 };

pub(crate) async fn client(url: &str) -> Client {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

/// A database with a migrated schema.
pub(crate) struct Db {
    pub(crate) url: String,
    pub(crate) client: Client,
}

impl Db {
    pub(crate) async fn new(version: PgVersion) -> Db {
        Db::on(Postgres::shared(version), "postbox").await
    }

    pub(crate) async fn on(server: &Postgres, schema: &str) -> Db {
        Db::keeping(server, schema, WEEK).await
    }

    /// Creates a database with the given retention.
    pub(crate) async fn keeping(server: &Postgres, schema: &str, retention: Duration) -> Db {
        let url = server.create_database();
        let mut client = client(&url).await;
        migrate::migrate(&mut client, schema, retention).await.unwrap();
        Db { url, client }
    }

    pub(crate) fn options(&self) -> PostgresOptions {
        PostgresOptions::new(&self.url)
    }

    pub(crate) fn log(&self) -> PostgresLog {
        PostgresLog::new(self.options())
    }

    pub(crate) async fn sql(&self, sql: &str) {
        self.client.batch_execute(sql).await.unwrap_or_else(|e| panic!("{sql}: {e:?}"));
    }

    pub(crate) async fn one<T: for<'a> tokio_postgres::types::FromSql<'a>>(&self, sql: &str) -> T {
        self.client.query_one(sql, &[]).await.unwrap_or_else(|e| panic!("{sql}: {e:?}")).get(0)
    }

    /// Inserts `n` events in one transaction, spread over `keys` aggregates.
    pub(crate) async fn insert(&self, n: u32, keys: u32) {
        self.sql(&format!(
            "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload)
             SELECT 'order', (g % {keys})::text, 'placed', json_build_object('n', g)
             FROM generate_series(1, {n}) g"
        ))
        .await;
    }
}

/// Awaits `future`, and panics after [`DEADLINE`].
pub(crate) async fn in_time<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, future).await.unwrap_or_else(|_| panic!("timed out after {DEADLINE:?}: {what}"))
}

/// Polls until `condition` holds. The pauses leave the shared server time for other tests.
pub(crate) async fn until(what: &str, condition: impl AsyncFn() -> bool) {
    in_time(what, async {
        while !condition().await {
            postbox_testkit::poll_pause().await;
        }
    })
    .await;
}

/// Like [`until`], but also reads and settles pages as a relay does. Otherwise the log and its cursor would stall after
/// any long transaction in the cluster.
pub(crate) async fn relayed_until(what: &str, log: &PostgresLog, condition: impl AsyncFn() -> bool) {
    in_time(what, async {
        while !condition().await {
            if let Ok(page) = tokio::time::timeout(Duration::from_millis(20), log.read(LIMIT)).await {
                log.record(&published(&page.unwrap())).await.unwrap();
            }
        }
    })
    .await;
}

pub(crate) async fn acquire(log: &PostgresLog) {
    in_time("the lease is acquired", async {
        while log.acquire().await.unwrap().is_err() {
            postbox_testkit::poll_pause().await;
        }
    })
    .await;
}

/// The changes that settle all events of the page as published.
pub(crate) fn published(page: &LogPage<Mark>) -> Changes<Mark> {
    Changes {
        mark: Some(page.mark.clone()),
        events: u32::try_from(page.events.len()).unwrap(),
        max_id: page.events.iter().map(|e| e.id()).max().unwrap_or_default(),
        sent: None,
        held: Vec::new(),
    }
}

/// Returns the next page with events. It settles empty pages, with which an idle shard advances its cursor.
pub(crate) async fn page(log: &PostgresLog) -> LogPage<Mark> {
    in_time("a page", async {
        loop {
            let page = log.read(LIMIT).await.unwrap();
            if !page.events.is_empty() {
                return page;
            }
            log.record(&published(&page)).await.unwrap();
        }
    })
    .await
}

/// Reads and settles at least `n` events, and returns their ids.
pub(crate) async fn drain(log: &PostgresLog, n: usize) -> Vec<i64> {
    let mut ids = Vec::new();
    in_time(&format!("{n} events are read"), async {
        while ids.len() < n {
            let page = log.read(LIMIT).await.unwrap();
            log.record(&published(&page)).await.unwrap();
            ids.extend(page.events.iter().map(|e| e.id()));
        }
    })
    .await;
    ids
}

/// Runs a test on the installed version, and on the versions named.
macro_rules! on_versions {
    ([$($on:ident $version:ident),*] $name:ident) => {
        mod $name {
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn on_installed() { super::$name(postbox_testkit::services::PgVersion::installed()).await }
        $(
            #[cfg(feature = "server-tests")]
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $on() { super::$name(postbox_testkit::services::PgVersion::$version).await }
        )* }
    };
}

macro_rules! on_all_versions {
    ($($name:ident)*) => { $( crate::postgres::on_versions! { [on_14 V14, on_18 V18] $name } )* };
}

/// For behaviour that is the same on PostgreSQL 14 as on 15, or that cannot be observed on 14.
macro_rules! on_installed_and_18 {
    ($($name:ident)*) => { $( crate::postgres::on_versions! { [on_18 V18] $name } )* };
}

pub(crate) use {on_all_versions, on_installed_and_18, on_versions};
