//! Tests where a receiver continues after a restore, a seek, or the loss of a topic, a consumer group or messages.
//!
//! A receiver moves a broker's messages into a consumer's queue table, and stores its position in `queue_topic`. If it may
//! have missed messages, it must store a gap: a dead event that reports the loss.
//!
//! `a2` names an event of the aggregate `a`. `scene.write` produces straight to the broker, and `scene.receives` asserts
//! that exactly the given events are then applied. `scene.trim(n)` leaves each partition its last n messages.
//! `lose_commits` returns the consumer's rows to the last `back_up`; `restore` also recreates `queue_topic`, as a dump
//! does.

use super::{Scene, foreign, numbered, on_brokers};
use crate::monitoring::{not_ready, ready};
use crate::support::harness::{DEADLINE, until};
use crate::support::site::Server;
use async_nats::jetstream::stream::{Config, RetentionPolicy};
use postbox_testkit::brokers::nats::{self, Nats};
use postbox_testkit::services::{PgVersion, Postgres};
use rdkafka::producer::Producer;
use serde_json::json;

const NO_GAPS: [&str; 0] = [];

on_brokers!(a_restored_database_rewinds: kafka nats redis);
on_brokers!(a_restore_from_before_the_first_read_leaves_a_gap: kafka nats redis);
on_brokers!(a_queue_leaves_a_gap_for_lost_commits: amqp pubsub rabbitmq sqs);
on_brokers!(a_lost_group_continues_where_it_was: kafka nats redis);
on_brokers!(a_recreated_topic_is_read_from_its_start: kafka nats redis);
on_brokers!(a_topic_recreated_during_startup_leaves_a_gap: kafka nats redis);
on_brokers!(a_topic_recreated_after_a_seek_leaves_a_gap: kafka nats redis);
on_brokers!(only_unread_messages_leave_a_gap: kafka nats redis);
on_brokers!(an_adopted_group_can_only_rewind_the_consumer: kafka nats redis);
on_brokers!(seek_previews_and_moves_a_running_receiver: kafka nats redis);

fn a_restored_database_rewinds(sink: &'static str) {
    assert_rewinds(&Scene::new(sink, ""));
}

#[test]
fn a_restored_mysql_database_rewinds() {
    assert_rewinds(&Scene::on(Server::MySql, "redis", ""));
}

fn assert_rewinds(scene: &Scene) {
    let site = &scene.site;
    let receiver = site.receiver();
    scene.write(&numbered(1..=50));
    site.apply(50);
    site.back_up();
    scene.write(&numbered(51..=100));
    site.apply(50);

    site.lose_commits();
    assert_eq!(site.apply(50), numbered(51..=100), "while the topic is idle");

    site.lose_commits();
    scene.write(&numbered(101..=150));
    assert_eq!(site.apply(100), numbered(51..=150), "before anything newer");

    receiver.stop();
    site.lose_commits();
    scene.receives(&numbered(51..=150));
    assert_eq!(scene.gaps(), NO_GAPS);
}

/// The backup has no position to rewind to, so an operator must choose one with `postbox seek`.
fn a_restore_from_before_the_first_read_leaves_a_gap(sink: &'static str) {
    let scene = Scene::new(sink, "");
    scene.site.back_up();
    scene.move_group_to_start();
    scene.write("a1");
    scene.receives("a1");

    scene.site.lose_commits();
    let _receiver = scene.site.receiver();
    until("the gap is stored", || scene.gaps().concat().contains("postbox seek"));

    scene.site.folder.ok(&["seek", "billing", "--to", "start", "--yes"]);
    assert_eq!(scene.site.apply(1), "a1");
}

/// These brokers delete a message once it is acknowledged, so the receiver cannot rewind and can only report the loss.
fn a_queue_leaves_a_gap_for_lost_commits(sink: &'static str) {
    let scene = Scene::new(sink, "");
    let site = &scene.site;
    scene.write("a1");
    scene.receives("a1");
    site.back_up();

    let receiver = site.receiver();
    scene.write("a2");
    assert_eq!(site.apply(1), "a2");
    assert_eq!(scene.gaps(), NO_GAPS);

    site.lose_commits();
    until("the running receiver notices", || scene.gaps().concat().contains("has lost commits"));
    receiver.stop();

    site.restore();
    let _receiver = site.receiver();
    until("a new receiver notices", || scene.gaps().concat().contains("was restored"));
    site.folder.run(&["seek", "billing", "--to", "start"]).failed_with(2, &["has no position"]);
}

