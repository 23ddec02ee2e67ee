//! The NATS and RabbitMQ sinks on three nodes: a destination that is full, and a leader that is killed.

use super::common::*;
use async_nats::ConnectOptions;
use async_nats::jetstream::stream::{Config, DiscardPolicy};
use lapin::types::{AMQPValue, FieldTable};
use postbox_engine::{Message, SendErrorKind, Sink};
use postbox_sinks::nats::NatsSink;
use postbox_sinks::rabbitmq::RabbitMqSink;
use postbox_testkit::brokers::Target;
use postbox_testkit::brokers::nats::{Nats, Stream};
use postbox_testkit::brokers::rabbitmq::{self, RabbitMq};
use std::collections::BTreeSet;
use std::time::Duration;

const EVENTS: usize = 50;

/// How many messages a limited destination can store.
const CAPACITY: usize = 10;

fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async { tokio::time::timeout(Duration::from_secs(900), Box::pin(test)).await.unwrap() });
}

/// Each message has a body of 10 bytes and an aggregate of its own, so that no message waits for another.
fn events(target: &impl Target, count: usize) -> Vec<Message> {
    (0..count).map(|_| message(&target.topic(), 10)).collect()
}

fn ids(messages: &[Message]) -> BTreeSet<[u8; 16]> {
    messages.iter().map(|message| message.event.event_id()).collect()
}

/// Sends once as a relay would, and removes the acknowledged messages. After a timeout, all of them stay unsent.
/// Asserts that no outcome blames a message, because a full or unavailable destination must not use an event's attempts.
async fn send(sink: &impl Sink, unsent: &mut Vec<Message>) {
    let Ok(outcomes) = tokio::time::timeout(Duration::from_secs(20), sink.send(unsent)).await else { return };
    let is_blamed = |kind: &_| matches!(kind, Some(SendErrorKind::Rejected | SendErrorKind::Failed));
    assert!(!kinds(&outcomes).iter().any(is_blamed), "{outcomes:?}");

    let mut outcomes = outcomes.into_iter();
    unsent.retain(|_| outcomes.next().unwrap().is_err());
}

async fn send_all(sink: &impl Sink, mut unsent: Vec<Message>) {
    while !unsent.is_empty() {
        send(sink, &mut unsent).await;
        postbox_testkit::poll_pause().await;
    }
}

/// Returns the messages that a full destination has not acknowledged, after several retries.
async fn overfill(sink: &impl Sink, all: &[Message]) -> Vec<Message> {
    send_all(sink, all[..CAPACITY].to_vec()).await;

    let mut unsent = all[CAPACITY..].to_vec();
    for _ in 0..5 {
        send(sink, &mut unsent).await;
    }
    unsent
}

/// Calls `kill` while messages are in flight, and sends all of them.
async fn send_during_crash(sink: &impl Sink, all: &[Message], kill: impl FnOnce()) {
    let (before, after) = all.split_at(all.len() / 2);
    let sending = async {
        for batch in before.chunks(20) {
            send_all(sink, batch.to_vec()).await;
        }
    };
    let killing = async {
        tokio::task::yield_now().await;
        tokio::task::block_in_place(kill);
    };

    tokio::join!(sending, killing);
    send_all(sink, after.to_vec()).await;
}

