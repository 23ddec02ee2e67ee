//! Tests that a receiver handles large messages and large backlogs with bounded memory and traffic.
//!
//! `RECEIVE_MEGABYTES=2000` lengthens the backlog, in rounds of 400 MB.
//!
//! A receiver moves a broker's messages into a consumer's queue table. A gap is a dead event that reports possibly missed
//! messages. `a2` names an event of the aggregate `a`. `apply(n)` completes n events as a worker, and returns their names.

use super::{Scene, foreign, numbered, on_brokers};
use crate::monitoring::{not_ready, ready};
use crate::support::harness::{Running, until};
use crate::support::site::Server;
use postbox_testkit::brokers::nats::{self, Nats};
use postbox_testkit::brokers::rabbitmq::RabbitMq;
use postbox_testkit::brokers::{Foreign, redis::Redis};
use postbox_testkit::services::MariaDb;

/// The bound that the manual promises for one topic, with the default `event_bytes_max`.
const MEMORY_MAX: usize = 256 << 20;
const ROUND_MEGABYTES: usize = 400;

/// Each round starts with this many small messages.
const SMALL_MESSAGES: usize = 300;

/// A round's first receiver is killed after this many messages, when it is among the largest ones.
const MESSAGES_BEFORE_KILL: usize = SMALL_MESSAGES + 5;

on_brokers!(full_tier_a_backlog_of_mixed_sizes_needs_little_memory);
on_brokers!(full_tier_a_huge_message_is_dead_but_intact: kafka redis);
on_brokers!(a_full_queue_takes_what_the_broker_has_pushed: amqp rabbitmq);

fn sized(name: &str, bytes: usize) -> Foreign {
    Foreign { body: vec![b'x'; bytes], ..foreign(name) }
}

/// Returns the peak memory in bytes. The executable's pages do not count, because the kernel can drop them.
fn assert_memory_bounded(receiver: &Running) -> usize {
    let peak = receiver.memory("VmHWM") - receiver.memory("RssFile");
    assert!(peak < MEMORY_MAX, "{} MB", peak >> 20);
    peak
}

/// The largest messages have 16 MiB, the default of `event_bytes_max`. NATS and RabbitMQ get servers of their own that allow
/// that size. Pub/Sub and SQS have lower, fixed limits.
fn full_tier_a_backlog_of_mixed_sizes_needs_little_memory(sink: &'static str) {
    match sink {
        "nats" => {
            let server = Nats::start("max_payload: 17MB").unwrap();
            let stream = nats::Stream::create(server.port, Default::default(), Default::default());
            drains_backlogs(&Scene::at(sink, "", stream), 16 << 20);
        }
        "rabbitmq" => {
            let server = RabbitMq::start().unwrap();
            server.control(&["eval", "application:set_env(rabbit, max_message_size, 20000000)."]).unwrap();
            drains_backlogs(&Scene::at(sink, "", server.queue("order", "quorum", Default::default())), 16 << 20);
        }
        "pubsub" => drains_backlogs(&Scene::new(sink, ""), 9_000_000),
        "sqs" => drains_backlogs(&Scene::new(sink, ""), 1_000_000),
        _ => drains_backlogs(&Scene::new(sink, ""), 16 << 20),
    }
}

