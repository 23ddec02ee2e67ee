//! Changes that others make to the table, and rows that the relay cannot read or mark. None may skip an event silently.
//!
//! The relay reads an application's own table, and marks a sent row in a column such as `published_at`. A held row is one
//! that it has set aside, such as a dead one. `a1` names a row with the aggregate `a` and the payload 1. `names(relay, n)`
//! waits for n printed events, and lists them that way. `install` takes further TOML keys for the source and for the
//! stream. `check` asserts the exit code of `postbox check` (3 for a problem) and words in its output.

use super::{TableSite, names};
use crate::support::harness::Folder;
use crate::support::site::Server;

on_both_servers! {
    no_event_is_lost_with_a_connection.with_own_mysql_user()
    a_dropped_column_stops_the_stream
    only_unreadable_rows_become_dead.with_short_lease() // a retry is noticed at a renewal
    a_marker_without_effect_stops_the_stream
    a_held_row_can_be_removed_by_hand.with_short_lease() // the relay reloads held rows at a renewal
    progress_is_never_applied_to_another_table_or_stream
}

fn no_event_is_lost_with_a_connection(site: &TableSite) {
    site.install("", "");
    let relay = site.folder.leading_relay();

    for n in 1..=3 {
        site.insert(&format!("a{n}"));
        site.wait_for_sql("SELECT count(published_at) FROM outbox", &n.to_string());

        if site.server.is_mysql() {
            crate::relay::logins::kill_sessions(&site.database);
        } else {
            let others = "FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()";
            site.sql(&format!("SELECT pg_terminate_backend(pid) {others}"));
        }
        // The relay acquires the lease once at its start, and once more after each kill.
        relay.stderr.wait_until(|lines| lines.iter().filter(|line| line.contains("lease acquired")).count() > n);
    }

    assert_eq!(names(&relay, 3), "a1 a2 a3");
    relay.stop();
}

fn a_dropped_column_stops_the_stream(site: &TableSite) {
    site.install("", "");
    let relay = site.folder.leading_relay();
    site.insert("a1");
    assert_eq!(names(&relay, 1), "a1");
    site.wait_for_status("pending", 0);

    site.sql("ALTER TABLE outbox RENAME COLUMN aggregate_id TO owner_id");
    site.sql("INSERT INTO outbox (aggregate_type, owner_id, event_type, payload) VALUES ('order', 'a', 'placed', '2')");
    relay.stderr.wait_for("the column for aggregate_id was dropped or renamed");
    site.folder.check(3, &["the column for aggregate_id was dropped or renamed"]);

    // The relay detects columns by their usual names. `entity_id` is one for the aggregate's id, and `owner_id` is not.
    site.sql("ALTER TABLE outbox RENAME COLUMN owner_id TO entity_id");
    assert_eq!(names(&relay, 2), "a1 a2", "another usual name continues the stream");
    relay.stop();
}

fn only_unreadable_rows_become_dead(site: &TableSite) {
    // This expression fails only for the type `secret`: on MySQL with a subquery of two rows, on PostgreSQL with a cast.
    // PostgreSQL's error quotes the value, which must not reach `last_error`.
    let parsed = if site.server.is_mysql() {
        "(SELECT 1 UNION SELECT 2 WHERE event_type = 'secret')"
    } else {
        "(CASE WHEN event_type = 'secret' THEN event_type ELSE '1' END)::int"
    };
    site.install(&format!("schema_version = \"{parsed}\""), "event_bytes_max = '1KB'");
    site.insert("a1 b1 c1 d1 e1 a2");
    site.sql(
        "UPDATE outbox SET aggregate_type = NULL WHERE id = 2;
         UPDATE outbox SET event_type = 'secret' WHERE id = 3;
         UPDATE outbox SET headers = '[1]' WHERE id = 5",
    );
    site.sql(&format!("UPDATE outbox SET payload = '\"{}\"' WHERE id = 4", "x".repeat(2_000)));

    let relay = site.folder.leading_relay();
    assert_eq!(names(&relay, 2), "a1 a2");
    site.wait_for_status("dead", 4);

    let reasons = [(2, "aggregate_type is NULL"), (3, "cannot convert"), (4, "event_bytes_max"), (5, "a JSON object")];
    for (id, reason) in reasons {
        let error = site.sql(&format!("SELECT last_error FROM outbox WHERE id = {id} AND published_at IS NULL"));
        assert!(error.contains(reason) && !error.contains("secret"), "{id}: {error}");
        assert_eq!(site.state(&id.to_string()), "dead");
    }

    site.sql("UPDATE outbox SET aggregate_type = 'order', event_type = 'placed', headers = NULL, payload = '1'");
    site.folder.ok(&["events", "retry", "--state", "dead", "--yes"]);
    assert_eq!(names(&relay, 6), "a1 a2 b1 c1 d1 e1");
    site.wait_for_sql("SELECT count(published_at) FROM outbox", "6");
    relay.stop();
}