fn nats_loses_nothing(version: &str) {
    let mut nodes = Nats::cluster(version).unwrap();
    run(async {
        let urls = nodes.each_ref().map(|node| format!("nats://127.0.0.1:{}", node.port)).join(",");
        let sink = NatsSink::new(&toml::from_str(&format!("url = {urls:?}")).unwrap()).unwrap();

        // The duplicate window outlasts the test, so a refused event must not count as a duplicate of itself.
        let config = Config {
            num_replicas: 3,
            max_messages: CAPACITY as i64,
            discard: DiscardPolicy::New,
            duplicate_window: Duration::from_secs(3_600),
            ..Config::default()
        };
        let stream = Box::pin(Stream::create(nodes[0].port, ConnectOptions::new(), config)).await.unwrap();

        let all = events(&stream, EVENTS);
        let unsent = overfill(&sink, &all).await;
        assert_eq!(arrived(&stream).await, &ids(&all) - &ids(&unsent), "only what is stored may be acknowledged");
        assert_eq!(unsent.len(), EVENTS - CAPACITY);

        let unlimited = Config { max_messages: -1, ..stream.stream.cached_info().config.clone() };
        async_nats::jetstream::new(stream.client.clone()).update_stream(unlimited).await.unwrap();
        send_all(&sink, unsent).await;
        assert_eq!(arrived(&stream).await, ids(&all));

        let leader = stream.stream.get_info().await.unwrap().cluster.unwrap().leader.unwrap();
        let leader = nodes.iter_mut().find(|node| format!("n{}", node.port) == leader).unwrap();
        let more = events(&stream, 400);
        send_during_crash(&sink, &more, || leader.crash().unwrap()).await;

        // The reader's own connection, and the cluster's leader, may have gone too.
        let received = loop {
            if let Ok(Ok(received)) = tokio::time::timeout(Duration::from_secs(20), stream.received()).await {
                break received;
            }
            postbox_testkit::poll_pause().await;
        };
        assert_eq!(BTreeSet::from_iter(received.iter().map(|message| message.event_id)), &ids(&all) | &ids(&more));
    });
}

#[test]
fn full_tier_nats_2_10_loses_nothing() {
    nats_loses_nothing("2.10.26");
}

#[test]
fn full_tier_nats_2_11_loses_nothing() {
    nats_loses_nothing("2.11.11");
}

#[test]
fn full_tier_the_newest_nats_loses_nothing() {
    nats_loses_nothing("2.15.1");
}

#[test]
fn full_tier_rabbitmq_4_loses_nothing() {
    let [mut first, second, third] = RabbitMq::cluster().unwrap();
    run(async {
        let sink = |url: &str, options: &str| {
            RabbitMqSink::new(&toml::from_str(&format!("url = {url:?}\n{options}")).unwrap()).unwrap()
        };
        let url = rabbitmq::url(second.port);
        let mut limit = FieldTable::default();
        limit.insert("x-max-length".into(), AMQPValue::LongInt(CAPACITY as i32));
        limit.insert("x-overflow".into(), AMQPValue::LongString("reject-publish".into()));
        let full = third.queue("full", "quorum", limit).await.unwrap();
        let relay = sink(&url, "");

        // A quorum queue tells its publishers late that it is full, so it takes more than its limit.
        let mut all = Vec::new();
        let mut unsent = Vec::new();
        while unsent.is_empty() {
            unsent = events(&full, EVENTS);
            all.extend(unsent.clone());
            send(&relay, &mut unsent).await;
        }

        let mut stored = BTreeSet::new();
        while stored != ids(&all) {
            while let Some(got) = full.channel.basic_get("full".into(), Default::default()).await.unwrap() {
                stored.insert(rabbitmq::decode_delivery(&got.delivery).unwrap().event_id);
                got.delivery.ack(Default::default()).await.unwrap();
            }
            let acknowledged = &ids(&all) - &ids(&unsent);
            assert!(stored.is_superset(&acknowledged), "only what is stored may be acknowledged");
            send(&relay, &mut unsent).await;
        }

        // Since 4.2, looking a name up needs a permission on it. The user `limited` has none on this queue, which must
        // not fail `postbox check`. `diagnostics` returns that command's failed lines.
        let limited = sink(&url.replace("relay", "limited"), "");
        assert_eq!(diagnostics(&limited, "full").await, [""; 0]);

        // The node that declares a queue leads it. The sink uses `second` and the test reads through `third`, so both
        // connections survive the leader's crash.
        first.queue("orders", "quorum", FieldTable::default()).await.unwrap();
        let orders = third.queue("orders", "quorum", FieldTable::default()).await.unwrap();
        let more = events(&orders, 400);
        send_during_crash(&relay, &more, || first.crash().unwrap()).await;
        assert_eq!(arrived(&orders).await, ids(&more));
    });
}
