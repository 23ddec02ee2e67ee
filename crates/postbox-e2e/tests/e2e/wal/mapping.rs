//! What the source reads, and how it maps rows and messages.
//!
//! The relay reads an outbox table's inserts from a PostgreSQL replication slot. `a1` names a row with the aggregate `a`
//! and the payload 1. `publish` inserts and deletes rows, so that only the WAL has them. `expect` asserts that the relay
//! has printed exactly the given events, followed by a marker `z0` that it publishes. `install` takes further TOML keys for
//! the source and for the stream. `check` asserts the exit code of `postbox check` (3 for a problem) and words in its
//! output.

use super::{OUTBOX, WalSite, insert};
use crate::table::{messages, names};
use postbox_testkit::services::PgVersion;
use serde_json::json;

#[test]
fn existing_rows_come_first_and_then_commit_order() {
    for version in PgVersion::SUPPORTED.into_iter().filter(PgVersion::is_in_tier) {
        let site = WalSite::on(version, "max_slot_wal_keep_size=1GB");
        site.install("", "");
        site.sql(&insert("a1 a2"));
        site.sql(&insert("a3"));
        site.folder.check(0, &["aggregate_id = aggregateid", "commit order", "the relay will create it", "key: a"]);

        let relay = site.folder.leading_relay();
        // `a5` is inserted before `a4`, but commits after it. The payload 9 marks the changes that must not be sent.
        site.sql(&format!("BEGIN; {}; PREPARE TRANSACTION 'late'", insert("a5")));
        site.sql(&format!("BEGIN; {}; ROLLBACK", insert("a9")));
        site.sql(&format!("BEGIN; {}; SAVEPOINT s; {}; ROLLBACK TO s; COMMIT", insert("a4"), insert("a9")));
        site.sql("COMMIT PREPARED 'late'");
        site.sql("UPDATE outbox SET payload = '9'");
        site.publish("a6");

        site.expect(&relay, "a1 a2 a3 a4 a5 a6");
        site.folder.check(0, &["intact"]);
        relay.stop();

        site.publish("a7");
        site.expect(&site.folder.leading_relay(), "a7");
    }
}

#[test]
fn existing_rows_are_copied_within_events_max() {
    let site = WalSite::new();
    site.install("", "[relay]\nevents_max = 20");
    site.sql("INSERT INTO outbox SELECT gen_random_uuid(), 'order', n, 'placed', '1' FROM generate_series(1, 200) n");
    // The relay copies existing rows into `wal_event`. The trigger records how many rows each statement inserts.
    site.sql(
        "CREATE TABLE pages (size bigint);
         CREATE FUNCTION count_page() RETURNS trigger LANGUAGE plpgsql
           AS 'BEGIN INSERT INTO public.pages SELECT count(*) FROM page; RETURN NULL; END';
         CREATE TRIGGER count_page AFTER INSERT ON postbox.wal_event
           REFERENCING NEW TABLE AS page EXECUTE FUNCTION count_page()",
    );

    messages(&site.folder.leading_relay(), 200);

    assert_eq!(site.value("SELECT max(size) FROM pages"), "20");
}

