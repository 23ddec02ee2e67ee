//! Tests of the consuming side: the queue's rules on all servers, the Rust worker, the receivers of all brokers, and the
//! commands for operators. This file has their fixture, [`QueueSite`].
//!
//! An event has a name such as `a2`, which is its type. The letter is its aggregate. A lane is one aggregate's events in
//! the queue.
//!
//! A receiver moves a broker's messages into a consumer's queue table. Workers lease the events from there.

#[cfg(feature = "server-tests")]
mod autocommit;
#[cfg(feature = "server-tests")]
mod brokers;
#[cfg(feature = "server-tests")]
mod corrections;
#[cfg(feature = "server-tests")]
mod damage;
mod dispatch;
mod erase;
mod frozen;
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
use crate::support::site::{Server, Site, extends_site};
use protocol::Protocol;
use serde_json::Value;
use std::sync::atomic::AtomicBool;

/// A site whose database has the queue of the consumer `billing`. The events come from an outbox on SQLite.
struct QueueSite {
    site: Site,
    /// The SQL routines with which the test leases events, as a worker would: `take`, `dispatch`, or both in turn.
    protocol: Protocol,
    /// Whether the latest lease came from `dispatch`. `Protocol::Mixed` then uses `take` next.
    has_dispatched_last: AtomicBool,
}

extends_site!(QueueSite);

impl QueueSite {
    /// A site whose relay writes straight to the queue, without a broker. `consumer` has further keys of
    /// `[receive.billing]`.
    fn direct(server: Server, consumer: &str) -> QueueSite {
        let mut site = Site::new(server);
        // The file names both databases, so commands get no `DATABASE_URL`.
        site.folder = Folder::new();

        let site = QueueSite { site, protocol: Protocol::Take, has_dispatched_last: AtomicBool::new(false) };
        site.configure("sink = 'queue'", &format!("from = 'queue'\n{consumer}"));
        site.folder.ok(&["migrate"]);
        site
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
        self.write_config(&config);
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
        self.value("SELECT received FROM postbox.queue_receiver").parse().unwrap()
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
