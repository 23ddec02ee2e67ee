//! The schema registry through the command line: on Apicurio with Confluent's Python client, and on a scripted registry
//! for outages and logins.

mod apicurio_full_tier;
mod scripted;

use crate::support::site::{Server, Site};
use std::path::{Path, PathBuf};

/// The schemas, and the Python program that reads and writes with Confluent's serializers.
fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/registry").join(name)
}

/// A consumer's database.
struct Billing {
    site: Site,
}

impl Billing {
    fn new() -> Billing {
        Billing { site: Site::new(Server::Postgres) }
    }

    /// The TOML for the consumer `billing`, whose `source` names the database of its queue. `broker` has the keys that name
    /// the broker and its topics, and `registry` has those of the schema registry.
    fn configuration(&self, broker: &str, registry: &str) -> String {
        format!(
            "[sources.billing]\nurl = '{}'\n[receive.billing]\nsource = 'billing'\n{broker}\n\
             [receive.billing.registry]\n{registry}\n",
            self.site.url
        )
    }

    /// Waits for this many events. Returns each one's state, type, media type and payload, ordered by type.
    fn wait_for(&self, count: usize) -> Vec<[String; 4]> {
        let sql =
            "SELECT state, event_type, content_type, encode(payload, 'escape') FROM postbox.queue_event ORDER BY 2, id";
        let rows = || self.site.sql(sql);
        crate::support::harness::until("the events are received", || rows().len() >= count);

        rows().into_iter().map(|row| row.try_into().unwrap()).collect()
    }
}

/// Publishes an event of the order with the id `aggregate`, and returns the event's id.
fn publish(outbox: &Site, aggregate: &str, event_type: &str, payload: &str) -> String {
    outbox.folder.ok(&["publish", "order", aggregate, event_type, payload]).stdout.trim().into()
}