/// Small messages come first, so that no reader expects the large ones. The first receiver of each round is killed.
fn drains_backlogs(scene: &Scene, largest: usize) {
    let site = &scene.site;
    let megabytes = std::env::var("RECEIVE_MEGABYTES").map_or(ROUND_MEGABYTES, |text| text.parse().unwrap());
    let half_round_bytes = (ROUND_MEGABYTES << 20) / 2;

    let small = vec![100; SMALL_MESSAGES];
    let large = vec![largest; half_round_bytes.div_ceil(largest)];
    let medium = vec![600_000; half_round_bytes / 600_000];
    let sizes = [small, large, medium].concat();

    for round in 0..megabytes / ROUND_MEGABYTES {
        let before = round * sizes.len();
        let messages =
            (before..).zip(&sizes).map(|(n, bytes)| sized(&format!("{}{n}", ["a", "b", "c"][n % 3]), *bytes));
        let mut messages = Vec::from_iter(messages);
        if scene.sink == "sqs" {
            // Each concurrent request needs a group of its own.
            for (n, message) in messages.iter_mut().enumerate() {
                message.key = (n / 10).to_string();
            }
        }
        scene.produce(&messages);

        let begun = std::time::Instant::now();
        let peaks = [before + MESSAGES_BEFORE_KILL, before + sizes.len()].map(|goal| {
            // Dropping the receiver at the end of this closure kills it.
            let receiver = site.receiver();
            // Each step has its own deadline, so that only a stall fails the test, however long the round takes.
            while let received = site.received()
                && received < goal
            {
                until("more is received", || site.received() > received);
            }
            assert_memory_bounded(&receiver) >> 20
        });
        eprintln!("{}: round {round} took {:.1?}, with peaks of {peaks:?} MB", scene.sink, begun.elapsed());

        // Every byte is stored once, no event is dead, and the numbers of each aggregate ascend.
        let stored = site.sql(
            "SELECT sum(bytes), bool_and(state = 'new' AND number > previous)
             FROM (
               SELECT length(payload) AS bytes, state, number, lag(number, 1, -1) OVER (PARTITION BY lane ORDER BY id) AS previous
               FROM postbox.queue, CAST(substr(event_type, 2) AS int) number
             ) events",
        );
        let bytes_expected = (round + 1) * sizes.iter().sum::<usize>();
        assert_eq!(stored, [[bytes_expected.to_string().as_str(), "t"]]);
    }
}

/// `a2` exceeds `event_bytes_max`, so it is stored as dead. `a4` exceeds it by more than 96 MiB, so it stays in the
/// broker, and a gap reports it. On Kafka, only compression gets them below the topic's limit.
fn full_tier_a_huge_message_is_dead_but_intact(sink: &'static str) {
    let scene = Scene::new(sink, "dead = 'skip'");
    let messages = [foreign("a1"), sized("a2", 110_000_000), foreign("a3"), sized("a4", 130_000_000), foreign("a5")];
    match sink {
        "kafka" => scene.produce_with(&scene.kafka_producer("compression.type", "zstd"), &messages[..3]),
        _ => scene.produce(&messages),
    }

    let receiver = scene.site.receiver();
    assert_eq!(scene.site.apply(2), "a1 a3");

    if sink == "kafka" {
        scene.produce_with(&scene.kafka_producer("compression.type", "zstd"), &messages[3..]);
    }
    assert_eq!(scene.site.apply(1), "a5");

    eprintln!("{sink}: a peak of {} MB", assert_memory_bounded(&receiver) >> 20);
    assert!(scene.gaps().concat().contains("was left in the broker"));
    receiver.stop();

    // This follows the gap's hint. `a2` is a duplicate when it is read again, so it stays dead.
    scene.configure(&scene.topic, "event_bytes_max = '200MB'");
    scene.site.folder.ok(&["seek", "billing", "--to", "start", "--yes"]);
    let _receiver = scene.site.receiver();
    until("the hint has worked", || scene.site.states().contains("a2:dead a4:pending"));

    let whole = "SELECT payload = repeat('x', 110000000)::bytea FROM postbox.queue WHERE event_type = 'a2'";
    assert_eq!(scene.site.sql(whole), [["t"]]);
}

#[test]
fn full_tier_a_kafka_batch_that_cannot_be_expanded_is_named() {
    let scene = Scene::new("kafka", "");
    scene.write("a1");
    // A zstd batch that expands to over 224 MB stops the topic. This one is at offset 1 of partition 0.
    scene.produce_with(&scene.kafka_producer("compression.type", "zstd"), &[sized("a2", 300_000_000)]);

    let receiver = scene.site.receiver();
    not_ready(&receiver, "broker", &["offsets {0: 1}", "postbox seek"]);
    assert_memory_bounded(&receiver);

    scene.site.folder.ok(&["seek", "billing", "--to", "end", "--yes"]);
    scene.write("a3");
    assert_eq!(scene.site.apply(2), "a1 a3");
}

