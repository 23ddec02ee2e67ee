//! Changes that others make to the table, and rows that the relay cannot read or mark. None may skip an event silently.
//!
//! The relay reads an application's own table, and marks a sent row in a column such as `published_at`. A held row is one
//! that it has set aside, such as a dead one. `a1` names a row with the aggregate `a` and the payload 1. `names(relay, n)`
//! waits for n printed events, and lists them that way. `install` takes further TOML keys for the source and for the
//! stream. `check` asserts the exit code of `postbox check` (3 for a problem) and words in its output.

use super::{Shop, names};
use crate::support::harness::Folder;
use postbox_testkit::services::{PgVersion, Postgres};

on_both_servers! {
    no_event_is_lost_with_a_connection.with_own_mysql_user()
    a_dropped_column_stops_the_stream
    only_unreadable_rows_become_dead.with_short_lease() // a retry is noticed at a renewal
    a_marker_without_effect_stops_the_stream
    a_held_row_can_be_removed_by_hand.with_short_lease() // the relay reloads held rows at a renewal
    progress_is_never_applied_to_another_table_or_stream
}

fn no_event_is_lost_with_a_connection(shop: &Shop) {
    shop.install("", "");
    let relay = shop.folder.leading_relay();

    for n in 1..=3 {
        shop.insert(&format!("a{n}"));
        shop.wait_for_sql("SELECT count(published_at) FROM outbox", &n.to_string());

        if shop.is_mysql {
            crate::relay::logins::kill_sessions(&shop.database);
        } else {
            let others = "FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()";
            shop.sql(&format!("SELECT pg_terminate_backend(pid) {others}"));
        }
        // The relay acquires the lease once at its start, and once more after each kill.
        relay.stderr.wait_until(|lines| lines.iter().filter(|line| line.contains("lease acquired")).count() > n);
    }

    assert_eq!(names(&relay, 3), "a1 a2 a3");
    relay.stop();
}

fn a_dropped_column_stops_the_stream(shop: &Shop) {
    shop.install("", "");
    let relay = shop.folder.leading_relay();
    shop.insert("a1");
    assert_eq!(names(&relay, 1), "a1");
    shop.wait_for_status("pending", 0);

    shop.sql("ALTER TABLE outbox RENAME COLUMN aggregate_id TO owner_id");
    shop.sql("INSERT INTO outbox (aggregate_type, owner_id, event_type, payload) VALUES ('order', 'a', 'placed', '2')");
    relay.stderr.wait_for("the column for aggregate_id was dropped or renamed");
    shop.check(3, &["the column for aggregate_id was dropped or renamed"]);

    // The relay detects columns by their usual names. `entity_id` is one for the aggregate's id, and `owner_id` is not.
    shop.sql("ALTER TABLE outbox RENAME COLUMN owner_id TO entity_id");
    assert_eq!(names(&relay, 2), "a1 a2", "another usual name continues the stream");
    relay.stop();
}

fn only_unreadable_rows_become_dead(shop: &Shop) {
    // This expression fails only for the type `secret`: on MySQL with a subquery of two rows, on PostgreSQL with a cast.
    // PostgreSQL's error quotes the value, which must not reach `last_error`.
    let parsed = if shop.is_mysql {
        "(SELECT 1 UNION SELECT 2 WHERE event_type = 'secret')"
    } else {
        "(CASE WHEN event_type = 'secret' THEN event_type ELSE '1' END)::int"
    };
    shop.install(&format!("schema_version = \"{parsed}\""), "event_bytes_max = '1KB'");
    shop.insert("a1 b1 c1 d1 e1 a2");
    shop.sql(
        "UPDATE outbox SET aggregate_type = NULL WHERE id = 2;
         UPDATE outbox SET event_type = 'secret' WHERE id = 3;
         UPDATE outbox SET headers = '[1]' WHERE id = 5",
    );
    shop.sql(&format!("UPDATE outbox SET payload = '\"{}\"' WHERE id = 4", "x".repeat(2_000)));

    let relay = shop.folder.leading_relay();
    assert_eq!(names(&relay, 2), "a1 a2");
    shop.wait_for_status("dead", 4);

    let reasons = [(2, "aggregate_type is NULL"), (3, "cannot convert"), (4, "event_bytes_max"), (5, "a JSON object")];
    for (id, reason) in reasons {
        let error = shop.sql(&format!("SELECT last_error FROM outbox WHERE id = {id} AND published_at IS NULL"));
        assert!(error.contains(reason) && !error.contains("secret"), "{id}: {error}");
        assert_eq!(shop.state(&id.to_string()), "dead");
    }

    shop.sql("UPDATE outbox SET aggregate_type = 'order', event_type = 'placed', headers = NULL, payload = '1'");
    shop.folder.ok(&["events", "retry", "--state", "dead", "--yes"]);
    assert_eq!(names(&relay, 6), "a1 a2 b1 c1 d1 e1");
    shop.wait_for_sql("SELECT count(published_at) FROM outbox", "6");
    relay.stop();
}