/// A promoted standby may lack the last commits, which RabbitMQ cannot deliver again. A second start adds no second gap.
#[test]
fn full_tier_a_promoted_standby_leaves_a_gap_behind_a_queue() {
    let primary = Postgres::start(PgVersion::installed()).unwrap();
    let mut scene = Scene::new("rabbitmq", "");
    let mut gaps_on = |server: &Postgres| {
        scene.site.url = server.url("postgres");
        scene.configure(&scene.topic, "");
        scene.site.folder.ok(&["migrate"]);

        let receiver = scene.site.receiver();
        ready(&receiver);
        receiver.stop();
        scene.site.status()["dead"].clone()
    };
    assert_eq!(gaps_on(&primary), 0);

    let standby = primary.standby(None).unwrap();
    standby.execute("postgres", "SELECT pg_promote()").unwrap();
    assert_eq!([gaps_on(&standby), gaps_on(&standby)], [1, 1]);
}

/// `begin = 'now'` skips `a1`. It would also skip `a2` and `a3` if the receiver began anew, instead of at its stored
/// position.
fn a_lost_group_continues_where_it_was(sink: &'static str) {
    let scene = Scene::new(sink, "begin = 'now'");
    scene.write("a1");
    let receiver = scene.site.receiver();
    ready(&receiver);
    receiver.stop();

    for name in ["a2", "a3"] {
        assert!(scene.delete_group());
        scene.write(name);
        scene.receives(name);
    }
    assert_eq!(scene.gaps(), NO_GAPS);
}

/// When the receiver wakes up, the new topic is already longer than the stored position.
fn a_recreated_topic_is_read_from_its_start(sink: &'static str) {
    let scene = Scene::new(sink, "");
    let receiver = scene.site.receiver();
    scene.write(&numbered(1..=20));
    scene.site.apply(20);

    receiver.signal("STOP");
    scene.recreate();
    scene.write(&numbered(21..=70));
    receiver.signal("CONT");

    assert_eq!(scene.site.apply(50), numbered(21..=70));
    assert_eq!(scene.gaps().len(), 1, "{:?}", scene.gaps());
}

#[test]
fn a_recreated_redis_stream_may_repeat_its_ids() {
    let scene = Scene::new("redis", "");

    for name in ["a1", "a2"] {
        scene.recreate();
        scene.redis::<()>(&format!("XADD KEY 1-0 type {name}"));
        scene.receives(name);
    }
}

/// The receiver has inspected the old topic, and is storing what it found there.
fn a_topic_recreated_during_startup_leaves_a_gap(sink: &'static str) {
    let scene = Scene::new(sink, "");
    let site = &scene.site;
    scene.write("a1");
    scene.receives("a1");
    scene.write("a2");
    scene.delete_group();

    let (holder, connection) =
        scene.runtime.block_on(tokio_postgres::connect(&site.url, tokio_postgres::NoTls)).unwrap();
    scene.runtime.spawn(connection);
    let run = |sql| scene.runtime.block_on(holder.execute(sql, &[])).unwrap();
    run("BEGIN");
    run("LOCK TABLE postbox.queue_topic IN SHARE MODE");

    // The lock stops the receiver at its first write, so that the topic can be replaced at exactly that point.
    let _receiver = site.receiver();
    let waiting = "SELECT 1
                   FROM pg_locks
                   WHERE NOT granted
                     AND pg_backend_pid() = ANY (pg_blocking_pids(pid))";
    until("the receiver stores its position", || run(waiting) > 0);

    scene.recreate();
    scene.write("a3 a4");
    run("COMMIT");

    assert_eq!(site.apply(2), "a3 a4");
    assert_eq!(scene.gaps().len(), 1, "{:?}", scene.gaps());
}

fn a_topic_recreated_after_a_seek_leaves_a_gap(sink: &'static str) {
    let scene = Scene::new(sink, "");
    scene.write("a1");
    scene.receives("a1");
    scene.site.folder.ok(&["seek", "billing", "--to", "end", "--yes"]);

    scene.write("a2");
    scene.recreate();
    scene.write("a3 a4");
    scene.receives("a3 a4");
    assert_eq!(scene.gaps().len(), 1, "{:?}", scene.gaps());
}