#[test]
fn begin_and_pending_select_the_existing_rows() {
    let site = WalSite::new();
    site.install(
        "pending = \"aggregateid = 'a'\"",
        "sink = 'stdout'\n[stream.new]\nsink = 'stdout'\nbegin = 'now'\nroutes = [{ topic = 'new' }]",
    );
    site.sql(&insert("a1 b1"));

    let relay = site.folder.relay(&[]);
    relay.stderr.wait_until(|lines| lines.iter().filter(|line| line.contains("lease acquired")).count() == 2);
    site.publish("b2");

    let describe = |message: &serde_json::Value| format!("{} {}", message["destination"], message["payload"]);
    let mut printed = Vec::from_iter(messages(&relay, 3).iter().map(describe));
    printed.sort();
    // `pending` filters only the existing rows, so `main` skips `b1` but sends `b2`. `new` skips all existing rows.
    assert_eq!(printed, [r#""new" 2"#, r#""order" 1"#, r#""order" 2"#]);
}

#[test]
fn a_large_value_arrives_after_its_row_is_vacuumed() {
    let site = WalSite::new();
    site.install("", "");
    site.folder.leading_relay().stop();

    let large = "SELECT to_jsonb(string_agg(md5(n::text), '')) FROM generate_series(1, 32768) n";
    site.sql(&format!("INSERT INTO outbox VALUES (DEFAULT, 'order', 'a', 'large', ({large})); DELETE FROM outbox"));
    site.sql("VACUUM outbox");

    assert_eq!(messages(&site.folder.leading_relay(), 1)[0]["payload"].to_string(), site.value(large));
}

#[test]
fn partitions_are_read_with_either_kind_of_publication() {
    for publication in ["", "publication = 'everything'"] {
        let site = WalSite::new().with_short_lease(); // for the retry
        site.sql(&format!(
            "{} PARTITION BY LIST (aggregateid);
             CREATE TABLE first PARTITION OF outbox FOR VALUES IN ('a', 'z');
             ALTER TABLE outbox ADD PRIMARY KEY (id, aggregateid);
             CREATE TABLE other (LIKE outbox INCLUDING ALL);
             CREATE PUBLICATION everything FOR ALL TABLES",
            OUTBOX.replace("PRIMARY KEY", "")
        ));
        site.configure(publication, "");
        site.folder.ok(&["migrate"]);
        site.sql(&insert("a1"));
        site.folder.leading_relay().stop();

        site.sql("CREATE TABLE outbox_b PARTITION OF outbox FOR VALUES IN ('b')");
        site.sql(&format!("{}; {}", insert("a2 b1"), insert("x1").replace("outbox", "other")));
        site.sql("DROP TABLE outbox_b");

        let relay = site.folder.leading_relay();
        if !publication.is_empty() {
            // The WAL has the name of the dropped partition, and nothing tells whose partition it was.
            site.wait_for_status("dead", 1);
            assert!(site.folder.ok(&["status"]).stdout.contains("outbox_b, which may have been a child"));
            site.folder.ok(&["events", "retry", "--state", "dead", "--yes"]);
        }
        relay.stdout.wait_for("\"b\"");
        assert!(names(&relay, 2).ends_with("a2 b1"), "{}", relay.stdout.text());

        site.publish("z0");
        relay.stdout.wait_for("\"z\"");
        assert!(!relay.stdout.text().contains("\"x\""));
    }
}

#[test]
fn logical_messages_need_no_table() {
    let site = WalSite::new();
    site.configure("table = ''\nmessage_prefix = 'outbox'", "");
    site.folder.ok(&["migrate"]);
    site.folder.check(0, &["logical messages"]);
    let relay = site.folder.leading_relay();

    let emit = |is_transactional: &str, prefix: &str, content: &str| {
        format!("SELECT pg_logical_emit_message({is_transactional}, '{prefix}', '{content}')")
    };
    let event = |n: u32| {
        json!({ "aggregate_type": "order", "aggregate_id": 7, "type": "placed", "payload": { "n": n } }).to_string()
    };

    // These three are ignored: one is rolled back, one is not transactional, and one has another prefix.
    site.sql(&format!("BEGIN; {}; ROLLBACK", emit("true", "outbox", &event(9))));
    site.sql(&emit("false", "outbox", &event(9)));
    site.sql(&emit("true", "other", &event(9)));
    // This one becomes the dead event.
    site.sql(&emit("true", "outbox", "no JSON"));
    site.sql(&[1, 2].map(|n| emit("true", "outbox", &event(n))).join(";"));
    let id = "019a2b3c-4d5e-7f60-8a9b-0c1d2e3f4a5b";
    let with_other_names = json!({ "eventId": id, "key": "7", "body": "[3]", "headers": { "a": "b" } });
    site.sql(&emit("true", "outbox", &with_other_names.to_string()));

    let printed = messages(&relay, 3);
    let find = |payload| printed.iter().find(|message| message["payload"] == payload).unwrap();
    let first = find(json!({ "n": 1 }));
    let second = find(json!({ "n": 2 }));
    assert_eq!(first["aggregate_id"], "7");
    assert_eq!(first["destination"], "order");
    assert_ne!(first["id"], second["id"]);

    let third = find(json!([3]));
    assert_eq!(third["id"], id);
    assert_eq!(third["headers"]["a"], "b");
    // A message without an aggregate type gets its prefix as the type.
    assert_eq!(third["destination"], "outbox");

    relay.stderr.wait_for("non-transactional");
    site.wait_for_status("dead", 1);
    let dead = site.folder.json(&["events", "list", "--state", "dead", "--json"])[0].take();
    let shown = site.folder.ok(&["events", "show", dead["event_id"].as_str().unwrap()]).stdout;
    assert!(shown.contains("not a JSON object") && shown.contains("no JSON"), "{shown}");
    site.folder.run(&["events", "replay", "--since", "1h", "--yes"]).failed_with(1, &["not retained"]);
}

#[test]
fn messages_beside_a_table_use_their_own_names_and_block_their_aggregate() {
    let site = WalSite::new();
    site.sql("CREATE TABLE outbox (id serial PRIMARY KEY, owner text, doc jsonb)");
    site.configure("message_prefix = 'outbox'\naggregate_id = 'owner'\npayload = 'doc'", "dead = 'block'");
    site.folder.ok(&["migrate"]);
    let relay = site.folder.leading_relay();

    // `\x31` is the text `1`. The second message is dead, because `payload` and `data` are both names for the payload, and
    // the third waits behind it. The configured column names apply only to the last, which has such members.
    for message in [
        json!({ "aggregate_id": "a", "payload_binary": "\\x31" }),
        json!({ "aggregate_id": "a", "payload": 2, "data": 2 }),
        json!({ "aggregate_id": "a", "payload": 3 }),
        json!({ "owner": "b", "doc": 1 }),
    ] {
        site.sql(&format!("SELECT pg_logical_emit_message(true, 'outbox', '{message}')"));
    }

    site.wait_for_status("waiting", 1);
    assert_eq!(names(&relay, 2), "a1 b1");
    let dead = site.folder.json(&["events", "list", "--state", "dead", "--json"])[0].take();
    assert!(dead["aggregate_id"] == "a" && dead["error"].as_str().unwrap().contains("ambiguous"), "{dead}");
}

#[test]
fn a_row_that_fails_an_expression_is_dead_until_the_mapping_is_corrected() {
    // Neither the server's time zone and date style nor the padding of `char(9)` may show in the messages.
    let site = WalSite::on(PgVersion::installed(), "max_slot_wal_keep_size=1GB timezone=Asia/Tokyo datestyle=German");
    site.sql("CREATE TABLE outbox (id serial PRIMARY KEY, kind char(9), body jsonb, created timestamp)");
    let keys = "aggregate_type = 'kind'\ntime_zone = '+01:00'\npayload = \"convert_to(body ->> 'text', 'UTF8')\"";
    let stream = "routes = [{ topic = '{aggregate_type}', envelope = 'cloudevents-binary' }]";
    site.configure(&format!("{keys}\naggregate_id = \"(body ->> 'key')::int\""), stream);
    site.folder.ok(&["migrate"]);

    let row = |key: &str| format!("('order', '{{\"key\": \"{key}\", \"text\": \"it''s\"}}', '2026-01-01 01:00')");
    site.sql(&format!("INSERT INTO outbox (kind, body, created) VALUES {}", row("0")));
    let relay = site.folder.leading_relay();
    site.sql(&format!(
        "INSERT INTO outbox (kind, body, created) VALUES {}; DELETE FROM outbox",
        ["1", "x", "3"].map(row).join(",")
    ));

    for (message, key) in messages(&relay, 3).iter().zip(["0", "1", "3"]) {
        let fields = [
            &message["aggregate_id"],
            &message["destination"],
            &message["payload_base64"],
            &message["headers"]["ce_time"],
        ];
        // The payload is `it's`. The time is 01:00 in the configured zone, +01:00.
        assert_eq!(fields, [key, "order", "aXQncw==", "2026-01-01T00:00:00.000000Z"]);
    }
    site.wait_for_status("dead", 1);
    relay.stop();

    site.configure(&format!("{keys}\naggregate_id = \"body ->> 'key'\""), stream);
    site.folder.ok(&["events", "retry", "--yes"]);
    let retried = messages(&site.folder.leading_relay(), 1).remove(0);
    // `x` was the third row, and the retry has kept its id.
    assert!(retried["aggregate_id"] == "x" && retried["headers"]["outbox_id"] == "3", "{retried}");
}

#[test]
fn a_renamed_column_stops_the_stream_and_loses_nothing() {
    let site = WalSite::new();
    site.install("", "");
    site.folder.leading_relay().stop();

    site.publish("a1");
    site.sql(&format!(
        "ALTER TABLE outbox RENAME aggregateid TO owner; {}",
        insert("a2").replace("aggregateid", "owner")
    ));
    site.sql("ALTER TABLE outbox ADD tenant text");
    site.refused(&["aggregate_id was dropped or renamed"]);

    site.configure("aggregate_id = 'owner'", "");
    let relay = site.folder.leading_relay();
    assert_eq!(names(&relay, 2), "a1 a2");

    site.sql("ALTER TABLE outbox ADD headers jsonb DEFAULT '{\"new\": \"yes\"}'");
    site.sql(&insert("a3").replace("aggregateid", "owner"));
    assert_eq!(messages(&relay, 3)[2]["headers"]["new"], "yes");

    site.sql("ALTER TABLE outbox DROP type; INSERT INTO outbox VALUES (DEFAULT, 'order', 'a', '4')");
    relay.stderr.wait_for("event_type was dropped or renamed");
    assert_eq!(relay.stdout.all().len(), 3);
}

#[test]
fn a_generated_column_is_refused() {
    let site = WalSite::new();
    site.sql("CREATE TABLE outbox (id serial, payload jsonb, aggregate_id text GENERATED ALWAYS AS (payload ->> 'a') STORED)");
    site.configure("", "");
    site.folder.ok(&["migrate"]);

    site.folder.check(3, &["aggregate_id is generated"]);
    site.refused(&["aggregate_id is generated"]);
}

#[test]
fn an_oversized_event_is_stored_and_sent_once_the_limit_is_raised() {
    let site = WalSite::new();
    site.install("", "event_bytes_max = '10KB'");
    let relay = site.folder.leading_relay();

    site.publish(&format!("a\"{}\" b1", "x".repeat(20_000)));
    site.expect(&relay, "b1");
    site.wait_for_status("dead", 1);
    relay.stop();

    site.configure("", "");
    site.folder.ok(&["events", "retry", "--yes"]);
    assert_eq!(messages(&site.folder.leading_relay(), 1)[0]["payload"], "x".repeat(20_000));
}

#[test]
fn retained_rows_are_replayed() {
    // The running relay notices a replay at its next renewal.
    let site = WalSite::new().with_short_lease();
    site.install("", "");
    let relay = site.folder.leading_relay();
    site.sql(&insert("a1 b1 a2"));
    let first = messages(&relay, 3);

    site.folder.ok(&["events", "replay", "--aggregate", "order/a", "--yes"]);
    let all = messages(&relay, 5);
    assert_eq!(all[3]["id"], first[0]["id"]);
    assert_eq!(all[4]["id"], first[2]["id"]);
    assert_eq!(all[4]["headers"]["replay"], "true");
    site.folder.run(&["trace", first[1]["id"].as_str().unwrap()]).failed_with(1, &["keeps no record"]);
}
