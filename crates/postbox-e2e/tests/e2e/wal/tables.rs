//! One stream that reads several tables, and one that replaces a slot of another plugin.
//!
//! The relay reads an outbox table's inserts from a PostgreSQL replication slot. `postbox recover` restarts a stream whose
//! slot has missed events, and sends the rows that remain. Event ids are derived from numbered keys, so a reused key would
//! look like a duplicate. `postbox rebase` gives the new rows other ids.
//!
//! `a1` names a row with the aggregate `a` and the payload 1. `expect` asserts that the relay has printed exactly the given
//! events, followed by a marker `z0` that it publishes. `Consumer` runs a relay, and asserts the number of events, and that
//! each keeps an id of its own.

use super::{OUTBOX, WalSite, insert};
use crate::monitoring::not_ready;
use crate::table::restores::{Consumer, shell};
use crate::table::{messages, names};

const TABLES: &str = "other_tables = ['billing']";

fn insert_billing(names: &str) -> String {
    insert(names).replace("INTO outbox", "INTO billing")
}

/// The second table has numbered keys, and its columns in another order.
fn with_two_tables() -> WalSite {
    let site = WalSite::new();
    site.sql("CREATE TABLE billing (payload text, type text, aggregateid text, aggregatetype text, id bigserial PRIMARY KEY)");
    site.install(TABLES, "");
    site
}

#[test]
fn the_rows_of_all_tables_arrive_in_commit_order() {
    let site = with_two_tables().with_short_lease(); // a replay is noticed at a renewal
    site.sql(&format!("{}; {}", insert_billing("b1"), insert("a1")));
    // `check` asserts the exit code of `postbox check`, and phrases in its output.
    site.folder.check(0, &["table public.billing: its inserts", "would send 1 row of public.billing"]);

    let relay = site.folder.leading_relay();
    site.sql(&format!("{}; {}; {}", insert_billing("c1"), insert("c2"), insert_billing("c3")));
    // `a1` and `b1` predate the slot, so they are read table by table. Only the later rows come from the WAL.
    assert_eq!(names(&relay, 5), "a1 b1 c1 c2 c3");

    site.sql(&format!("ALTER TABLE billing ADD note text; {}", insert_billing("c4")));
    site.expect(&relay, "a1 b1 c1 c2 c3 c4");

    site.folder.ok(&["events", "replay", "--aggregate", "order/b", "--yes"]);
    let all = messages(&relay, 8);
    // The replay of `b1` follows the six events and the marker, and has its original id.
    assert_eq!(all[7]["id"], all[1]["id"]);
}

#[test]
fn a_dead_row_is_mapped_again_as_one_of_its_table() {
    let site = with_two_tables().with_short_lease();
    let relay = site.folder.leading_relay();
    // The row has no aggregate type, so it is dead until the mapping below supplies a constant one.
    site.sql("INSERT INTO billing (payload, type, aggregateid) VALUES ('1', 'billed', 'b')");
    site.wait_for_status("dead", 1);
    let id = site.folder.json(&["events", "list", "--state", "dead", "--json"])[0]["event_id"].take();
    relay.stop();

    site.configure(&format!("{TABLES}\naggregate_type = \"'order'\""), "");
    site.folder.ok(&["events", "retry", id.as_str().unwrap(), "--yes"]);
    assert_eq!(messages(&site.folder.leading_relay(), 1)[0]["id"], id);
}

#[test]
fn every_table_must_stay_in_the_publication() {
    let site = with_two_tables();
    site.folder.leading_relay().stop();

    site.sql(&format!("ALTER PUBLICATION postbox_outbox DROP TABLE billing; {}", insert_billing("b1")));
    site.sql("ALTER PUBLICATION postbox_outbox ADD TABLE billing");
    let relay = site.folder.relay(&[]);
    relay.stderr.wait_for("postbox recover main");

    site.folder.ok(&["recover", "main", "--yes"]);
    assert_eq!(names(&relay, 1), "b1");
}