fn a_marker_without_effect_stops_the_stream(site: &TableSite) {
    // `done_set` replaces the assignment that marks a row. This one leaves `published_at` NULL, so the row stays pending.
    site.install("done_set = 'attempt_count = 1'", "");
    let relay = site.folder.leading_relay();
    site.insert("a1");
    relay.stderr.wait_for("is still pending after it is marked");

    let stdout = relay.stdout.clone();
    relay.stop();
    assert_eq!(stdout.all().len(), 1, "the row must not be sent again and again");

    let refused = site.folder.run_relay(&[]);
    refused.failed_with(1, &["is still pending after it is marked"]);
    assert_eq!(refused.stdout, "");
}

/// Teams are used to skipping a poison row by marking or deleting it.
fn a_held_row_can_be_removed_by_hand(site: &TableSite) {
    site.install("", "dead = 'block'");
    site.insert("a1 a2 a3 b1 b2");
    // Without a type, `a1` and `b1` become dead. The other three events wait behind them.
    site.sql("UPDATE outbox SET event_type = NULL WHERE id IN (1, 4)");
    let relay = site.folder.leading_relay();
    site.wait_for_status("waiting", 3);

    site.sql("DELETE FROM outbox WHERE id IN (1, 2)");
    assert_eq!(names(&relay, 1), "a3");

    site.sql("UPDATE outbox SET published_at = now() WHERE id = 4");
    assert_eq!(names(&relay, 2), "a3 b2");
    relay.stderr.wait_for("another process deleted or marked the rows of held events");
    site.wait_for_status("waiting", 0);
    assert_eq!(["1", "2", "4"].map(|id| site.state(id)), ["discarded"; 3]);

    // They also resend a row by clearing its marker.
    site.sql("UPDATE outbox SET published_at = NULL WHERE id = 5");
    assert_eq!(names(&relay, 3), "a3 b2 b2");
    relay.stop();
}

fn progress_is_never_applied_to_another_table_or_stream(site: &TableSite) {
    site.install("", "");
    // The first run stores which table the stream `main` reads.
    site.folder.leading_relay().stop();

    site.sql("CREATE TABLE other (id serial PRIMARY KEY, payload text, sent boolean)");
    site.configure("name = 'other'", "");
    site.folder.check(3, &["its progress does not apply to"]);
    site.folder.run_relay(&[]).failed_with(1, &["its progress does not apply to", "other"]);

    // Two streams with the same done marker would take rows from each other, so the old one must be retired first.
    site.write_config("source.type = 'table'\nsource.table.name = 'outbox'\nstream.renamed.sink = 'stdout'");
    site.folder.run_relay(&[]).failed_with(1, &["postbox retire main"]);

    site.folder.ok(&["retire", "main", "--yes"]);
    site.insert("a1");
    assert_eq!(site.relay_once(1).len(), 1);
}

#[test]
fn the_printed_grants_suffice_and_hidden_rows_are_an_error() {
    for (kind, role) in [("table", "table_relay"), ("event_store", "event_store_relay")] {
        let site = TableSite::new(Server::Postgres);
        site.install("", "");
        site.write_config(&format!(
            "source.type = '{kind}'\nsource.{kind}.name = 'outbox'\nstream.main.sink = 'stdout'"
        ));

        site.sql(&format!("CREATE ROLE {role} LOGIN"));
        let url = site.url.replace("postgres@", &format!("{role}@"));
        let config = std::fs::read_to_string(site.folder.file("postbox.toml")).unwrap();
        let mut relay = site;
        relay.folder = Folder::with_config(&config).env("DATABASE_URL", &url);
        relay.folder.check(3, &["permission denied", "--roles"]);

        relay.sql(&relay.folder.ok(&["migrate", "--print", "--roles", role]).stdout);
        relay.insert("a1");
        relay.folder.check(0, &["privileges"]);
        assert_eq!(relay.relay_once(1).len(), 1);

        // The policy hides the rows of other aggregates from the relay's role, which would skip them without noticing.
        relay.sql(
            "ALTER TABLE outbox ENABLE ROW LEVEL SECURITY; CREATE POLICY only_a ON outbox USING (aggregate_id = 'a')",
        );
        relay.folder.check(3, &["row-level security", "BYPASSRLS"]);
        relay.folder.run_relay(&[]).failed_with(1, &["row-level security"]);
    }
}
