//! Follows "Replace your own relay" with the page's own listings: from a hand-written loop to postbox, and back.

use crate::kafka::{Reader, topic_name};
use crate::manual::guide::listings;
use crate::support::harness::{DEADLINE, until};
use crate::support::site::{Server, Site};
use postbox_testkit::services::Kafka;
use rdkafka::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::message::{Headers, Message};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use std::ops::RangeInclusive;

const PAGE: &str = "docs/sources/replace-your-relay.md";

/// The page's code blocks in `language`, which must be exactly `N`.
fn blocks<const N: usize>(language: &str) -> [&'static str; N] {
    listings(postbox_testkit::page(PAGE), language).try_into().expect("the page has another number of code blocks")
}

/// Writes one event for each number. The number is the payload's `total`, and also becomes the row's id.
fn write(site: &Site, aggregate_type: &str, totals: RangeInclusive<u64>) {
    let (first, last) = totals.into_inner();
    let sql = format!(
        "INSERT INTO outbox_events (aggregate_type, aggregate_id, event_type, payload)
         SELECT '{aggregate_type}', '42', 'changed', jsonb_build_object('total', n)
         FROM generate_series({first}, {last}) n"
    );
    site.sql(&sql);
}

fn total(payload: &str) -> u64 {
    serde_json::from_str::<serde_json::Value>(payload).unwrap()["total"].as_u64().unwrap()
}

/// The relay that postbox replaces. Publishes until no row is pending, and returns what it sent.
fn old_relay(site: &Site) -> Vec<u64> {
    let poll = "SELECT id, payload FROM outbox_events WHERE published_at IS NULL ORDER BY id LIMIT 4";
    let mut sent = Vec::new();
    loop {
        let rows = site.sql(poll);
        if rows.is_empty() {
            return sent;
        }

        for row in rows {
            let [id, payload] = &row[..] else { panic!("{row:?}") };
            sent.push(total(payload));
            site.sql(&format!("UPDATE outbox_events SET published_at = now() WHERE id = {id}"));
        }
    }
}

/// Reads `count` messages, and checks that each has the key and the id header that the page promises.
fn consume(bootstrap: &str, topic: &str, count: usize) -> Vec<u64> {
    let consumer: BaseConsumer =
        ClientConfig::new().set("bootstrap.servers", bootstrap).set("group.id", "none").create().unwrap();
    let mut partitions = TopicPartitionList::new();
    for partition in 0..3 {
        partitions.add_partition_offset(topic, partition, Offset::Beginning).unwrap();
    }
    consumer.assign(&partitions).unwrap();

    let receive = |_| {
        let message = consumer.poll(DEADLINE).expect("no message arrived").unwrap();
        let total = total(std::str::from_utf8(message.payload().unwrap()).unwrap());
        let id = message.headers().unwrap().iter().find(|header| header.key == "message_id").unwrap().value;
        assert_eq!(message.key(), Some(&b"42"[..]));
        assert_eq!(id, Some(total.to_string().as_bytes()));
        total
    };
    (0..count).map(receive).collect()
}

fn assert_prints(output: &str, listing: &str) {
    for line in listing.lines() {
        assert!(output.lines().any(|printed| printed == line), "no {line:?} in:\n{output}");
    }
}

#[test]
fn every_row_is_delivered_across_the_switch_and_back() {
    let [create_table, create_index, count_pending, drop_side_tables] = blocks("sql");
    let [first_check, migrate, second_check, start, status, list] = blocks("sh");
    let [first_config, final_config] = blocks("toml");
    let [mapping, message] = blocks("text");

    let site = Site::new(Server::Postgres);
    let broker = Kafka::shared();
    let topic = topic_name();

    let localize = |listing: &str| {
        let listing = listing.replace("postgres://localhost/shop", &site.url);
        listing.replace("localhost:9092", &broker.bootstrap()).replace("shop.events", &topic)
    };
    let configure = |listing: &str| site.write_config(&localize(listing));
    let run = |command: &str| {
        let ended = site.folder.shell(command);
        assert_eq!(ended.code, Some(0), "{command}: {ended:?}");
        ended.stdout
    };
    let pending = || site.value(count_pending);

    broker.create_topic(&topic, 3, &[]).unwrap();
    site.sql(create_table);
    write(&site, "order", 1..=9);
    assert_eq!(old_relay(&site), Vec::from_iter(1..=9));

    // Steps 1 to 5 leave the rows to the old relay.
    write(&site, "order", 10..=19);
    configure(first_config);
    // This check fails until `postbox migrate` has created the side tables, so its exit code is ignored.
    let checked = site.folder.shell(first_check).stdout;
    assert_prints(&checked, mapping);
    assert!(checked.contains(create_index.trim_end().trim_end_matches(';')), "{checked}");

    site.sql(create_index);
    run(migrate);
    configure(final_config);
    let checked = run(second_check);
    assert_prints(&checked, &localize(message));
    // The check previews the message of row 10, which is the first pending one.
    assert!(checked.contains("message_id=10") && !checked.contains("no index"), "{checked}");
    assert_eq!(old_relay(&site), Vec::from_iter(10..=19));

    // Steps 6 to 8. Rows are written while no relay runs, and while postbox runs.
    write(&site, "order", 20..=29);
    assert_eq!(start, "postbox relay\n");
    let relay = site.folder.leading_relay();
    write(&site, "order", 30..=39);
    until("no row is pending", || pending() == "0");
    assert!(run(status).contains("main"));

    // Invoices have no route here, which makes them dead. One of the two is discarded.
    relay.stop();
    configure(&final_config.replace("{ topic", "{ aggregate_type = \"order\", topic"));
    let relay = site.folder.leading_relay();
    write(&site, "invoice", 40..=41);
    until("both invoices are dead", || site.folder.status()["dead"] == 2);
    site.folder.ok(&["events", "discard", "41", "--yes"]);

    // The old relay takes over again.
    relay.stop();
    write(&site, "order", 42..=49);
    let listed = run(list);
    assert!(listed.contains(" dead ") && listed.contains(" discarded "), "{listed}");
    // Discarding row 41 has marked it as published. The dead row 40 is unmarked, so the old relay sends it.
    assert_eq!(old_relay(&site), Vec::from_iter([40].into_iter().chain(42..=49)));
    site.sql(drop_side_tables);
    write(&site, "order", 50..=50);
    assert_eq!(old_relay(&site), [50]);

    // The test's old relay sends nothing to Kafka, so the topic has only what postbox sent.
    assert_eq!(Reader::new(&broker.bootstrap(), &topic).message_count(), 20);
    assert_eq!(consume(&broker.bootstrap(), &topic, 20), Vec::from_iter(20..=39));
}
