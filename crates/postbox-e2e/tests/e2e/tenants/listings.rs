//! Tests listings that are empty, that differ between relays, or whose tenants would share a table. A listing is the query
//! or file that names the tenants.

use super::{Layout, Platform, delivered, messages, tenant_of};
use crate::monitoring::{address, metrics};
use crate::run::KILLED_BY_SIGTERM;
use crate::support::harness::{Folder, Running, until};

on_both_servers! {
    a_service_starts_before_its_first_tenant
    a_tenant_that_only_one_relay_knows_is_served_by_it
}

fn a_service_starts_before_its_first_tenant(platform: &Platform) {
    let folder = &platform.folder;
    for command in [&["migrate"][..], &["check"], &["status"], &["relay", "--once"]] {
        assert!(folder.ok(command).stderr.contains("the listing has no tenant"), "{command:?}");
    }
    folder.run(&["pause", "main", "--all-tenants"]).failed_with(1, &["there is no tenant"]);

    let mut service = folder.start(&["run", "--migrate", "--", "/bin/sh", "-c", "echo signing up >&2; exec sleep 900"]);
    service.stderr.wait_for("signing up");
    service.stderr.wait_for("the listing has no tenant");

    platform.add(&["first"]);
    platform.publish("first", 1);
    // The format is `TENANT:PAYLOAD`.
    assert_eq!(delivered(&service, 1), "first:1");

    service.signal("TERM");
    assert_eq!(service.wait(), KILLED_BY_SIGTERM);
}

fn a_tenant_that_only_one_relay_knows_is_served_by_it(platform: &Platform) {
    const TENANTS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
    let added = &TENANTS[1..];

    platform.configure("", "[source]\nretention = '4s'");
    platform.add(&TENANTS);
    let config = std::fs::read_to_string(platform.folder.file("postbox.toml")).unwrap();
    let config = config.replace("query = 'SELECT name FROM tenant'", "file = 'tenants.txt'");

    let list =
        |folder: &Folder, tenants: &[&str]| std::fs::write(folder.file("tenants.txt"), tenants.join("\n")).unwrap();
    let start = |folder: &Folder| folder.spawn(platform.folder.command(&["relay"]).current_dir(folder.path()));
    let count = |relay: &Running, state: &str| {
        metrics(&address(relay))[&format!("postbox_listed_tenants{{state=\"{state}\"}}")]
    };

    // With equal files, the new relay leaves some of the added tenants to the old one.
    let folders = [Folder::with_config(&config), Folder::with_config(&config)];
    for folder in &folders {
        list(folder, &TENANTS);
    }
    let old = start(&folders[0]);
    old.stderr.wait_for("listed the tenants");
    let new = start(&folders[1]);
    // A tenant is `elsewhere` if another relay serves it.
    until("the relays divide the tenants", || count(&new, "elsewhere") >= 2.0);

    // The old relay now knows only `a`, as if the other five had been added to the new relay's file alone.
    list(&folders[0], &TENANTS[..1]);
    old.stderr.wait_for("removed=5");
    until("the new relay leaves nothing to the old one", || count(&new, "elsewhere") == 0.0);

    for tenant in added {
        platform.publish(tenant, 1);
    }
    let mut served = Vec::from_iter(messages(&new, added.len()).iter().map(tenant_of));
    served.sort();
    assert_eq!(served, added);

    // The new relay must also run retention for these tenants, which is why that is set to four seconds.
    for tenant in added {
        until("the event has expired", || platform.sql_of(tenant, "SELECT count(*) FROM SCHEMA.outbox") == "0");
    }

    old.stop();
    new.stop();
}

#[test]
fn a_preset_cannot_give_all_tenants_one_table() {
    let platform = Platform::new(Layout::MySql);
    let source = "[source]\ntype = 'table'\ntable.preset = 'eventuate-tram'";
    for tenant in ["a", "b"] {
        platform.create(tenant);
        platform.list(tenant);
        let setup = format!(
            "CREATE TABLE message (id varchar(255) PRIMARY KEY, destination text, headers text, payload text,
               published smallint DEFAULT 0, creation_time bigint);
             INSERT INTO message
             VALUES ('1', 'orders', '{{}}', 'of {tenant}', 0, 1700000000000)"
        );
        platform.sql_of(tenant, &setup);
    }

    // The preset's table is in the database `eventuate`, whatever database the tenant's URL names.
    platform.configure("", source);
    platform.folder.run(&["migrate"]).failed_with(2, &["the same table", "set the table's name without a database"]);

    platform.configure("", &format!("{source}\ntable.name = 'message'"));
    platform.folder.ok(&["migrate"]);
    let relay = platform.folder.relay(&[]);
    for message in messages(&relay, 2) {
        assert_eq!(message["payload"]["payload"], format!("of {}", tenant_of(&message)));
    }
    relay.stop();
}
