//! A PostgreSQL outbox with the setting `commit_order`, and writers whose statements a test interleaves.
//!
//! With that setting, the relay sends an aggregate's events in the order of their commits, instead of their inserts.

use crate::support::site::{Site, extends_site};
use postbox_testkit::services::PgVersion;
use std::sync::LazyLock;
use tokio::runtime::Runtime;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

pub(super) const CONFIG: &str = "stream.main.sink = 'stdout'\n";
/// Locks the only row of `orders`. Order is guaranteed only among transactions that update the same row.
pub(super) const UPDATE: &str = "UPDATE orders SET version = version + 1";

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

pub(super) struct OrderingSite {
    site: Site,
}

extends_site!(OrderingSite);

pub(super) struct Writer(Client);

/// One site on each tested version.
pub(super) fn sites() -> impl Iterator<Item = OrderingSite> {
    PgVersion::tested().map(|version| OrderingSite::new(version, "source.commit_order = true"))
}

impl OrderingSite {
    /// A database that is not migrated yet. `keys` are further lines of the configuration.
    pub(super) fn empty(version: PgVersion, keys: &str) -> OrderingSite {
        let site = Site::on_version(version);
        site.write_config(&format!("{CONFIG}{keys}"));
        OrderingSite { site }
    }

    pub(super) fn new(version: PgVersion, keys: &str) -> OrderingSite {
        let site = OrderingSite::empty(version, keys);
        site.folder.ok(&["migrate"]);
        site.sql("CREATE TABLE orders AS SELECT 0 AS version; GRANT ALL ON orders TO PUBLIC");
        site
    }

    /// Opens a session, in which a long wait for a lock is an error.
    pub(super) fn writer(&self) -> Writer {
        let (client, connection) = RUNTIME.block_on(tokio_postgres::connect(&self.url, NoTls)).unwrap();
        RUNTIME.spawn(connection);

        let writer = Writer(client);
        writer.run("SET lock_timeout = '10s'");
        writer
    }

    /// Runs SQL in a new writer, and returns the first column of the last row.
    #[track_caller]
    pub(super) fn sql(&self, sql: &str) -> String {
        self.writer().run(sql)
    }

    /// Begins a transaction, and publishes an event of order 1.
    pub(super) fn begin(&self, event_type: &str) -> Writer {
        let writer = self.writer();
        writer.run("BEGIN");
        writer.publish(1, event_type);
        writer
    }

    /// Inserts the event `second` before `first`, but commits `first` earlier. Returns the order of their delivery.
    pub(super) fn race(&self) -> String {
        let slow = self.begin("second");
        self.begin("first").finish();
        slow.finish();
        self.deliver()
    }

    /// Runs a relay, and returns the types of order 1's events.
    pub(super) fn deliver(&self) -> String {
        let output = self.folder.ok(&["relay", "--once"]).stdout;
        let events = output.lines().map(|line| line.parse::<serde_json::Value>().unwrap());

        let of_order = events.filter(|event| event["aggregate_id"] == "1");
        Vec::from_iter(of_order.map(|event| event["type"].as_str().unwrap().to_owned())).join(" ")
    }
}

impl Writer {
    /// Returns the first column of the last row, or else the SQLSTATE.
    pub(super) fn try_run(&self, sql: &str) -> Result<String, String> {
        let messages =
            RUNTIME.block_on(self.0.simple_query(sql)).map_err(|error| error.code().unwrap().code().to_owned())?;

        let value = messages.iter().rev().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.get(0),
            _ => None,
        });
        Ok(value.unwrap_or_default().into())
    }

    #[track_caller]
    pub(super) fn run(&self, sql: &str) -> String {
        self.try_run(sql).expect(sql)
    }

    pub(super) fn publish(&self, order: u32, event_type: &str) {
        self.run(&format!("SELECT postbox.publish('order', '{order}', '{event_type}', '1')"));
    }

    /// Updates the shared row, and commits.
    pub(super) fn finish(&self) {
        self.run(UPDATE);
        self.run("COMMIT");
    }
}