fn only_unread_messages_leave_a_gap(sink: &'static str) {
    let scene = Scene::new(sink, "");

    // The gaps add up. `a1` is trimmed before the consumer has a position, so only the loss of `a4` and `a5` counts.
    for (written, kept, gaps) in [("a1 a2", "a2", 0), ("a3", "a3", 0), ("a4 a5 a6", "a6", 1), ("a7", "a7", 1)] {
        scene.write(written);
        scene.trim(1);
        scene.receives(kept);
        assert_eq!(scene.gaps().len(), gaps, "{:?}", scene.gaps());
    }

    // Kafka numbers its messages from 0 and NATS from 1. For Redis, the gap gives the number of lost entries.
    let lost = match sink {
        "kafka" => "offsets 3 to 4",
        "nats" => "messages 4 to 5",
        _ => "entries: 2,",
    };
    assert!(scene.gaps()[0].contains(lost), "{:?}", scene.gaps());

    scene.write("a8");
    scene.trim(0);
    let _receiver = scene.site.receiver();
    until("an empty topic has its gap too", || scene.gaps().len() == 2);
}

#[test]
fn redis_counts_its_gaps_after_a_deletion() {
    let scene = Scene::new("redis", "");
    let add = |numbers: [u32; 3]| {
        for n in numbers {
            scene.redis::<()>(&format!("XADD KEY {n}-0 type a{n} aggregate_id a"));
        }
    };

    add([1, 2, 3]);
    scene.receives("a1 a2 a3");

    add([4, 5, 6]);
    scene.redis::<()>("XDEL KEY 2-0 5-0");
    scene.receives("a4 a6");

    add([7, 8, 9]);
    scene.trim(1);
    scene.receives("a9");

    // The first gap is entry 5, because entry 2 had been read before its deletion. The second is entries 7 and 8.
    let gaps = scene.gaps();
    assert_eq!(gaps.len(), 2, "{gaps:?}");
    assert!(gaps[0].contains("entries: 1,"), "{gaps:?}");
    assert!(gaps[1].contains("entries: 2,"), "{gaps:?}");
}

/// Without a stored position, a receiver starts where the broker's group is. Afterwards, it starts at the lower of the two,
/// because a group that was moved ahead looks the same as a restored database.
fn an_adopted_group_can_only_rewind_the_consumer(sink: &'static str) {
    let scene = Scene::new(sink, "");
    scene.write("a1");
    scene.move_group_to_end();
    scene.write("a2");
    scene.receives("a2");
    assert!(!scene.check().contains("ahead"));

    scene.write("a3");
    scene.move_group_to_end();
    assert!(scene.check().contains("postbox seek billing --to end"));
    scene.receives("a3");
    assert!(scene.check().contains("postbox seek billing --to end"), "the hint remains after the group has moved back");

    // All three messages are read again, and the inbox drops the two that were applied.
    scene.move_group_to_start();
    scene.receives("a1");
    assert_eq!(scene.gaps(), NO_GAPS);
}

fn seek_previews_and_moves_a_running_receiver(sink: &'static str) {
    let scene = Scene::new(sink, "");
    let site = &scene.site;
    let seek = |to: &str, flag: &str| site.folder.ok(&["seek", "billing", "--to", to, flag]).stderr;

    scene.write("a1");
    scene.receives("a1");

    scene.write("a2");
    assert!(seek("end", "--dry-run").contains("SKIPS"));
    site.folder.run(&["seek", "billing", "--to", "end"]).failed_with(2, &["--yes"]);
    site.folder.run(&["seek", "billing", "--to", "2999-01-01"]).failed_with(2, &["in the future"]);
    let between = jiff::Timestamp::now().to_string();
    scene.write("a3");

    seek("end", "--yes");
    scene.write("a4");
    let _receiver = site.receiver();
    assert_eq!(site.apply(1), "a4");

    // Each seek reaches one of the skipped events. The inbox drops the others as duplicates.
    for (to, name) in [(&*between, "a3"), ("start", "a2")] {
        assert!(seek(to, "--yes").contains("reads messages again"));
        assert_eq!(site.apply(1), name);
    }
    assert_eq!(scene.gaps(), NO_GAPS);
    assert_eq!(site.sql("SELECT count(*) FROM postbox.queue_operation WHERE verb = 'seek'"), [["3"]]);
}

