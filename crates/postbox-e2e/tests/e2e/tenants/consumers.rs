//! Tests that a relay delivers to the consumers that each tenant's own database declares.
//!
//! A consumer is declared once its name and settings are stored there. It then gets its own queue row for each event.

use super::Platform;
use crate::support::harness::until;

on_both_servers!(a_relay_serves_the_consumers_that_others_declare);

fn a_relay_serves_the_consumers_that_others_declare(platform: &Platform) {
    let folder = &platform.folder;
    let queued = |tenant| platform.sql_of(tenant, "SELECT count(*) FROM SCHEMA.queue");
    platform.configure("", "[stream.main]\nsink = 'queue'\n[receive.billing]\nfrom = 'queue'");
    platform.add(&["one", "two"]);
    let old = folder.relay(&[]);

    // The new release has no sink.
    platform.configure("", "[stream.main]");
    folder.ok(&["run", "--consumer", "mail", "--", "/bin/true"]);
    platform.publish("one", 1);
    until("both consumers have the event", || queued("one") == "2");
    old.stop();

    let _new = folder.relay(&[]);
    folder.ok(&["consumers", "add", "search", "--since", "1h", "--tenant", "one", "--yes"]);
    platform.publish("one", 2);
    platform.publish("two", 1);
    // `one` has two events for `billing`, `mail` and `search`. `two` has one event, and no `search`.
    until("each tenant's consumers have its events", || [queued("one"), queued("two")] == ["6", "2"]);
}
