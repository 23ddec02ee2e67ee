//! Tests delivery while tenants are added and removed, and that each message identifies its tenant.
//!
//! Each tenant has an outbox in its own database or schema. `add` creates and migrates tenants, and lists them in the table
//! from which the relay learns their names. `publish("a", 1)` writes the payload 1 for the tenant `a`.
//! `delivered(relay, n)` waits for n messages, and returns all so far as `TENANT:PAYLOAD`, sorted by tenant.
//! In the SQL of `sql_of`, `SCHEMA` stands for the tenant's schema. `configure` takes further keys of `[tenants]`, and then
//! further tables.

use super::{Layout, Platform, delivered, messages, tenant_of};
use crate::support::harness::until;
use crate::upgrade::older_outbox::{OUTDATED, released_script};
use std::collections::BTreeSet;

on_both_servers! {
    a_new_tenant_starts_and_a_broken_one_delays_no_other
    progress_survives_a_bad_listing_and_a_removal
    special_characters_in_a_name_are_escaped
    equal_row_keys_in_copies_of_a_template_get_different_ids
    equal_event_ids_of_two_tenants_differ_at_the_sink
    a_queue_stays_with_its_tenant
}

fn a_new_tenant_starts_and_a_broken_one_delays_no_other(platform: &Platform) {
    platform.add(&["a"]);
    // Two listed tenants are broken: `missing` has no database, and `late` has one that is not migrated yet.
    platform.list("missing");
    platform.create("late");
    platform.list("late");
    let relay = platform.folder.relay(&[]);

    platform.publish("a", 1);
    assert_eq!(delivered(&relay, 1), "a:1");
    relay.stderr.wait_for("tenant=missing");
    assert!(relay.stderr.wait_for("tenant=late").contains("postbox migrate"));

    platform.add(&["b"]);
    platform.folder.ok(&["migrate", "--tenant", "late"]);
    platform.publish("b", 1);
    platform.publish("late", 1);
    platform.publish("a", 2);

    assert_eq!(delivered(&relay, 4), "a:1 a:2 b:1 late:1");
    relay.stderr.wait_for("a tenant has recovered tenant=late");
    relay.stop();
}

fn progress_survives_a_bad_listing_and_a_removal(platform: &Platform) {
    platform.add(&["a", "b"]);
    let relay = platform.folder.relay(&[]);
    platform.publish("a", 1);
    assert_eq!(delivered(&relay, 1), "a:1");

    // After an empty listing or a failed query, the relay keeps serving the tenants that it knows.
    platform.sql("DELETE FROM tenant");
    relay.stderr.wait_for("the listing has no tenant");
    platform.publish("a", 2);
    assert_eq!(delivered(&relay, 2), "a:1 a:2");

    platform.sql("DROP TABLE tenant");
    relay.stderr.wait_for("tenants.query: ");
    platform.publish("b", 1);
    assert_eq!(delivered(&relay, 3), "a:1 a:2 b:1");

    // A valid listing without `a` does remove it. Its next event waits until it is listed again.
    platform.sql("CREATE TABLE tenant AS SELECT 'b' AS name");
    relay.stderr.wait_for("removed=1");
    until("a has no relay", || platform.folder.json(&["status", "--tenant", "a", "--json"])[0]["owner"].is_null());
    platform.publish("a", 3);
    platform.publish("b", 2);
    assert_eq!(delivered(&relay, 4), "a:1 a:2 b:1 b:2");

    platform.list("a");
    assert_eq!(delivered(&relay, 5), "a:1 a:2 a:3 b:1 b:2");
    relay.stop();
}