#[test]
fn the_keys_of_a_second_table_cannot_start_over_unnoticed() {
    let site = with_two_tables();
    let before = site.folder.leading_relay();
    site.sql(&insert_billing("a1"));
    let old_id = messages(&before, 1)[0]["id"].clone();

    site.sql(&format!("TRUNCATE billing RESTART IDENTITY; {}", insert_billing("b1")));
    not_ready(&before, "database", &["public.billing", "postbox rebase"]);
    before.stop();

    site.folder.ok(&["rebase", "--yes"]);
    let line = site.folder.leading_relay().stdout.wait_for("\"b\"");
    assert_ne!(line.parse::<serde_json::Value>().unwrap()["id"], old_id);
}

#[test]
fn a_restored_database_keeps_the_ids_of_its_rows_and_reuses_none() {
    let site = with_two_tables();
    let mut consumer = Consumer::default();
    site.sql(&insert_billing("a1"));
    consumer.receive(&site.folder, 1);
    site.sql(&insert_billing("a2"));

    let copy = WalSite::new();
    // The restored tables must not get the same OIDs as the originals by coincidence.
    copy.sql("CREATE TABLE shifts_the_object_ids ()");
    copy.configure(TABLES, "");
    let restore = format!("pg_dump '{}' | psql -qXv ON_ERROR_STOP=1 \"$DATABASE_URL\"", site.url);
    shell(&copy.folder, &restore);
    site.sql(&insert_billing("b1"));
    consumer.receive(&site.folder, 2);

    copy.sql(&insert_billing("c1"));
    // A dump has no replication slot, so the copy needs a recovery, which sends `a1`, `a2` and `c1`.
    copy.folder.check(3, &["postbox recover"]);
    copy.folder.ok(&["recover", "main", "--yes"]);
    consumer.receive(&copy.folder, 3);
    consumer.replay(&copy.folder, 3);
}

#[test]
fn a_rebase_leaves_the_ids_of_the_other_table() {
    let site = with_two_tables();
    let mut consumer = Consumer::default();
    // With a numbered key, the first table has derived ids too.
    site.sql("ALTER TABLE outbox DROP id, ADD id serial PRIMARY KEY");
    site.sql(&format!("{}; {}", insert("a1"), insert_billing("b1")));
    consumer.receive(&site.folder, 2);

    site.sql(&format!("TRUNCATE billing RESTART IDENTITY; {}", insert_billing("c1")));
    site.folder.ok(&["rebase", "--yes"]);
    consumer.receive(&site.folder, 2); // from the WAL, and again from the table
    consumer.replay(&site.folder, 2);
}

#[test]
fn tables_must_be_distinct_and_share_their_mapping() {
    let site = with_two_tables();
    site.configure("other_tables = ['public.outbox']", "");
    site.folder.check(3, &["shares rows with a table that is listed before it"]);

    site.sql("ALTER TABLE billing ADD headers jsonb");
    site.configure(TABLES, "");
    site.folder.check(3, &["headers is no column in table public.outbox, but headers in table public.billing"]);
}

/// The old reader is played by SQL calls on a slot of the plugin `test_decoding`.
#[test]
fn a_slot_of_another_plugin_is_replaced_only_after_an_overlap() {
    let site = WalSite::new();
    let read_old_slot = || site.value("SELECT count(*) FROM pg_logical_slot_get_changes('old', NULL, NULL)");
    site.sql(OUTBOX);
    site.configure("slot = 'new'\nreplaces_slot = 'old'", "");
    site.folder.ok(&["migrate"]);
    site.refused(&["slot old does not exist"]);

    site.sql("SELECT pg_create_logical_replication_slot('old', 'test_decoding')");
    site.publish("a1");
    site.refused(&["pg_create_logical_replication_slot('new', 'pgoutput')"]);

    site.sql("SELECT pg_create_logical_replication_slot('new', 'pgoutput')");
    site.publish("a2");
    site.refused(&["has not reached the start of slot new"]);

    read_old_slot();
    site.publish("a3");
    // `a1` precedes the new slot, so only the old reader has it. `a2` is in the overlap, and both have it.
    site.expect(&site.folder.leading_relay(), "a2 a3");
    site.folder.check(0, &["pg_drop_replication_slot('old')"]);
}
