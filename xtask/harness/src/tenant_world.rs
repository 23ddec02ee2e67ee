//! The environment for the crash run and the benchmark with many tenants: a database server with the default
//! `max_connections`, a table that lists the tenants, and one topic for all of them.
//!
//! A tenant is a customer with an outbox in a database or schema of its own. The table of their names is the listing.

mod connections;
pub(crate) mod listing;
mod messages;

pub(crate) use connections::ConnectionMonitor;
pub(crate) use messages::{Tenant, name_in_payload};

use crate::audit::{Listener, Seen};
use crate::relay::Relay;
use crate::shell;
use crate::source_world::{Database, Session, SourceWorld, log_in_as};
use crate::world::{PARTITIONS, postbox, start_postgres};
use anyhow::{Result, bail};
use postbox_testkit::services::{MariaDb, Postgres};
use rdkafka::message::BorrowedMessage;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tempfile::TempDir;

/// Only the relays log in as this role, so that neither writers nor migrations count as their connections.
const RELAY_ROLE: &str = "relay";
/// The database with the listing. A tenant's own database has this name as its prefix.
const SHOP: &str = "shop";

/// What each tenant has for itself.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Layout {
    PostgresDatabases,
    PostgresSchemas,
    MysqlDatabases,
}

impl Layout {
    pub(crate) fn database(self) -> Database {
        if self == Layout::MysqlDatabases { Database::Mysql } else { Database::Postgres }
    }
}

enum Server {
    Postgres(Postgres),
    Mysql(MariaDb),
}

pub(crate) struct TenantWorld {
    pub(crate) layout: Layout,
    server: Server,
    bootstrap: String,
    topic: String,
    binary: PathBuf,
    folder: TempDir,
    /// Messages whose header, key and payload do not name the same tenant.
    mismarked: Arc<AtomicU64>,
}

impl TenantWorld {
    /// Starts a database server without tenants. `settings` has further lines of `postbox.toml` for `[tenants]`.
    pub(crate) async fn start(shared: &mut SourceWorld, layout: Layout, settings: &str) -> Result<TenantWorld> {
        let server = match layout.database() {
            Database::Postgres => {
                let server = start_postgres(shared.setup)?;
                server.execute("postgres", &format!("CREATE DATABASE {SHOP}"))?;
                Server::Postgres(server)
            }
            Database::Mysql => {
                let server = MariaDb::start()?;
                server.run("root", &format!("CREATE DATABASE {SHOP}"))?;
                Server::Mysql(server)
            }
        };

        let world = TenantWorld {
            layout,
            server,
            bootstrap: shared.kafka.bootstrap(),
            topic: shared.create_topic("tenants", PARTITIONS)?,
            binary: shared.binary.clone(),
            folder: tempfile::tempdir()?,
            mismarked: Arc::default(),
        };
        world.connect().await?.execute(listing::TABLE).await?;

        let url = world.listing_url();
        let relay_url = log_in_as(layout.database(), &url, RELAY_ROLE).await?;
        // Migrations use the default file, and relays the one that logs in as `RELAY_ROLE`.
        world.configure("postbox.toml", &url, shared.setup.relay, settings)?;
        world.configure("relay.toml", &relay_url, shared.setup.relay, settings)?;
        Ok(world)
    }

    fn configure(&self, file: &str, url: &str, relay: &str, tenants: &str) -> Result<()> {
        let TenantWorld { bootstrap, topic, .. } = self;
        let template = match self.layout {
            Layout::PostgresSchemas => "schema = 'postbox_{tenant}'".into(),
            Layout::PostgresDatabases | Layout::MysqlDatabases => format!("url = '{url}_{{tenant}}'"),
        };

        let query = listing::QUERY;
        let config = format!(
            "[source]\nurl = '{url}'\n\
             [tenants]\nquery = '{query}'\n{template}\n{tenants}\n\
             [relay]\n{relay}\n\
             [stream.main]\nsink = 'kafka'\nroutes = [{{ topic = '{topic}' }}]\n\
             [stream.main.kafka]\nbrokers = '{bootstrap}'\n"
        );
        Ok(std::fs::write(self.folder.path().join(file), config)?)
    }