fn special_characters_in_a_name_are_escaped(platform: &Platform) {
    const NAME: &str = "o'b \"ü\"/{x}?a=%41";

    platform.configure("", "[stream.main]\nsink = 'stdout'\nroutes = [{ topic = '{tenant}.{aggregate_type}' }]");
    platform.add(&[NAME, "plain"]);
    let relay = platform.folder.relay(&[]);

    platform.publish(NAME, 1);
    let odd = messages(&relay, 1).remove(0);
    platform.publish("plain", 1);
    let plain = messages(&relay, 2).remove(1);

    assert_eq!(tenant_of(&odd), NAME);
    // In a topic, each special byte becomes `_` and two hexadecimal digits. The aggregate id is `TENANT/42`, in which only
    // the name's `/` and `%` are escaped.
    assert_eq!(odd["destination"], "o_27b_20_22_C3_BC_22_2F_7Bx_7D_3Fa_3D_2541.order");
    assert_eq!(odd["aggregate_id"], "o'b \"ü\"%2F{x}?a=%2541/42");
    assert_eq!(plain["destination"], "plain.order");
    assert_eq!(plain["aggregate_id"], "plain/42");
    relay.stop();
}

fn equal_row_keys_in_copies_of_a_template_get_different_ids(platform: &Platform) {
    platform.configure("", "[source]\ntype = 'table'\ntable.name = 'event'");
    for tenant in ["a", "b"] {
        platform.create(tenant);
        platform.sql_of(
            tenant,
            "CREATE TABLE event (
               id int PRIMARY KEY, aggregate_type text, aggregate_id text, event_type text, payload text,
               published_at timestamp NULL
             )",
        );
        platform.list(tenant);
    }
    platform.folder.ok(&["migrate"]);

    // An event id is derived from the row's key and a random namespace. Copies of one template database share that
    // namespace, which the UPDATE imitates.
    for tenant in ["a", "b"] {
        platform.sql_of(tenant, "UPDATE SCHEMA.table_identity SET namespace = '00000000-0000-7000-8000-000000000001'");
        platform.sql_of(tenant, "INSERT INTO event VALUES (1, 'order', '42', 'placed', '1', NULL)");
    }
    let relay = platform.folder.relay(&[]);

    let messages = messages(&relay, 2);
    let ids = BTreeSet::from_iter(messages.iter().map(|message| message["id"].to_string()));
    assert_eq!(ids.len(), 2);

    for message in messages {
        let id = message["id"].as_str().unwrap();
        let state =
            || platform.folder.json(&["trace", id, "--json", "--tenant", &tenant_of(&message)])[0]["state"].take();
        until("commands know the event by the same id", || state() == "published");
    }
    relay.stop();
}

fn equal_event_ids_of_two_tenants_differ_at_the_sink(platform: &Platform) {
    const STORED: &str = "2ed6657d-e927-468b-95e1-2665a8aea6a2";

    platform.add(&["a", "b"]);
    for tenant in ["a", "b"] {
        platform.folder.ok(&["publish", "order", "42", "placed", "1", "--event-id", STORED, "--tenant", tenant]);
    }

    let relay = platform.folder.relay(&[]);
    let messages = messages(&relay, 2);
    relay.stop();

    // The relay mixes a hash of the tenant's name into the id. Commands accept both the sent and the stored id.
    assert_ne!(messages[0]["id"], messages[1]["id"]);
    for id in [messages[0]["id"].as_str().unwrap(), STORED] {
        let shown = platform.folder.json(&["events", "show", id, "--json", "--tenant", &tenant_of(&messages[0])]);
        assert_eq!(shown["event_id"], STORED);
    }
}

fn a_queue_stays_with_its_tenant(platform: &Platform) {
    platform.configure("", "[stream.main]\nsink = 'queue'\n[receive.billing]\nfrom = 'queue'");
    platform.add(&["a", "b"]);
    let relay = platform.folder.relay(&[]);

    platform.publish("a", 1);
    platform.publish("b", 2);
    platform.publish("b", 3);

    // The queue is the tenant's own, so the aggregate id has no `TENANT/` prefix.
    let queued = |tenant| platform.sql_of(tenant, "SELECT count(*) FROM SCHEMA.queue WHERE aggregate_id = '42'");
    until("each queue has its own events", || queued("a") == "1" && queued("b") == "2");
    relay.stop();
    assert_eq!(platform.sql_of("a", "SELECT count(*) FROM SCHEMA.queue"), "1");
}

