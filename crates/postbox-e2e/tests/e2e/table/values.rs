//! Values, types and constraints that could make an event arrive altered, or hold up others.
//!
//! The relay reads an application's own table, and marks a sent row in a column such as `published_at`. `a1` names a row
//! with the aggregate `a` and the payload 1. `names(relay, n)` waits for n printed events, and lists them that way.
//! `install` takes further TOML keys for the source and for the stream.

use super::{TableSite, messages, names};
use crate::support::harness::until;
use crate::support::site::Server;
use serde_json::json;

on_both_servers! {
    a_row_that_cannot_be_marked_holds_only_its_aggregate
    an_offset_from_utc_has_its_usual_sign
    a_zero_time_is_not_a_publication
    a_rows_headers_do_not_replace_ours
    headers_that_differ_only_in_case_are_both_sent
}

#[test]
fn a_payload_that_becomes_binary_is_sent_as_its_bytes() {
    let site = TableSite::new(Server::Postgres);
    site.install("", "");
    site.sql("CREATE DOMAIN bytes AS bytea; CREATE DOMAIN more_bytes AS bytes");
    let relay = site.folder.leading_relay();

    // The column changes under a running relay, first to `bytea` and then to a nested domain over it. Read as text, the
    // payload would arrive as `\x7b7d`.
    for (n, change) in ["bytea USING convert_to(payload::text, 'UTF8')", "more_bytes"].into_iter().enumerate() {
        site.sql(&format!("ALTER TABLE outbox ALTER payload TYPE {change}"));
        site.sql(
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', 'a', 'e', '{}')",
        );
        assert_eq!(messages(&relay, n + 1)[n]["payload"], json!({}));
        site.wait_for_status("pending", 0);
    }
}

/// For the unclosed JSON of the first row, `json_extract` can return NULL, which must not pass for an absent payload.
#[test]
fn broken_json_in_a_mysql_expression_is_dead_and_no_tombstone() {
    let site = TableSite::new(Server::MySql);
    site.install("payload = \"json_extract(envelope, '$.data')\"", "");
    site.sql(
        "ALTER TABLE outbox ADD envelope text;
         INSERT INTO outbox (aggregate_type, aggregate_id, event_type, envelope)
         VALUES ('order', 'a', 'e', '{\"data\": 1'), ('order', 'b', 'e', '{\"data\": 2}')",
    );

    let relay = site.folder.leading_relay();
    site.wait_for_status("dead", 1);
    assert_eq!(names(&relay, 1), "b2");
}

fn a_row_that_cannot_be_marked_holds_only_its_aggregate(site: &TableSite) {
    site.install("", "");
    site.insert("a1 b1 a2 c1 b2");
    // The first row becomes `a7`, so that a constraint can single it out. With `NOT VALID`, PostgreSQL accepts the existing
    // row but refuses each update of it. MySQL checks existing rows, so its constraint must allow the unmarked one.
    site.sql("UPDATE outbox SET payload = '7' WHERE id = 1");
    let forbid_marking = if site.server.is_mysql() {
        "ALTER TABLE outbox ADD CONSTRAINT fresh CHECK (CAST(payload AS char) <> '7' OR published_at IS NULL)"
    } else {
        "ALTER TABLE outbox ADD CONSTRAINT fresh CHECK (payload <> '7') NOT VALID"
    };
    site.sql(forbid_marking);

    let relay = site.folder.leading_relay();
    assert_eq!(names(&relay, 3), "b1 c1 b2");
    site.wait_for_status("waiting", 1);
    let status = site.folder.ok(&["status"]).stdout;
    assert!(status.contains("with id = 1 cannot be marked") && status.contains("fresh"), "{status}");

    site.sql("ALTER TABLE outbox DROP CONSTRAINT fresh");
    assert_eq!(names(&relay, 5), "b1 c1 b2 a7 a2");
}

/// `UTC-5` means five hours behind UTC, although the POSIX notation that PostgreSQL follows reads it as five hours ahead.
fn an_offset_from_utc_has_its_usual_sign(site: &TableSite) {
    let column = if site.server.is_mysql() { "datetime" } else { "timestamp" };
    let utc = if site.server.is_mysql() { "utc_timestamp()" } else { "(now() AT TIME ZONE 'UTC')" };
    site.install("time_zone = 'UTC-5'", "");
    site.sql(&format!("ALTER TABLE outbox ADD available_at {column} NULL"));
    site.insert("a1 b1");

    // Five hours behind UTC, the first time is in an hour, and the second was an hour ago.
    site.sql(&format!("UPDATE outbox SET available_at = {utc} - INTERVAL '4' HOUR WHERE id = 1"));
    site.sql(&format!("UPDATE outbox SET available_at = {utc} - INTERVAL '6' HOUR WHERE id = 2"));

    let relay = site.folder.leading_relay();
    site.wait_for_status("delayed", 1);
    assert_eq!(names(&relay, 1), "b1");
}

/// Go writes `0001-01-01` for an unset time, so such a row may never have been sent. `postbox check` warns and suggests a
/// `pending` condition, but exits with 0. Retention must keep the row.
fn a_zero_time_is_not_a_publication(site: &TableSite) {
    site.install("delete_after = '1h'", "");
    site.insert("a1 b1");
    site.sql("UPDATE outbox SET published_at = '0001-01-01' WHERE id = 1");
    site.sql("UPDATE outbox SET published_at = '2020-01-01' WHERE id = 2");
    site.folder.check(0, &["zero time in published_at", "pending ="]);

    let _relay = site.folder.leading_relay();
    until("retention has run", || site.sql("SELECT count(*) FROM outbox WHERE id = 2") == "0");
    assert_eq!(site.sql("SELECT count(*) FROM outbox"), "1");
}

fn a_rows_headers_do_not_replace_ours(site: &TableSite) {
    site.install("", "");
    site.insert("a1");
    let row_headers = json!({
        "Event-Id": "cause", "event_type": "Placed", "aggregate_type": "order", "replay": true, "outbox_id": 9, "ce_id": "x",
    });
    site.sql(&format!("UPDATE outbox SET headers = '{row_headers}'"));

    let message = site.relay_once(1).remove(0);
    // A header that collides with ours, ignoring case and `-` for `_`, gets the prefix `row_`. It is omitted if its value
    // is the same, as for `aggregate_type`. `replay` is always renamed. `ce_id` stays, because this envelope lacks it.
    let expected = json!({
        "event_id": message["id"], "event_type": "order.placed", "aggregate_type": "order", "outbox_id": "1", "ce_id": "x",
        "row_Event-Id": "cause", "row_event_type": "Placed", "row_replay": "true", "row_outbox_id": "9",
    });
    assert_eq!(message["headers"], expected);
}

fn headers_that_differ_only_in_case_are_both_sent(site: &TableSite) {
    site.install("", "");
    site.insert("a1");
    site.sql(r#"UPDATE outbox SET headers = '{"A": "2", "a": "1"}'"#);

    let message = site.relay_once(1).remove(0);
    assert_eq!(message["headers"]["A"], "2");
    assert_eq!(message["headers"]["a"], "1");
}