    /// Creates, migrates and lists the first tenants, in the fastest way that the layout has.
    pub(crate) async fn populate(&self, tenants: u64) -> Result<()> {
        let mut session = self.connect().await?;
        let has_template = self.layout == Layout::PostgresDatabases;
        if has_template {
            // Copying one migrated database saves a migration per tenant. The tenant `template` is never listed.
            session.execute(&format!("CREATE DATABASE {SHOP}_template")).await?;
            self.run_postbox(&["migrate", "--tenant", "template"])?;
        }

        for tenant in (0..tenants).map(Tenant) {
            if has_template {
                session.execute(&format!("CREATE DATABASE {SHOP}_{tenant} TEMPLATE {SHOP}_template")).await?;
            } else {
                self.create(&mut session, tenant).await?;
            }
            listing::add(&mut session, tenant).await?;
        }

        if has_template { Ok(()) } else { self.run_postbox(&["migrate"]) }
    }

    /// Creates a tenant's empty database, if the layout has one.
    pub(crate) async fn create(&self, session: &mut Session, tenant: Tenant) -> Result<()> {
        if self.layout == Layout::PostgresSchemas {
            return Ok(());
        }
        session.execute(&format!("CREATE DATABASE {SHOP}_{tenant}")).await
    }

    pub(crate) fn migrate(&self, tenant: Tenant) -> Result<()> {
        self.run_postbox(&["migrate", "--tenant", &tenant.to_string()])
    }

    fn run_postbox(&self, args: &[&str]) -> Result<()> {
        // Writers run on the same threads meanwhile.
        tokio::task::block_in_place(|| shell::output(postbox(&self.binary, self.folder.path(), args)).map(drop))
    }

    /// Starts a relay that shows `name` as the owner of its leases, and appends to the file `log`.
    pub(crate) fn relay(&self, name: &str, log: &str) -> Result<Relay> {
        let mut command = postbox(&self.binary, self.folder.path(), &["relay", "--config", "relay.toml"]);
        command.env("POSTBOX__RELAY__NAME", name);
        Relay::spawn(command, self.folder.path().join(format!("{log}.log")))
    }

    /// Starts to audit the topic, with the keys of [`Tenant::qualify`]. Calls `first` on each event's first delivery.
    pub(crate) fn listen(&self, first: impl FnMut(Seen) + Send + 'static) -> Result<Listener> {
        let mismarked = self.mismarked.clone();
        let parse = move |message: &BorrowedMessage<'_>| {
            let (seen, marks) = messages::parse(message)?;
            mismarked.fetch_add(u64::from(!marks.agree()), Relaxed);
            Ok(seen)
        };
        Listener::start_parsing(&self.bootstrap, &self.topic, PARTITIONS, parse, first)
    }

    /// Counts the received messages whose header, key and payload do not all name the same tenant.
    pub(crate) fn mismarked(&self) -> u64 {
        self.mismarked.load(Relaxed)
    }

    /// Connects to the database with the listing.
    pub(crate) async fn connect(&self) -> Result<Session> {
        Session::connect(self.layout.database(), &self.listing_url()).await
    }

    pub(crate) async fn connect_to(&self, tenant: Tenant) -> Result<Session> {
        Session::connect(self.layout.database(), &self.url(tenant)).await
    }

    pub(crate) fn listing_url(&self) -> String {
        match &self.server {
            Server::Postgres(server) => server.url(SHOP),
            Server::Mysql(server) => server.url(SHOP),
        }
    }

    pub(crate) fn url(&self, tenant: Tenant) -> String {
        match self.layout {
            Layout::PostgresSchemas => self.listing_url(),
            Layout::PostgresDatabases | Layout::MysqlDatabases => format!("{}_{tenant}", self.listing_url()),
        }
    }

    /// The schema with postbox's tables for a tenant.
    pub(crate) fn schema(&self, tenant: Tenant) -> String {
        match self.layout {
            Layout::PostgresDatabases => "postbox".into(),
            Layout::PostgresSchemas | Layout::MysqlDatabases => format!("postbox_{tenant}"),
        }
    }

    pub(crate) fn postgres(&self) -> Result<&Postgres> {
        match &self.server {
            Server::Postgres(server) => Ok(server),
            Server::Mysql(_) => bail!("the tenants are on MySQL"),
        }
    }
}