#[test]
fn a_file_lists_tenants_with_a_schema_each() {
    let platform = Platform::new(Layout::Schemas);
    let config = "[tenants]\nfile = 'names'\nschema = '{tenant}'\nrefresh_interval = '100ms'\nprobe_interval = '100ms'\n\
                  [stream.main]\nsink = 'stdout'";
    std::fs::write(platform.folder.file("postbox.toml"), config).unwrap();
    // The file lists two tenants, despite a byte order mark, a comment, CRLF, a blank line, padding and a duplicate.
    std::fs::write(platform.folder.file("names"), "\u{feff}# tenants\r\na\r\n\r\n  B's \r\na").unwrap();

    platform.folder.ok(&["migrate"]);
    platform.publish("a", 1);
    platform.publish("B's", 1);
    let relay = platform.folder.relay(&[]);
    assert_eq!(delivered(&relay, 2), "B's:1 a:1");

    std::fs::remove_file(platform.folder.file("names")).unwrap();
    relay.stderr.wait_for("tenants.file: cannot read");
    platform.publish("a", 2);
    assert_eq!(delivered(&relay, 3), "B's:1 a:1 a:2");
    relay.stop();
}

#[test]
fn an_event_store_can_be_in_each_schema() {
    let platform = Platform::new(Layout::Schemas);
    platform
        .configure("", "[source]\ntype = 'event_store'\nevent_store = { name = '{tenant}.event', position = 'id' }");
    for tenant in ["a", "b.c"] {
        let columns = "id bigserial PRIMARY KEY, aggregate_type text, aggregate_id text, event_type text, payload json";
        platform.sql(&format!("CREATE SCHEMA \"{tenant}\"; CREATE TABLE \"{tenant}\".event ({columns})"));
    }
    platform.add(&["a", "b.c"]);
    let relay = platform.folder.relay(&[]);

    let append =
        |tenant| platform.sql_of(tenant, "INSERT INTO SCHEMA.event VALUES (DEFAULT, 'order', '42', 'placed', '1')");
    append("a");
    append("b.c");
    assert_eq!(delivered(&relay, 2), "a:1 b.c:1");

    // Once the tenant's turn has ended, only a probe can find its next event.
    until("a is idle", || platform.folder.json(&["status", "--tenant", "a", "--json"])[0]["owner"].is_null());
    append("a");
    assert_eq!(delivered(&relay, 3), "a:1 a:1 b.c:1");
    relay.stop();
}

/// On MySQL, a schema is a database. If `source.schema` applied to the tenants, they would all share one outbox.
#[cfg(feature = "server-tests")]
#[test]
fn mysql_tenants_do_not_share_the_default_schema() {
    let platform = Platform::new(Layout::MySql);
    let main = &platform.site.database;
    let config = format!("source.schema = '{main}'\ntenants.query = 'SELECT name FROM tenant'");
    std::fs::write(platform.folder.file("postbox.toml"), config).unwrap();
    platform.list("a");
    platform.list("b");

    platform.folder.ok(&["migrate"]);
    platform.folder.ok(&["publish", "order", "42", "placed", "1", "--tenant", "a"]);

    let events = |tenant| platform.sql_of(tenant, "SELECT count(*) FROM SCHEMA.outbox");
    assert_eq!([events("a"), events("b")], ["1", "0"]);
}

#[test]
fn a_tenant_with_an_older_outbox_waits_for_setup() {
    let platform = Platform::new(Layout::Schemas);
    platform.add(&["current"]);
    platform.sql(&released_script("older"));
    platform.list("older");
    platform.publish("older", 1);

    let relay = platform.folder.relay(&[]);
    relay.stderr.wait_for(OUTDATED);
    platform.publish("current", 2);
    assert_eq!(delivered(&relay, 1), "current:2");

    platform.folder.ok(&["setup"]);
    assert_eq!(delivered(&relay, 2), "current:2 older:1");
    relay.stop();
}
