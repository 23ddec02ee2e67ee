//! What the source reads, and how it maps rows and messages.
//!
//! The relay reads an outbox table's inserts from a PostgreSQL replication slot. `a1` names a row with the aggregate `a`
//! and the payload 1. `publish` inserts and deletes rows, so that only the WAL has them. `expect` asserts that the relay
//! has printed exactly the given events, followed by a marker `z0` that it publishes. `install` takes further TOML keys for
//! the source and for the stream. `check` asserts the exit code of `postbox check` (3 for a problem) and words in its
//! output.

use super::{OUTBOX, Shop, insert};
use crate::table::{messages, names};
use postbox_testkit::services::PgVersion;
use serde_json::json;

#[test]
fn existing_rows_come_first_and_then_commit_order() {
    for version in PgVersion::SUPPORTED.into_iter().filter(PgVersion::is_in_tier) {
        let shop = Shop::on(version, "max_slot_wal_keep_size=1GB");
        shop.install("", "");
        shop.sql(&insert("a1 a2"));
        shop.sql(&insert("a3"));
        shop.check(0, &["aggregate_id = aggregateid", "commit order", "the relay will create it", "key: a"]);

        let relay = shop.folder.leading_relay();
        // `a5` is inserted before `a4`, but commits after it. The payload 9 marks the changes that must not be sent.
        shop.sql(&format!("BEGIN; {}; PREPARE TRANSACTION 'late'", insert("a5")));
        shop.sql(&format!("BEGIN; {}; ROLLBACK", insert("a9")));
        shop.sql(&format!("BEGIN; {}; SAVEPOINT s; {}; ROLLBACK TO s; COMMIT", insert("a4"), insert("a9")));
        shop.sql("COMMIT PREPARED 'late'");
        shop.sql("UPDATE outbox SET payload = '9'");
        shop.publish("a6");

        shop.expect(&relay, "a1 a2 a3 a4 a5 a6");
        shop.check(0, &["intact"]);
        relay.stop();

        shop.publish("a7");
        shop.expect(&shop.folder.leading_relay(), "a7");
    }
}

#[test]
fn existing_rows_are_copied_within_events_max() {
    let shop = Shop::new();
    shop.install("", "[relay]\nevents_max = 20");
    shop.sql("INSERT INTO outbox SELECT gen_random_uuid(), 'order', n, 'placed', '1' FROM generate_series(1, 200) n");
    // The relay copies existing rows into `wal_event`. The trigger records how many rows each statement inserts.
    shop.sql(
        "CREATE TABLE pages (size bigint);
         CREATE FUNCTION count_page() RETURNS trigger LANGUAGE plpgsql
           AS 'BEGIN INSERT INTO public.pages SELECT count(*) FROM page; RETURN NULL; END';
         CREATE TRIGGER count_page AFTER INSERT ON postbox.wal_event
           REFERENCING NEW TABLE AS page EXECUTE FUNCTION count_page()",
    );

    messages(&shop.folder.leading_relay(), 200);

    assert_eq!(shop.sql("SELECT max(size) FROM pages"), "20");
}

