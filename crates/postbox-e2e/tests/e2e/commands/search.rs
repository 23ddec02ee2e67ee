//! Searches with and without the optional indexes, their guards, and the pause of a sharded stream.
//!
//! A search is `postbox events list` with filters. A stream delivers the outbox to one sink, and a shard is a subset of its
//! aggregates with its own lease. Retiring a stream removes it. `on_both_databases!` runs each function as a test on
//! PostgreSQL and on SQLite.

use crate::support::harness::{payloads, until};
use crate::support::site::{Server, Site, on_both_databases};
use crate::support::writer::Writer;
use serde_json::{Value, json};

on_both_databases! {
    an_index_changes_no_result
    a_search_that_cannot_be_answered_is_refused
    a_header_narrows_a_replay.with_short_lease() // a replay is noticed at a renewal
    the_log_names_every_stream_of_an_operation
}

/// Writes 300 events. Event `n` has the aggregate `order/x/{n % 100}` and the correlation id `c{n % 150}`.
fn fill(outbox: &Site) {
    let row = |n| {
        format!(
            "('order', 'x/{}', 'e', '{n}', '{{\"correlation_id\": \"c{}\", \"x-n.1\": \"{n}\"}}')",
            n % 100,
            n % 150
        )
    };
    let rows = Vec::from_iter((0..300).map(row)).join(", ");
    outbox.sql(&format!(
        "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, payload, headers) VALUES {rows}"
    ));
}

fn an_index_changes_no_result(outbox: &Site) {
    let folder = &outbox.folder;
    fill(outbox);
    let relay = folder.leading_relay();
    outbox.wait_for_status("pending", 0);
    relay.stop();

    // Longer than an index entry of PostgreSQL, and not compressible.
    let long = String::from_iter((0..300).map(|n| format!("{:016x}", postbox_engine::key_of("n", &n.to_string()))));
    let long_header = format!("correlation_id={long}");
    let searches: [&[&str]; 8] = [
        &["--aggregate", "order/x/7"],
        &["--aggregate", "order/x"],
        &["--header", "correlation_id=c7"],
        &["--header", "x-n.1=7"],
        &["--header", "correlation_id=c7", "--aggregate", "order/x/7"],
        &["--header", &long_header],
        &["--state", "pending"],
        &["--aggregate", "order", "--limit", "500"],
    ];
    let results = || searches.map(|filters| folder.json(&[&["events", "list", "--json"], filters].concat()));
    let counts = |results: &[Value; 8]| results.each_ref().map(|rows| rows.as_array().unwrap().len());

    let without_indexes = results();
    // `order/x/7` has the events 7, 107 and 207, and `c7` has 7 and 157. `order/x` matches nothing, because an id must
    // match in full, while `order` alone selects the whole type. No event is pending or has the long header yet.
    assert_eq!(counts(&without_indexes), [3, 0, 2, 1, 1, 0, 0, 300]);

    let indexes = ["--aggregate", "--header", "correlation_id", "--header", "x-n.1", "--json"];
    let change = |action| folder.json(&[&["events", "index", action], &indexes[..]].concat());
    assert_eq!(folder.json(&["events", "index", "--json"]), json!([]));
    // The command prints the indexes that exist afterwards. Creating them again must change nothing.
    for _ in 0..2 {
        assert_eq!(change("create"), json!(["aggregate", "header correlation_id", "header x-n.1"]));
    }
    assert_eq!(results(), without_indexes);
    folder.ok(&["check"]);

    // The index must not make the insert of a long value fail.
    folder.ok(&["publish", "order", "1", "e", "0", "--header", &long_header]);
    assert_eq!(counts(&results()), [3, 0, 2, 1, 1, 1, 1, 301]);
    assert_eq!(change("drop"), json!([]));
}

fn a_search_that_cannot_be_answered_is_refused(outbox: &Site) {
    for (args, words) in [
        (&["list", "--header", "correlation_id"][..], "NAME=VALUE"),
        (&["list", "--header", "a'b=1"], "header name"),
        (&["list", "--error", "500", "--state", "published"], "no error to search"),
        (&["discard", "--error", "", "--yes"], "is empty"),
        (&["replay", "--error", "500", "--yes"], "no error to search"),
        (&["index", "create"], "need an index"),
    ] {
        outbox.folder.run(&[&["events"], args].concat()).failed_with(2, &[words]);
    }
}