/// RabbitMQ closes a connection that is not read, and counts a delivery for all of its messages.
fn a_full_queue_takes_what_the_broker_has_pushed(sink: &'static str) {
    let scene = Scene::new(sink, "events_max = 1");
    scene.produce(&Vec::from_iter((1..=60).map(|n| sized(&format!("a{n}"), 1 << 20))));

    let receiver = scene.site.receiver();
    not_ready(&receiver, "full", &["is full"]);
    if sink == "rabbitmq" {
        // The reader buffers 16 MiB, so the receiver must store most of the 60 MiB although the queue is full.
        until("the rest fits into memory", || scene.site.received() >= 40);
    }

    assert_eq!(scene.site.apply(60), numbered(1..=60));
    assert_eq!(scene.site.status()["duplicates"], 0);
}

#[test]
fn full_tier_mysql_keeps_an_event_above_its_packet_size() {
    let server = MariaDb::start_with(&["--max-allowed-packet=4M"]).unwrap();
    let mut scene = Scene::on(Server::MySql, "redis", "");
    scene.site.database = server.create_database();
    scene.site.url = server.url(&scene.site.database);
    scene.configure(&scene.topic, "");

    let site = &scene.site;
    let sql = |sql: &str| server.run("root", &format!("USE {}; {sql}", site.database)).unwrap();
    let events = || sql("SELECT concat_ws(' ', event_type, state, length(payload)) FROM queue ORDER BY id");
    site.folder.ok(&["migrate"]);

    // `a2` and `b1` exceed the packet size. They are dead with an empty payload, and their content is in `queue_piece`.
    let large = Foreign { body: b"\xff\0'".repeat(2_000_000), ..foreign("a2") }.header("note", "€".repeat(300_000));
    scene.produce(&[sized("a1", 3_500_000), large, foreign("a3"), sized("b1", 5_000_000)]);
    let _receiver = site.receiver();
    until("all are stored", || events().trim() == "a1 new 3500000\na2 dead 0\na3 new 2\nb1 dead 0");
    site.folder.run(&["events", "retry", "--consumer", "billing", "--yes"]).failed_with(1, &["max_allowed_packet"]);

    sql("SET GLOBAL max_allowed_packet = 8 * 1024 * 1024");
    site.events("retry", &["--type", "a2"]);
    // A retried event has the state `suspect`. Each `€` has three bytes, so the headers have 600,000 more bytes than
    // characters.
    let whole = "SELECT payload = repeat(X'ff0027', 2000000) AND length(headers) - char_length(headers) = 600000
                 FROM queue
                 WHERE state = 'suspect'";
    assert_eq!(sql(whole).trim(), "1");

    // The retry has removed the pieces of `a2`, and the erasure must remove those of `b1`.
    site.folder.ok(&["events", "erase", "--aggregate", &format!("{}/b", scene.topic), "--discard", "--yes"]);
    assert_eq!(sql("SELECT count(*) FROM queue_piece").trim(), "0");
}

#[test]
fn an_idle_redis_stream_causes_no_traffic() {
    let server = Redis::start().unwrap();
    let scene = Scene::at("redis", "", server.stream());
    let counter = |name: &str| -> usize {
        let info: String = scene.redis("INFO all");
        let digits = info.split_once(name).and_then(|(_, rest)| rest.split([',', '\r']).next());
        digits.unwrap().parse().unwrap()
    };
    scene.produce(&[sized("a1", 8 << 20)]);

    let receiver = scene.site.receiver();
    until("the entry is received", || scene.site.received() == 1);
    ready(&receiver);

    // The test's own Redis commands would count as traffic. It therefore watches the lease in the database, until the
    // receiver has had time to inspect the stream twice, which it does every 5 seconds. An inspection that fetched the entry
    // of 8 MiB would far exceed the bound.
    let bytes = counter("total_net_output_bytes:");
    let expiry =
        || scene.site.sql("SELECT expires_us / 1000000 FROM postbox.queue_receiver")[0][0].parse::<u64>().unwrap();
    let goal = expiry() + 11;
    until("the receiver has idled", || expiry() >= goal);
    assert!(counter("total_net_output_bytes:") - bytes < 100_000);
}
