//! Tests that the Kafka sink honours the key, partition, timestamp and headers of a verbatim record.
//!
//! A record is verbatim if the source dictates those parts, instead of leaving them to the route and the sink.

use crate::consumer::{plaintext, read_all};
use crate::kafka::{pump, sink, topic};
use crate::parts;
use postbox_engine::{EventParts, Message, PageBuilder, Route, Verbatim};
use postbox_testkit::services::Kafka;
use std::collections::BTreeSet;

/// A message of the aggregate `aggregate`, whose row id and payload are `number`.
fn verbatim(topic: &str, number: u8, aggregate: &str, record: Verbatim<'_>) -> Message {
    // The 0 is only the capacity to reserve for headers.
    let mut encoder = record.encoder(0);
    encoder.header("empty", Some(b""));
    encoder.header("null", None);

    let mut page = PageBuilder::default();
    page.push(&EventParts { destination: Some(topic), ..parts(number.into(), aggregate, Some(&[number])) });
    page.set_last_verbatim(&encoder.finish());
    // The event names its own topic, so it needs no routing rule. `false` says that it is not a replay.
    Route::new(vec![]).unwrap().message(&page.finish()[0], false).unwrap().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn records_arrive_as_described_and_impossible_ones_are_rejected() {
    const YEAR_2200_MS: i64 = 7_258_118_400_000;
    // The broker would delete the record with the old timestamp at its next retention check.
    let topic = topic(2, &[("retention.ms", "-1")]);
    let bootstrap = Kafka::shared().bootstrap();

    // "21" hashes to partition 0, and "abc" to partition 1.
    let records = [
        // The record's key decides the partition, and not the aggregate id.
        ("21", Verbatim::new(Some(b"abc"))),
        // An explicit partition overrides the key's hash.
        ("a", Verbatim::new(Some(b"abc")).with_partition(Some(0)).with_timestamp_ms(Some(1_700_000_000_123))),
        ("b", Verbatim::new(Some(b"21")).with_partition(Some(1))),
        // With a null key, the aggregate id decides the partition.
        ("abc", Verbatim::new(None)),
        ("c", Verbatim::new(Some(b"")).with_partition(Some(0))),
        // The last two are rejected: the topic has no partition 2, and the broker refuses a timestamp so far ahead.
        ("d", Verbatim::new(Some(b"k")).with_partition(Some(2))),
        ("e", Verbatim::new(Some(b"k")).with_timestamp_ms(Some(YEAR_2200_MS))),
    ];

    let messages = records.iter().zip(0..).map(|((aggregate, record), n)| verbatim(&topic, n, aggregate, *record));
    // `pump` sends in batches of up to 100, and returns the row ids of the rejected events.
    let rejected = pump(&sink(&bootstrap), messages.collect(), 100, |_| {}).await;
    assert_eq!(rejected, BTreeSet::from([5, 6]));

    let seen = read_all(&plaintext(&bootstrap), &topic, 2);
    let arrived = |n: u8| seen.iter().find(|seen| seen.payload == Some(vec![n])).unwrap();
    let placed = [0, 1, 2, 3, 4].map(|n| (arrived(n).key.as_deref(), arrived(n).partition));
    assert_eq!(placed, [(Some(&b"abc"[..]), 1), (Some(b"abc"), 0), (Some(b"21"), 1), (None, 1), (Some(b""), 0)]);
    assert_eq!(arrived(1).timestamp_ms, Some(1_700_000_000_123));
    // The two headers are `empty` and `null`, so the route has added none of its own.
    assert_eq!((arrived(0).headers.len(), &arrived(0).null_headers[..]), (2, &["null".to_owned()][..]));
}