fn a_header_narrows_a_replay(outbox: &Site) {
    fill(outbox);
    let relay = outbox.folder.leading_relay();
    outbox.wait_for_status("pending", 0);

    outbox.folder.ok(&["events", "replay", "--header", "correlation_id=c7", "--yes"]);
    let mut replayed = payloads(&relay.stdout, 302).split_off(300);
    replayed.sort_by_key(Value::as_u64);
    assert_eq!(replayed, [7, 157]);
}

fn the_log_names_every_stream_of_an_operation(outbox: &Site) {
    let folder = &outbox.folder;
    let keys = "sink = 'stdout'\nroutes = [{ event_type = 'other', topic = 't' }]";
    outbox.write_config(&format!("[stream.main]\n{keys}\n[stream.audit]\n{keys}"));
    outbox.publish("unroutable");

    let _relay = folder.leading_relay();
    until("it is dead in both", || folder.json(&["events", "list", "--state", "dead", "--json"])[1].is_object());

    folder.ok(&["events", "discard", "--state", "dead", "--yes"]);
    let record = folder.json(&["events", "log", "--json"])[0].take();
    assert_eq!((&record["stream"], &record["events"]), (&"audit, main".into(), &2.into()));
}

#[test]
fn a_pause_stops_every_shard_of_one_stream_and_blocks_its_retirement() {
    // A pause takes effect at the next renewal.
    let outbox = Site::outbox(Server::Postgres).with_short_lease();
    let folder = &outbox.folder;
    let audit = "[stream.audit]\nsink = 'stdout'\nroutes = [{ topic = 'audit' }]\n";
    outbox.write_config(&format!("[stream.main]\nsink = 'stdout'\nshards = 2\n{audit}"));
    let relay = folder.leading_relay();
    let count = |lines: &[String], text: &str| lines.iter().filter(|line| line.contains(text)).count();
    // Two shards of `main`, and one of `audit`.
    relay.stderr.wait_until(|lines| count(lines, "lease acquired") >= 3);

    // With two streams, the command needs a name, and lists the choices.
    folder.run(&["pause"]).failed_with(2, &["audit, main"]);
    folder.ok(&["pause", "main"]);
    relay.stderr.wait_until(|lines| count(lines, "stream paused") >= 2);

    fill(&outbox);
    let lines = relay.stdout.wait_until(|lines| lines.len() >= 300);
    assert_eq!(count(&lines, "\"audit\""), lines.len());

    let address = crate::monitoring::address(&relay);
    until("the pause is a metric", || {
        crate::monitoring::metrics(&address).get("postbox_paused_streams{stream=\"main\"}") == Some(&1.0)
    });
    // Waits until `/readyz` succeeds: a paused stream must not make the relay unready.
    crate::monitoring::ready(&relay);

    folder.ok(&["resume", "main"]);
    relay.stdout.wait_until(|lines| lines.len() >= 600);
    relay.stop();

    folder.ok(&["pause", "audit"]);
    outbox.write_config("[stream.main]\nsink = 'stdout'\n");
    folder.run(&["retire", "audit", "--yes"]).failed_with(1, &["postbox resume audit"]);
    folder.ok(&["resume", "audit"]);
    folder.ok(&["retire", "audit", "--yes"]);
}

#[test]
fn pausing_under_load_loses_nothing() {
    // A pause takes effect at the next renewal.
    let outbox = Site::outbox(Server::Postgres).with_short_lease();
    let relay = outbox.folder.leading_relay();
    let writer = Writer::begin(outbox.postgres().port(), &outbox.database);

    for round in 1..=3 {
        for (command, logged) in [("pause", "stream paused"), ("resume", "stream resumed")] {
            writer.wait_for_commits();
            outbox.folder.ok(&[command]);
            relay.stderr.wait_until(|lines| lines.iter().filter(|line| line.contains(logged)).count() >= round);
        }
    }

    writer.assert_all_delivered(&[&relay.stdout]);
}

#[test]
fn postgresql_uses_both_indexes() {
    let outbox = Site::outbox(Server::Postgres);
    outbox.sql(
        "INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, headers)
         SELECT 'order', n, 'e', jsonb_build_object('correlation_id', n::text)
         FROM generate_series(1, 20000) n",
    );
    outbox.folder.ok(&["events", "index", "create", "--aggregate", "--header", "correlation_id"]);

    for filter in [["--aggregate", "order/1"], ["--header", "correlation_id=1"]] {
        assert_eq!(outbox.folder.json(&["events", "list", "--json", filter[0], filter[1]])[0]["aggregate_id"], "1");
    }

    let used = "SELECT count(*) FROM pg_stat_user_indexes WHERE indexrelname LIKE '%search%' AND idx_tup_read > 0";
    until("each index has found its event", || outbox.number(used) == 2);
}