#[test]
fn begin_and_pending_select_the_existing_rows() {
    let shop = Shop::new();
    shop.install(
        "pending = \"aggregateid = 'a'\"",
        "sink = 'stdout'\n[stream.new]\nsink = 'stdout'\nbegin = 'now'\nroutes = [{ topic = 'new' }]",
    );
    shop.sql(&insert("a1 b1"));

    let relay = shop.folder.relay(&[]);
    relay.stderr.wait_until(|lines| lines.iter().filter(|line| line.contains("lease acquired")).count() == 2);
    shop.publish("b2");

    let describe = |message: &serde_json::Value| format!("{} {}", message["destination"], message["payload"]);
    let mut printed = Vec::from_iter(messages(&relay, 3).iter().map(describe));
    printed.sort();
    // `pending` filters only the existing rows, so `main` skips `b1` but sends `b2`. `new` skips all existing rows.
    assert_eq!(printed, [r#""new" 2"#, r#""order" 1"#, r#""order" 2"#]);
}

#[test]
fn a_large_value_arrives_after_its_row_is_vacuumed() {
    let shop = Shop::new();
    shop.install("", "");
    shop.folder.leading_relay().stop();

    let large = "SELECT to_jsonb(string_agg(md5(n::text), '')) FROM generate_series(1, 32768) n";
    shop.sql(&format!("INSERT INTO outbox VALUES (DEFAULT, 'order', 'a', 'large', ({large})); DELETE FROM outbox"));
    shop.sql("VACUUM outbox");

    assert_eq!(messages(&shop.folder.leading_relay(), 1)[0]["payload"].to_string(), shop.sql(large));
}

#[test]
fn partitions_are_read_with_either_kind_of_publication() {
    for publication in ["", "publication = 'everything'"] {
        let shop = Shop::new().with_short_lease(); // for the retry
        shop.sql(&format!(
            "{} PARTITION BY LIST (aggregateid);
             CREATE TABLE first PARTITION OF outbox FOR VALUES IN ('a', 'z');
             ALTER TABLE outbox ADD PRIMARY KEY (id, aggregateid);
             CREATE TABLE other (LIKE outbox INCLUDING ALL);
             CREATE PUBLICATION everything FOR ALL TABLES",
            OUTBOX.replace("PRIMARY KEY", "")
        ));
        shop.configure(publication, "");
        shop.folder.ok(&["migrate"]);
        shop.sql(&insert("a1"));
        shop.folder.leading_relay().stop();

        shop.sql("CREATE TABLE outbox_b PARTITION OF outbox FOR VALUES IN ('b')");
        shop.sql(&format!("{}; {}", insert("a2 b1"), insert("x1").replace("outbox", "other")));
        shop.sql("DROP TABLE outbox_b");

        let relay = shop.folder.leading_relay();
        if !publication.is_empty() {
            // The WAL has the name of the dropped partition, and nothing tells whose partition it was.
            shop.wait_for_status("dead", 1);
            assert!(shop.folder.ok(&["status"]).stdout.contains("outbox_b, which may have been a child"));
            shop.folder.ok(&["events", "retry", "--state", "dead", "--yes"]);
        }
        relay.stdout.wait_for("\"b\"");
        assert!(names(&relay, 2).ends_with("a2 b1"), "{}", relay.stdout.text());

        shop.publish("z0");
        relay.stdout.wait_for("\"z\"");
        assert!(!relay.stdout.text().contains("\"x\""));
    }
}

#[test]
fn logical_messages_need_no_table() {
    let shop = Shop::new();
    shop.configure("table = ''\nmessage_prefix = 'outbox'", "");
    shop.folder.ok(&["migrate"]);
    shop.check(0, &["logical messages"]);
    let relay = shop.folder.leading_relay();

    let emit = |is_transactional: &str, prefix: &str, content: &str| {
        format!("SELECT pg_logical_emit_message({is_transactional}, '{prefix}', '{content}')")
    };
    let event = |n: u32| {
        json!({ "aggregate_type": "order", "aggregate_id": 7, "type": "placed", "payload": { "n": n } }).to_string()
    };

    // These three are ignored: one is rolled back, one is not transactional, and one has another prefix.
    shop.sql(&format!("BEGIN; {}; ROLLBACK", emit("true", "outbox", &event(9))));
    shop.sql(&emit("false", "outbox", &event(9)));
    shop.sql(&emit("true", "other", &event(9)));
    // This one becomes the dead event.
    shop.sql(&emit("true", "outbox", "no JSON"));
    shop.sql(&[1, 2].map(|n| emit("true", "outbox", &event(n))).join(";"));
    let id = "019a2b3c-4d5e-7f60-8a9b-0c1d2e3f4a5b";
    let with_other_names = json!({ "eventId": id, "key": "7", "body": "[3]", "headers": { "a": "b" } });
    shop.sql(&emit("true", "outbox", &with_other_names.to_string()));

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
    shop.wait_for_status("dead", 1);
    let dead = shop.folder.json(&["events", "list", "--state", "dead", "--json"])[0].take();
    let shown = shop.folder.ok(&["events", "show", dead["event_id"].as_str().unwrap()]).stdout;
    assert!(shown.contains("not a JSON object") && shown.contains("no JSON"), "{shown}");
    shop.folder.run(&["events", "replay", "--since", "1h", "--yes"]).failed_with(1, &["not retained"]);
}

#[test]
fn messages_beside_a_table_use_their_own_names_and_block_their_aggregate() {
    let shop = Shop::new();
    shop.sql("CREATE TABLE outbox (id serial PRIMARY KEY, owner text, doc jsonb)");
    shop.configure("message_prefix = 'outbox'\naggregate_id = 'owner'\npayload = 'doc'", "dead = 'block'");
    shop.folder.ok(&["migrate"]);
    let relay = shop.folder.leading_relay();

    // `\x31` is the text `1`. The second message is dead, because `payload` and `data` are both names for the payload, and
    // the third waits behind it. The configured column names apply only to the last, which has such members.
    for message in [
        json!({ "aggregate_id": "a", "payload_binary": "\\x31" }),
        json!({ "aggregate_id": "a", "payload": 2, "data": 2 }),
        json!({ "aggregate_id": "a", "payload": 3 }),
        json!({ "owner": "b", "doc": 1 }),
    ] {
        shop.sql(&format!("SELECT pg_logical_emit_message(true, 'outbox', '{message}')"));
    }

    shop.wait_for_status("waiting", 1);
    assert_eq!(names(&relay, 2), "a1 b1");
    let dead = shop.folder.json(&["events", "list", "--state", "dead", "--json"])[0].take();
    assert!(dead["aggregate_id"] == "a" && dead["error"].as_str().unwrap().contains("ambiguous"), "{dead}");
}

#[test]
fn a_row_that_fails_an_expression_is_dead_until_the_mapping_is_corrected() {
    // Neither the server's time zone and date style nor the padding of `char(9)` may show in the messages.
    let shop = Shop::on(PgVersion::installed(), "max_slot_wal_keep_size=1GB timezone=Asia/Tokyo datestyle=German");
    shop.sql("CREATE TABLE outbox (id serial PRIMARY KEY, kind char(9), body jsonb, created timestamp)");
    let keys = "aggregate_type = 'kind'\ntime_zone = '+01:00'\npayload = \"convert_to(body ->> 'text', 'UTF8')\"";
    let stream = "routes = [{ topic = '{aggregate_type}', envelope = 'cloudevents-binary' }]";
    shop.configure(&format!("{keys}\naggregate_id = \"(body ->> 'key')::int\""), stream);
    shop.folder.ok(&["migrate"]);

    let row = |key: &str| format!("('order', '{{\"key\": \"{key}\", \"text\": \"it''s\"}}', '2026-01-01 01:00')");
    shop.sql(&format!("INSERT INTO outbox (kind, body, created) VALUES {}", row("0")));
    let relay = shop.folder.leading_relay();
    shop.sql(&format!(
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
    shop.wait_for_status("dead", 1);
    relay.stop();

    shop.configure(&format!("{keys}\naggregate_id = \"body ->> 'key'\""), stream);
    shop.folder.ok(&["events", "retry", "--yes"]);
    let retried = messages(&shop.folder.leading_relay(), 1).remove(0);
    // `x` was the third row, and the retry has kept its id.
    assert!(retried["aggregate_id"] == "x" && retried["headers"]["outbox_id"] == "3", "{retried}");
}

#[test]
fn a_renamed_column_stops_the_stream_and_loses_nothing() {
    let shop = Shop::new();
    shop.install("", "");
    shop.folder.leading_relay().stop();

    shop.publish("a1");
    shop.sql(&format!(
        "ALTER TABLE outbox RENAME aggregateid TO owner; {}",
        insert("a2").replace("aggregateid", "owner")
    ));
    shop.sql("ALTER TABLE outbox ADD tenant text");
    shop.refused(&["aggregate_id was dropped or renamed"]);

    shop.configure("aggregate_id = 'owner'", "");
    let relay = shop.folder.leading_relay();
    assert_eq!(names(&relay, 2), "a1 a2");

    shop.sql("ALTER TABLE outbox ADD headers jsonb DEFAULT '{\"new\": \"yes\"}'");
    shop.sql(&insert("a3").replace("aggregateid", "owner"));
    assert_eq!(messages(&relay, 3)[2]["headers"]["new"], "yes");

    shop.sql("ALTER TABLE outbox DROP type; INSERT INTO outbox VALUES (DEFAULT, 'order', 'a', '4')");
    relay.stderr.wait_for("event_type was dropped or renamed");
    assert_eq!(relay.stdout.all().len(), 3);
}

#[test]
fn a_generated_column_is_refused() {
    let shop = Shop::new();
    shop.sql("CREATE TABLE outbox (id serial, payload jsonb, aggregate_id text GENERATED ALWAYS AS (payload ->> 'a') STORED)");
    shop.configure("", "");
    shop.folder.ok(&["migrate"]);

    shop.check(3, &["aggregate_id is generated"]);
    shop.refused(&["aggregate_id is generated"]);
}

#[test]
fn an_oversized_event_is_stored_and_sent_once_the_limit_is_raised() {
    let shop = Shop::new();
    shop.install("", "event_bytes_max = '10KB'");
    let relay = shop.folder.leading_relay();

    shop.publish(&format!("a\"{}\" b1", "x".repeat(20_000)));
    shop.expect(&relay, "b1");
    shop.wait_for_status("dead", 1);
    relay.stop();

    shop.configure("", "");
    shop.folder.ok(&["events", "retry", "--yes"]);
    assert_eq!(messages(&shop.folder.leading_relay(), 1)[0]["payload"], "x".repeat(20_000));
}

#[test]
fn retained_rows_are_replayed() {
    // The running relay notices a replay at its next renewal.
    let shop = Shop::new().with_short_lease();
    shop.install("", "");
    let relay = shop.folder.leading_relay();
    shop.sql(&insert("a1 b1 a2"));
    let first = messages(&relay, 3);

    shop.folder.ok(&["events", "replay", "--aggregate", "order/a", "--yes"]);
    let all = messages(&relay, 5);
    assert_eq!(all[3]["id"], first[0]["id"]);
    assert_eq!(all[4]["id"], first[2]["id"]);
    assert_eq!(all[4]["headers"]["replay"], "true");
    shop.folder.run(&["trace", first[1]["id"].as_str().unwrap()]).failed_with(1, &["keeps no record"]);
}