#[test]
fn seek_does_not_go_back_past_a_change_of_ids_on_postgres_or_mysql() {
    for server in [Server::Postgres, Server::MySql] {
        let scene = Scene::on(server, "redis", "");
        let seek = ["seek", "billing", "--to", "1h", "--yes", "--allow-repeats"];
        let without_allow_repeats = &seek[..5];

        scene.write("a1");
        scene.receives("a1");
        scene.site.folder.ok(&["seek", "billing", "--to", "start", "--dry-run"]);

        // Ids now come from the position in the broker, so the inbox would not recognize `a1` if it were read again.
        scene.configure(&scene.topic, "fields.event_id = 'position'");
        scene.site.folder.run(without_allow_repeats).failed_with(1, &["--allow-repeats"]);
        scene.write("a2");
        scene.receives("a2");
        scene.site.folder.run(without_allow_repeats).failed_with(1, &["--allow-repeats"]);

        scene.site.folder.ok(&seek);
        scene.receives("a1");
    }
}

/// The stream is restored from a backup, and then grows past the stored position.
#[test]
fn a_diverged_redis_stream_leaves_a_gap() {
    let scene = Scene::new("redis", "");
    let add = |id: u32, name: &str| {
        scene.redis::<()>(&format!("XADD KEY {id}-0 type {name} message_id {name} aggregate_id a"))
    };

    add(1, "a1");
    scene.receives("a1");
    scene.redis::<()>("COPY KEY KEY.saved");
    add(2, "a2");
    scene.receives("a2");

    scene.redis::<()>("RENAME KEY.saved KEY");
    add(2, "a3");
    add(3, "a4");
    scene.receives("a3 a4");
    assert_eq!(scene.gaps().len(), 1);
}

/// The test edits the position as if the receiver had read a message 2, which a restore of the stream has then lost. The
/// inbox has forgotten message 1, so reading that one again would show as a repeat.
#[test]
fn a_nats_stream_is_read_from_where_it_diverged() {
    let scene = Scene::new("nats", "");
    scene.write("a1");
    scene.receives("a1");
    scene.site.sql(
        r#"UPDATE postbox.queue_topic SET position = position::jsonb || '{"sequence": 2, "checked": 2}';
           DELETE FROM postbox.inbox"#,
    );

    scene.delete_group();
    scene.write("a3 a4");
    scene.receives("a3 a4");
    assert_eq!(scene.gaps().len(), 1);
}

/// To keep a position, the receiver queries stored messages, but a leaf node disconnects if a reply exceeds `max_payload`.
/// So a stream without a size limit (-1) gets no position, and `postbox check` asks for a limit of some size "or less".
#[test]
fn a_nats_leaf_node_has_a_position_only_if_every_reply_fits() {
    let port = postbox_testkit::services::free_port().unwrap();
    let hub = Nats::start_in_domain("hub", &format!("leafnodes {{ listen: 127.0.0.1:{port} }}")).unwrap();
    let leaf = format!("leafnodes {{ remotes: [{{ url: \"nats://127.0.0.1:{port}\" }}] }}");
    let leaf = Nats::start_in_domain("leaf", &leaf).unwrap();

    for (max_message_size, positions) in [(-1, "0"), (100_000, "1")] {
        let config = Config { max_message_size, ..Config::default() };
        let mut scene = Scene::at("nats", "", nats::Stream::create(hub.port, Default::default(), config));
        scene.write("a1");
        scene.options = format!("url = '127.0.0.1:{}'\ndomain = 'hub'", leaf.port);
        scene.configure(&scene.topic, "");

        scene.receives("a1");
        assert_eq!(scene.site.sql("SELECT count(position) FROM postbox.queue_topic"), [[positions]]);
        assert_eq!(scene.check().contains("or less"), positions == "0");
    }
}