fn a_marker_without_effect_stops_the_stream(shop: &Shop) {
    // `done_set` replaces the assignment that marks a row. This one leaves `published_at` NULL, so the row stays pending.
    shop.install("done_set = 'attempt_count = 1'", "");
    let relay = shop.folder.leading_relay();
    shop.insert("a1");
    relay.stderr.wait_for("is still pending after it is marked");

    let stdout = relay.stdout.clone();
    relay.stop();
    assert_eq!(stdout.all().len(), 1, "the row must not be sent again and again");

    let refused = shop.folder.run_relay(&[]);
    refused.failed_with(1, &["is still pending after it is marked"]);
    assert_eq!(refused.stdout, "");
}

/// Teams are used to skipping a poison row by marking or deleting it.
fn a_held_row_can_be_removed_by_hand(shop: &Shop) {
    shop.install("", "dead = 'block'");
    shop.insert("a1 a2 a3 b1 b2");
    // Without a type, `a1` and `b1` become dead. The other three events wait behind them.
    shop.sql("UPDATE outbox SET event_type = NULL WHERE id IN (1, 4)");
    let relay = shop.folder.leading_relay();
    shop.wait_for_status("waiting", 3);

    shop.sql("DELETE FROM outbox WHERE id IN (1, 2)");
    assert_eq!(names(&relay, 1), "a3");

    shop.sql("UPDATE outbox SET published_at = now() WHERE id = 4");
    assert_eq!(names(&relay, 2), "a3 b2");
    relay.stderr.wait_for("another process deleted or marked the rows of held events");
    shop.wait_for_status("waiting", 0);
    assert_eq!(["1", "2", "4"].map(|id| shop.state(id)), ["discarded"; 3]);

    // They also resend a row by clearing its marker.
    shop.sql("UPDATE outbox SET published_at = NULL WHERE id = 5");
    assert_eq!(names(&relay, 3), "a3 b2 b2");
    relay.stop();
}

fn progress_is_never_applied_to_another_table_or_stream(shop: &Shop) {
    shop.install("", "");
    // The first run stores which table the stream `main` reads.
    shop.folder.leading_relay().stop();

    shop.sql("CREATE TABLE other (id serial PRIMARY KEY, payload text, sent boolean)");
    shop.configure("name = 'other'", "");
    shop.check(3, &["its progress does not apply to"]);
    shop.folder.run_relay(&[]).failed_with(1, &["its progress does not apply to", "other"]);

    // Two streams with the same done marker would take rows from each other, so the old one must be retired first.
    shop.write_config("source.type = 'table'\nsource.table.name = 'outbox'\nstream.renamed.sink = 'stdout'");
    shop.folder.run_relay(&[]).failed_with(1, &["postbox retire main"]);

    shop.folder.ok(&["retire", "main", "--yes"]);
    shop.insert("a1");
    assert_eq!(shop.relay_once(1).len(), 1);
}

#[test]
fn the_printed_grants_suffice_and_hidden_rows_are_an_error() {
    for (kind, role) in [("table", "table_relay"), ("event_store", "event_store_relay")] {
        let shop = Shop::postgres();
        shop.install("", "");
        shop.write_config(&format!(
            "source.type = '{kind}'\nsource.{kind}.name = 'outbox'\nstream.main.sink = 'stdout'"
        ));

        shop.sql(&format!("CREATE ROLE {role} LOGIN"));
        let url = Postgres::shared(PgVersion::installed()).url(&shop.database);
        let folder = Folder::with_config(&std::fs::read_to_string(shop.folder.file("postbox.toml")).unwrap());
        let relay = Shop { folder: folder.env("DATABASE_URL", &url.replace("postgres@", &format!("{role}@"))), ..shop };
        relay.check(3, &["permission denied", "--roles"]);

        relay.sql(&relay.folder.ok(&["migrate", "--print", "--roles", role]).stdout);
        relay.insert("a1");
        relay.check(0, &["privileges"]);
        assert_eq!(relay.relay_once(1).len(), 1);

        // The policy hides the rows of other aggregates from the relay's role, which would skip them without noticing.
        relay.sql(
            "ALTER TABLE outbox ENABLE ROW LEVEL SECURITY; CREATE POLICY only_a ON outbox USING (aggregate_id = 'a')",
        );
        relay.check(3, &["row-level security", "BYPASSRLS"]);
        relay.folder.run_relay(&[]).failed_with(1, &["row-level security"]);
    }
}
