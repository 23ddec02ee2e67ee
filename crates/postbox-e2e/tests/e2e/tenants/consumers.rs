//! Tests that a relay delivers to the consumers that each tenant's own database declares.
//!
//! A consumer is declared once its name and settings are stored there. It then gets its own queue row for each event.

use super::Platform;
use crate::support::harness::until;

on_both_servers!(a_relay_serves_the_consumers_that_others_declare each_tenant_keeps_its_types_until_a_command_removes_them);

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

fn each_tenant_keeps_its_types_until_a_command_removes_them(platform: &Platform) {
    let folder = &platform.folder;
    let types =
        |tenant| folder.json(&["consumers", "list", "--json", "--tenant", tenant])[0]["event_types"].to_string();
    let file =
        |types| format!("[stream.main]\nsink = 'queue'\n[receive.billing]\nfrom = 'queue'\nevent_types = {types}");
    platform.configure("", &file("['a', 'b', 'c']"));
    platform.add(&["one", "two"]);

    platform.configure("", &file("['a']"));
    folder.ok(&["run", "--", "/bin/true"]);
    folder.ok(&["consumers", "remove", "billing", "--type", "b", "--tenant", "one", "--yes"]);
    assert_eq!(["one", "two"].map(types), [r#"["a","c"]"#, r#"["a","b","c"]"#]);

    folder.ok(&["consumers", "remove", "billing", "--type", "c", "--all-tenants", "--yes"]);
    assert_eq!(["one", "two"].map(types), [r#"["a"]"#, r#"["a","b"]"#]);
}
