//! Runs Debezium and postbox over the same rows, configured by the same files, and compares their records.
//!
//! Each case is one connector configuration, with its own replication slot and topics. `WORKER` configures Kafka Connect.

use super::cases::{CASES, Case, MESSAGE_COUNT, ROW_COUNT, ROWS, TABLE, WORKER};
use super::{Database, Record, Topics};
use crate::support::harness::{Folder, until};
use postbox_testkit::services::{Debezium, DebeziumSetup, Kafka};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

#[test]
fn full_tier_postbox_sends_the_records_that_debezium_sends() {
    let database = Database::start();
    database.execute(TABLE);
    let worker = format!("bootstrap.servers={}\n{WORKER}", Kafka::shared().bootstrap());
    let connectors: Vec<String> =
        CASES.iter().map(|case| database.connector_properties() + &case.properties()).collect();
    let topic_names = CASES.iter().flat_map(|case| ["order", "Invoice"].map(|route| format!("{}.{route}", case.name)));
    let mut topics = Topics::create(topic_names.collect());

    let debezium = Debezium::start(&DebeziumSetup::new(&worker, connectors.clone())).unwrap();
    database.wait_for_streaming(&debezium, CASES.len());
    // The slots are copied before the rows are written, so that postbox later reads the same changes as Debezium.
    database
        .execute("SELECT pg_copy_logical_replication_slot(slot_name, slot_name || '_copy') FROM pg_replication_slots");

    database.execute(ROWS);
    // The last event in `ROWS` has this id.
    let is_last = |record: &&Record| record.id().contains("ffffffff-ffff");
    assert!(topics.read_until(|records| records.iter().filter(is_last).count() == CASES.len()), "{}", debezium.log());
    debezium.stop().unwrap();
    topics.read_to_end();

    // `from_debezium` is normally inferred from Debezium's context headers, which the record of a logical message lacks.
    // postbox has not run yet, so all records so far are Debezium's.
    for record in &mut topics.records {
        record.from_debezium = true;
    }

    let mut differences = Vec::new();
    for (case, connector) in CASES.iter().zip(&connectors) {
        let dead = run_postbox(case, connector, &worker, &mut topics);
        let [theirs, ours] = [true, false].map(|from_debezium| described(case, &topics.records, from_debezium));
        // Debezium skips a row that it cannot convert, and postbox makes it dead. If both dropped most rows, equal records
        // would prove little.
        assert!(theirs.len() > ROW_COUNT / 2, "Debezium skipped most rows of {}", case.name);
        println!("{}: {} records, {dead} dead", case.name, ours.len());

        for id in theirs.keys().chain(ours.keys().filter(|id| !theirs.contains_key(*id))) {
            if theirs.get(id) != ours.get(id) {
                let [theirs, ours] = [&theirs, &ours].map(|records| records.get(id).map_or("nothing", String::as_str));
                differences.push(format!("{}:\n  Debezium: {theirs:.4000}\n  postbox:  {ours:.4000}", case.name));
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

fn belongs_to(case: &Case, record: &Record) -> bool {
    record.topic.split('.').next() == Some(case.name)
}

/// Relays from a copy of the case's slot until every event is sent or dead. Returns the number of dead events.
fn run_postbox(case: &Case, connector: &str, worker: &str, topics: &mut Topics) -> usize {
    let folder = Folder::new()
        .env("POSTBOX__SOURCE__WAL__SLOT", &format!("{}_copy", case.name))
        .env("POSTBOX__SOURCE__SCHEMA", case.name);
    std::fs::write(folder.file("connector.properties"), connector).unwrap();
    std::fs::write(folder.file("worker.properties"), worker).unwrap();
    let imported = folder.ok(&["import", "debezium", "connector.properties", "worker.properties"]).stdout;
    std::fs::write(folder.file("postbox.toml"), imported).unwrap();
    folder.ok(&["migrate"]);

    let relay = folder.leading_relay();
    let events = ROW_COUNT + if case.reads_messages() { MESSAGE_COUNT } else { 0 };
    let mut dead = 0;
    until(&format!("every event of {} is sent or dead", case.name), || {
        dead = serde_json::from_value(folder.status()["dead"].clone()).unwrap();
        let sent = topics.read_to_end().iter().filter(|record| belongs_to(case, record) && !record.from_debezium);
        sent.map(Record::id).collect::<BTreeSet<_>>().len() + dead >= events
    });

    relay.stop();
    topics.read_to_end();
    dead
}

/// One sender's records of a case by their id, as text that has everything that must match.
fn described(case: &Case, records: &[Record], from_debezium: bool) -> BTreeMap<String, String> {
    let show =
        |bytes: &Option<Vec<u8>>| bytes.as_ref().map_or("NULL".into(), |bytes| format!("<{}>", bytes.escape_ascii()));
    let describe = |record: &Record| {
        // A record without a key can go to any partition, and one without a timestamp has the time of sending.
        let partition = record.key.as_ref().map(|_| record.partition);
        let timestamp = record.timestamp_ms.filter(|ms| case.sets("event.timestamp") && *ms < YEAR_2025_MS);

        // The cases that take their payload from the column `doc` expand it as JSON, where the order of fields may differ.
        let json =
            record.value.as_ref().filter(|_| case.sets("payload=doc")).and_then(|v| serde_json::from_slice(v).ok());
        let value = json.map_or_else(|| show(&record.value), |json| format!("{}", with_sorted_fields(json)));

        let headers: Vec<String> =
            record.headers.iter().map(|(name, value)| format!("{name}={}", show(value))).collect();
        let headers = headers.join(" ");
        let topic = &record.topic;
        let key = show(&record.key);
        (record.id(), format!("{topic} {partition:?} {timestamp:?} key {key} headers {headers} value {value}"))
    };

    records
        .iter()
        .filter(|record| belongs_to(case, record) && record.from_debezium == from_debezium)
        .map(describe)
        .collect()
}

/// Later than every timestamp in the rows, so a record with a later one has the time of sending.
const YEAR_2025_MS: i64 = 1_735_689_600_000;

/// Debezium orders the fields of the objects in an array arbitrarily, in the value and in its schema.
fn with_sorted_fields(json: Value) -> Value {
    match json {
        Value::Array(items) => items.into_iter().map(with_sorted_fields).collect(),
        Value::Object(members) => {
            let mut members: BTreeMap<_, _> =
                members.into_iter().map(|(name, v)| (name, with_sorted_fields(v))).collect();
            if let Some(Value::Array(fields)) = members.get_mut("fields") {
                fields.sort_by_key(Value::to_string);
            }
            members.into_iter().collect()
        }
        scalar => scalar,
    }
}