/// The receiver reads only committed records, so the group is beyond the end that it can see. That must not count as a gap.
/// The group's previous consumer has read uncommitted records.
#[test]
fn a_kafka_group_may_be_past_an_open_transaction() {
    let scene = Scene::new("kafka", "");
    scene.write("a1");
    let producer = scene.kafka_producer("transactional.id", &scene.topic);
    producer.init_transactions(DEADLINE).unwrap();
    producer.begin_transaction().unwrap();
    scene.produce_with(&producer, &[foreign("a2")]);
    scene.move_group_to_end();

    let receiver = scene.site.receiver();
    ready(&receiver);
    producer.commit_transaction(DEADLINE).unwrap();
    scene.write("a3");
    assert_eq!(scene.site.apply(1), "a3");
    assert_eq!(scene.gaps(), NO_GAPS);
}

#[test]
fn a_second_nats_stream_under_the_wildcard_is_reported() {
    let scene = Scene::new("nats", "");
    scene.configure(&format!("*.{}", scene.nats_stream()), "");
    let receiver = scene.site.receiver();
    ready(&receiver);

    let name = format!("second-{}", scene.nats_stream());
    let config = json!({ "name": name, "subjects": [format!("second.{}", scene.nats_stream())] });
    scene.nats().api(&format!("STREAM.CREATE.{name}"), &config);
    not_ready(&receiver, "broker", &["several streams", &name]);
}

#[test]
fn other_nats_subjects_may_expire_beside_an_idle_consumer() {
    let scene = Scene::new("nats", "");
    scene.add_subjects();
    let _receiver = scene.site.receiver();
    scene.write("a1");
    scene.site.apply(1);

    scene.nats().request(&format!("{}.other", scene.topic), &foreign("b1"));
    // `checked` is the sequence number up to which the receiver has looked for gaps.
    let read_checked = "SELECT position::json ->> 'checked' FROM postbox.queue_topic";
    until("the receiver has passed the other subject's message", || scene.site.sql(read_checked) == [["2"]]);
    scene.trim(0);

    scene.write("a2");
    assert_eq!(scene.site.apply(1), "a2");
    assert_eq!(scene.gaps(), NO_GAPS);
}

#[test]
fn a_restore_leaves_a_gap_if_nats_deletes_on_ack() {
    for retention in [RetentionPolicy::WorkQueue, RetentionPolicy::Interest] {
        let scene = Scene::at("nats", "", nats::Stream::shared(Config { retention, ..Config::default() }));
        let receiver = scene.site.receiver();
        ready(&receiver);
        receiver.stop();
        scene.site.back_up();

        for name in ["a1", "a2"] {
            scene.write(name);
            scene.receives(name);
        }
        assert_eq!(scene.gaps(), NO_GAPS);

        scene.write("a3");
        scene.site.lose_commits();
        scene.receives("a3");
        assert_eq!(scene.gaps().len(), 1);
    }
}

/// The user `old` lacks the permissions that stored positions need. It must still receive, and `postbox check` names them.
#[test]
fn the_permissions_of_release_0_3_still_suffice() {
    let server = Nats::start(&format!(
        r#"authorization {{ users = [
             {{ user: relay, password: {0:?} }}
             {{ user: old, password: {0:?},
                permissions: {{ publish: ["$JS.API.STREAM.NAMES", "$JS.API.CONSUMER.>", "$JS.ACK.>"] }} }}
           ] }}"#,
        nats::PASSWORD
    ));
    let server = server.unwrap();
    let login = async_nats::ConnectOptions::with_user_and_password("relay".into(), nats::PASSWORD.into());
    let on_nats = Scene::at("nats", "", nats::Stream::create(server.port, login, Config::default()));

    let on_redis = Scene::new("redis", "");
    on_redis.redis::<()>(
        "ACL SETUSER old on nopass ~KEY +multi +exec +xgroup +xread +xreadgroup +xpending +xrange +xack +xinfo +type",
    );

    for (mut scene, user, hint) in [(on_nats, "//relay:", "STREAM.MSG.GET"), (on_redis, "//:", "allow EVAL")] {
        scene.options = scene.options.replace(user, "//old:");
        scene.configure(&scene.topic, "");

        for names in [numbered(1..=150), numbered(151..=152)] {
            scene.write(&names);
            scene.receives(&names);
        }
        assert!(scene.site.folder.run(&["check"]).stdout.contains(hint));
        assert_eq!(scene.gaps(), NO_GAPS);
    }
}
