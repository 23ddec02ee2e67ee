//! Tests of a relay that serves many tenants, each with a database or a schema of its own. This file has their fixture.
//!
//! The listing is the query or file that names the tenants. A probe is a read-only check of whether an idle tenant has
//! events to send. A turn is the time in which a tenant's streams run, and hold connections and leases.

/// Defines the tests `NAME::postgres` and `NAME::mysql` for functions that take a [`Platform`].
macro_rules! on_both_servers {
    ($($name:ident)*) => { $(
        mod $name {
            use crate::tenants::{Layout, Platform};

            #[test]
            fn postgres() {
                super::$name(&Platform::new(Layout::Databases));
            }

            #[cfg(feature = "server-tests")]
            #[test]
            fn mysql() {
                super::$name(&Platform::new(Layout::MySql));
            }
        }
    )* };
}

#[cfg(feature = "server-tests")]
mod consumers;
#[cfg(feature = "server-tests")]
mod cost;
mod delivery;
#[cfg(feature = "server-tests")]
mod event_stores;
#[cfg(feature = "server-tests")]
mod idle;
#[cfg(feature = "server-tests")]
mod listings;
#[cfg(feature = "server-tests")]
mod operations;
#[cfg(feature = "server-tests")]
mod pooler;
#[cfg(feature = "server-tests")]
mod sharing;
#[cfg(feature = "server-tests")]
mod slow_sends;

use crate::support::harness::{Folder, Running};
use crate::support::lease;
use crate::support::site::{Server, Site, extends_site};
use serde_json::Value;

#[derive(Clone, Copy, PartialEq)]
enum Layout {
    /// A PostgreSQL database per tenant.
    Databases,
    /// A schema per tenant, in one PostgreSQL database.
    Schemas,
    /// A MySQL database per tenant, which also has postbox's tables.
    MySql,
}

/// A service with tenants, which a query lists.
struct Platform {
    /// Its database is the main one, with the table `tenant`. Its name is also the prefix of the tenants' databases.
    site: Site,
    layout: Layout,
}

extends_site!(Platform);

impl Platform {
    fn new(layout: Layout) -> Platform {
        let mut site = Site::new(if layout == Layout::MySql { Server::MySql } else { Server::Postgres });
        // The file names each tenant's schema, so commands get none from their environment. This lease outlasts every
        // deadline, so a test fails if a relay has to wait for a lease to expire.
        site.folder = Folder::new().env("DATABASE_URL", &site.url).env(lease::VARIABLE, lease::LONG);

        let platform = Platform { site, layout };
        platform.sql("CREATE TABLE tenant (name varchar(100))");
        platform.configure("", "");
        platform
    }

    /// Writes `postbox.toml`. `tenants` has further keys of `[tenants]`, and `rest` has further tables. The default stream
    /// prints its events.
    fn configure(&self, tenants: &str, rest: &str) {
        // `{tenant}` stays in the file as a placeholder, which postbox replaces with each tenant's name.
        let database = self.database("{tenant}");
        let location = match self.layout {
            Layout::Databases => format!("url = '{}'", self.postgres().url(&database)),
            Layout::Schemas => "schema = '{tenant}'".into(),
            Layout::MySql => format!("url = '{}'\nschema = '{database}'", self.mysql().url(&database)),
        };
        let stream = if rest.contains("[stream.main]") { "" } else { "[stream.main]\nsink = 'stdout'" };

        let text = format!(
            "[tenants]\nquery = 'SELECT name FROM tenant'\nrefresh_interval = '200ms'\nprobe_interval = '300ms'\n\
             {location}\n{tenants}\n{stream}\n{rest}"
        );
        self.write_config(&text);
    }

    fn database(&self, tenant: &str) -> String {
        let main = &self.site.database;
        if self.layout == Layout::Schemas { main.clone() } else { format!("{main}_{tenant}") }
    }

    /// Runs SQL in the main database, and returns the first cell.
    fn sql(&self, sql: &str) -> String {
        self.run_in(&self.site.database, sql)
    }

    /// Runs SQL in a tenant's database. `SCHEMA` stands for the schema with postbox's tables.
    fn sql_of(&self, tenant: &str, sql: &str) -> String {
        let schema = match self.layout {
            Layout::Databases => "postbox".into(),
            Layout::Schemas => quoted(tenant),
            Layout::MySql => quoted(&self.database(tenant)),
        };
        self.run_in(&self.database(tenant), &sql.replace("SCHEMA", &schema))
    }

    fn run_in(&self, database: &str, sql: &str) -> String {
        if self.layout != Layout::MySql {
            return self
                .postgres()
                .execute(database, sql)
                .unwrap()
                .first()
                .and_then(|row| row[0].clone())
                .unwrap_or_default();
        }

        // These modes make MySQL read quotes and backslashes as PostgreSQL does, so that the same SQL works on both.
        let settings = "SET NAMES utf8mb4, time_zone = '+00:00', sql_mode = 'ANSI_QUOTES,NO_BACKSLASH_ESCAPES'";
        let output = self.mysql().run("root", &format!("{settings};\nUSE `{database}`;\n{sql}")).unwrap();
        output.split(['\t', '\n']).next().unwrap().to_owned()
    }

    fn create(&self, tenant: &str) {
        if self.layout != Layout::Schemas {
            self.sql(&format!("CREATE DATABASE {}", quoted(&self.database(tenant))));
        }
    }

    /// Adds the tenant to the listing.
    fn list(&self, tenant: &str) {
        self.sql(&format!("INSERT INTO tenant VALUES ('{}')", tenant.replace('\'', "''")));
    }

    /// Creates, migrates and lists these tenants.
    fn add(&self, tenants: &[&str]) {
        for tenant in tenants {
            self.create(tenant);
            self.folder.ok(&["migrate", "--tenant", tenant]);
            self.list(tenant);
        }
    }

    /// Writes an event of the order 42, with the payload `number`.
    fn publish(&self, tenant: &str, number: u32) {
        let columns = "aggregate_type, aggregate_id, event_type, payload";
        self.sql_of(
            tenant,
            &format!("INSERT INTO SCHEMA.outbox ({columns}) VALUES ('order', '42', 'placed', '{number}')"),
        );
    }

    /// How many connections postbox has to the tenants' PostgreSQL databases, apart from probes.
    fn connections(&self) -> u32 {
        let count = format!(
            "SELECT count(*)
             FROM pg_stat_activity
             WHERE datname LIKE '{}\\_%' AND application_name NOT IN ('', 'postbox probe')",
            self.site.database
        );
        self.sql(&count).parse().unwrap()
    }
}

fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Waits for `count` messages on a relay's stdout.
fn messages(relay: &Running, count: usize) -> Vec<Value> {
    relay.stdout.wait_until(|lines| lines.len() >= count).iter().map(|line| line.parse().unwrap()).collect()
}

/// Waits for `count` messages, and returns them as `TENANT:PAYLOAD`, by tenant and then in the order of arrival.
fn delivered(relay: &Running, count: usize) -> String {
    let mut messages = messages(relay, count);
    messages.sort_by_key(tenant_of);

    Vec::from_iter(messages.iter().map(|message| format!("{}:{}", tenant_of(message), message["payload"]))).join(" ")
}

fn tenant_of(message: &Value) -> String {
    message["headers"]["postbox-tenant"].as_str().unwrap().into()
}
