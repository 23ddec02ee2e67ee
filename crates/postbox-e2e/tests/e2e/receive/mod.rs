//! Tests of the consuming side: the queue's rules on both databases, the Rust worker, the receivers of all brokers, and the
//! commands for operators. This file has their fixture, [`Shop`].
//!
//! An event has a name such as `a2`, which is its type. The letter is its aggregate. A lane is one aggregate's events in
//! the queue.
//!
//! A receiver moves a broker's messages into a consumer's queue table. Workers lease the events from there.

#[cfg(feature = "server-tests")]
mod brokers;
mod damage;
mod dispatch;
mod erase;
#[cfg(feature = "server-tests")]
mod operations;
mod protocol;
mod queue;
mod reports;
mod scenarios;
mod setups;
#[cfg(feature = "server-tests")]
mod worker;

use crate::support::harness::{Folder, Running, until};
use postbox_testkit::services::{MariaDb, PgVersion, Postgres};
use protocol::Protocol;
use serde_json::Value;
use std::sync::atomic::AtomicBool;

/// Runs each function with a consumer's database on PostgreSQL, and with one on MariaDB.
macro_rules! on_both {
    ($($test:ident)*) => {
        mod postgres {$(
            #[test]
            fn $test() {
                super::$test(crate::receive::Server::Postgres);
            }
        )*}
        #[cfg(feature = "server-tests")]
        mod mysql {$(
            #[test]
            fn $test() {
                super::$test(crate::receive::Server::MySql);
            }
        )*}
    };
}
pub(crate) use on_both;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Server {
    Postgres,
    MySql,
}

impl Server {
    /// Runs SQL in a database. On MySQL, that database also stands for the schema `postbox`.
    pub(crate) fn run(self, database: &str, sql: &str) -> Result<Vec<Vec<String>>, String> {
        let rows = match self {
            Server::Postgres => {
                let cells = |row: Vec<Option<String>>| -> Vec<String> {
                    row.into_iter().map(|cell| cell.unwrap_or("NULL".into())).collect()
                };
                let result = Postgres::shared(PgVersion::installed()).execute(database, sql);
                result.map(|rows| rows.into_iter().map(cells).collect())
            }
            Server::MySql => {
                let cells = |line: &str| -> Vec<String> { line.split('\t').map(Into::into).collect() };
                let script = format!("USE {database}; {}", sql.replace("postbox.", ""));
                MariaDb::shared().run("root", &script).map(|text| text.lines().map(cells).collect())
            }
        };
        rows.map_err(|error| format!("{error:#}"))
    }
}

/// An outbox on SQLite, and the consumer `billing` in another database.
struct Shop {
    folder: Folder,
    server: Server,
    database: String,
    url: String,
    /// The SQL routines with which the test leases events, as a worker would: `take`, `dispatch`, or both in turn.
    protocol: Protocol,
    /// Whether the latest lease came from `dispatch`. `Protocol::Mixed` then uses `take` next.
    has_dispatched_last: AtomicBool,
}

impl Shop {
    /// A shop whose relay writes straight to the queue, without a broker. `consumer` has further keys of `[receive.billing]`.
    fn direct(server: Server, consumer: &str) -> Shop {
        Shop::new(server, "sink = 'queue'", &format!("from = 'queue'\n{consumer}"))
    }

    fn new(server: Server, stream: &str, consumer: &str) -> Shop {
        let url = match server {
            Server::Postgres => Postgres::shared(PgVersion::installed()).create_database(),
            Server::MySql => MariaDb::shared().url(&MariaDb::shared().create_database()),
        };
        let shop = Shop {
            folder: Folder::new(),
            server,
            database: url.rsplit('/').next().unwrap().into(),
            url,
            protocol: Protocol::Take,
            has_dispatched_last: AtomicBool::new(false),
        };

        shop.configure(stream, consumer);
        shop.folder.ok(&["migrate"]);
        shop
    }

    fn schema(&self) -> &str {
        if self.server == Server::Postgres { "postbox" } else { &self.database }
    }

    /// Writes `postbox.toml`, with these keys of `[stream.main]` and `[receive.billing]`.
    ///
    /// The lease is short, because each renewal makes a receiver report its state and a relay look for replays.
    fn configure(&self, stream: &str, consumer: &str) {
        let config = format!(
            "source.url = 'sqlite:shop.db'\nrelay.lease = '{}'\n[sources.billing]\nurl = '{}'\nschema = '{}'\n\
             [stream.main]\n{stream}\n[receive.billing]\nsource = 'billing'\n{consumer}\n",
            crate::support::lease::SHORT,
            self.url,
            self.schema(),
        );
        std::fs::write(self.folder.file("postbox.toml"), config).unwrap();
    }

    fn outbox_sql(&self, sql: &str) {
        let outbox = rusqlite::Connection::open(self.folder.file("shop.db")).unwrap();
        outbox.busy_timeout(crate::support::harness::DEADLINE).unwrap();
        outbox.execute_batch(sql).unwrap();
    }

    /// Publishes events such as `a1 a2 b1`. The letter is the aggregate. The number is the payload and the header `number`.
    fn publish(&self, names: &str) {
        let rows = names.split(' ').map(|name| format!("('order', '{}', '{name}', '{}')", &name[..1], &name[1..]));
        let rows = Vec::from_iter(rows).join(", ");
        self.outbox_sql(&format!(
            "INSERT INTO postbox_outbox (aggregate_type, aggregate_id, event_type, payload, headers)
             SELECT column1, column2, column3, column4, json_object('number', column4)
             FROM (VALUES {rows})"
        ));
    }

    /// Publishes events, and waits until they are in the queue.
    fn deliver(&self, names: &str) {
        let expected = self.received() + names.split(' ').count();
        self.publish(names);
        until("the events are received", || self.received() == expected);
    }

    fn received(&self) -> usize {
        self.sql("SELECT received FROM postbox.queue_receiver")[0][0].parse().unwrap()
    }

    fn try_sql(&self, sql: &str) -> Result<Vec<Vec<String>>, String> {
        self.server.run(&self.database, sql)
    }

    fn sql(&self, sql: &str) -> Vec<Vec<String>> {
        self.try_sql(sql).unwrap()
    }

    /// The consumer's entry in `postbox status --json`.
    fn status(&self) -> Value {
        let all = self.folder.json(&["status", "--json"]);
        all.as_array().unwrap().iter().find(|row| row["consumer"] == "billing").unwrap().clone()
    }

    /// Each event in the queue as `type:state`, in the order of the types.
    fn states(&self) -> String {
        let rows = self.sql("SELECT event_type, state FROM postbox.queue_event ORDER BY event_type");
        Vec::from_iter(rows.iter().map(|row| row.join(":"))).join(" ")
    }

    /// Runs `postbox events VERB` for the consumer.
    fn events(&self, verb: &str, filter: &[&str]) {
        self.folder.ok(&[&["events", verb, "--consumer", "billing", "--yes"], filter].concat());
    }

    fn receiver(&self) -> Running {
        self.folder.start(&["receive"])
    }
}
