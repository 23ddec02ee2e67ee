//! Two tenants with the same rows, in postbox's outbox or in an existing table without event ids. Their messages must
//! keep the ids, keys and topics that 0.4.0 derived from the tenants' names. An event's payload names its state:
//!
//! | Aggregate | Events, in order |
//! |---|---|
//! | `a` | `published` |
//! | `d` | `dead`, `behind dead`, `pending behind dead` |
//! | `p` | `pending` |

use super::VERSION;
use crate::support::harness::Folder;
use crate::upgrade::database::Database;
use crate::upgrade::deployment::{adopt, connect};
use crate::upgrade::fixture::assert_includes;
use serde_json::Value;

/// The second name needs escapes in both a key and a topic.
const TENANTS: [&str; 2] = ["acme", "Café/50%.eu"];

const EXISTING_TABLE: &str = "
    [source]
    type = 'table'
    table = { name = '{home}.events', time_zone = '+00:00' }";

fn restore(fixture: &str) -> Folder {
    let has_tables = fixture.ends_with("tables");
    let database = Database::restore(VERSION, fixture);

    // `home` is the tenant's schema. A real upgrade keeps its tables, so `adopt` gives the stored state the identity of the
    // restored table.
    for home in database.sql("SELECT home FROM tenants").concat() {
        adopt(&database, &home, if has_tables { "events" } else { "outbox" });
    }

    let source = if has_tables { EXISTING_TABLE } else { "" };
    connect(Folder::with_config(&(VERSION.read("tenants.toml") + source)), &database)
}

/// A tenant's messages, by aggregate and then in order.
fn messages_of(tenant: &str, lines: &str) -> Vec<Value> {
    let all = lines.lines().map(|line| line.parse::<Value>().unwrap());
    let mut messages = Vec::from_iter(all.filter(|message| message["headers"]["postbox-tenant"] == tenant));

    messages.sort_by_key(|message| message["aggregate_id"].to_string());
    messages
}

/// Each tenant must have sent exactly the expected events, as 0.4.0 sent them.
fn assert_sent(fixture: &str, stdout: &str, expected: &[&str]) {
    for tenant in TENANTS {
        let sent = messages_of(tenant, stdout);
        assert_eq!(Vec::from_iter(sent.iter().map(|message| message["payload"].as_str().unwrap())), expected);

        let released = messages_of(tenant, &VERSION.read(&format!("{fixture}.jsonl")));
        for message in sent {
            let original = released.iter().find(|original| original["payload"] == message["payload"]).unwrap();
            // The message may have new fields and headers, but must keep the released ones. `tenant` only labels a failure.
            assert_includes(&message, original, tenant);
        }
    }
}

fn keeps_derived_ids(fixture: &str) {
    let folder = restore(fixture);
    folder.ok(&["migrate"]);

    // Unlike a single run, this relay finds the events by probing the tenants.
    let relay = folder.relay(&[]);
    let stdout = relay.stdout.clone();
    stdout.wait_until(|lines| lines.len() >= TENANTS.len());
    relay.stop();
    // `tenants.toml` sets `dead = "block"`, so the events behind the dead one wait for its retry.
    assert_sent(fixture, &stdout.text(), &["pending"]);

    folder.ok(&["events", "retry", "--state", "dead", "--all-tenants", "--yes"]);
    folder.ok(&["events", "replay", "--aggregate", "order/a", "--all-tenants", "--yes"]);
    let stdout = folder.ok(&["relay", "--once"]).stdout;
    assert_sent(fixture, &stdout, &["published", "dead", "behind dead", "pending behind dead"]);

    folder.ok(&["check"]);
}

#[test]
fn postgres_outbox_keeps_derived_ids() {
    keeps_derived_ids("postgres-tenants");
}

#[test]
fn mysql_outbox_keeps_derived_ids() {
    keeps_derived_ids("mysql-tenants");
}

#[test]
fn postgres_table_keeps_derived_ids() {
    keeps_derived_ids("postgres-tenant-tables");
}

#[test]
fn mysql_table_keeps_derived_ids() {
    keeps_derived_ids("mysql-tenant-tables");
}
