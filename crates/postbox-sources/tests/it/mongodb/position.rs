//! Where a MongoDB stream starts, and how it recovers after losing its position in the change stream.

use super::{Shop, options};
use crate::change_log::{DEADLINE, claim, config, name, publish, settle, take};
use futures_util::TryStreamExt;
use mongodb::bson::{DateTime, Document, doc};
use mongodb::options::ClientOptions;
use postbox_engine::{Source, SourceErrorKind, Verdict};
use postbox_sources::SourceConfig;
use postbox_sources::acts::{Moment, Selection};
use postbox_sources::admin::Resend;
use postbox_testkit::brokers::mongodb::{Mongod, url};
use std::time::Duration;
use tokio::time::timeout;

impl Shop {
    /// Asserts that a relay, `status` and `check` report the lost position, and returns the recovery plan.
    async fn assert_lost(&self, reason: &str, resend: Resend) -> String {
        let error = self.source(&config()).acquire().await.unwrap_err();
        assert!(error.kind == SourceErrorKind::Refused && error.message.contains(reason), "{error}");
        assert_eq!(error.hint(), Some("run `postbox recover main`"));

        assert!(self.admin().status().await.unwrap()[0].last_error.as_ref().unwrap().contains(reason));
        assert!(self.admin().check().await.iter().any(|finding| !finding.is_ok() && finding.what.contains(reason)));
        self.admin().plan_recovery("main", resend).await.unwrap().unwrap()
    }

    async fn start_and_stop(&self) {
        self.acquired().await.release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_is_in_time_order_and_resumes_after_a_restart() {
    let shop = Shop::without_origin().await;
    let ids = [doc! { "n": 1 }.into(), "z".into(), mongodb::bson::Bson::from(7), "$a".into()];
    let at = |n: usize| DateTime::from_millis(1_700_000_000_000 + n as i64);
    let document = |(n, id)| doc! { "_id": id, "key": "a", "payload": format!("{n}"), "createdAt": at(n) };
    shop.outbox().insert_many(ids.into_iter().enumerate().rev().map(document)).await.unwrap();

    let small = postbox_engine::ClaimLimit { events_max: 2, bytes_max: 1 << 20 };
    let group = options(&shop.url).group(&mut Default::default(), &config(), 1 << 20).unwrap();
    let source = postbox_engine::Group::source(&group, 0, 1, small);
    source.acquire().await.unwrap();
    let mut sent = publish(&source, 1).await;
    source.release().await.unwrap();
    assert!(sent.len() < 4 && shop.admin().status().await.unwrap()[0].pending > 0);

    shop.write("a4").await;
    sent.extend(publish(&shop.acquired().await, 5 - sent.len()).await);
    assert_eq!(sent, ["a0", "a1", "a2", "a3", "a4"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_orders_by_any_time_field_then_by_sequence() {
    let shop = Shop::without_origin().await;
    let document = |(id, n, name, time): (i32, i32, &str, i64)| {
        doc! { "_id": id, "key": "a", "payload": n.to_string(), "seq": n, name: DateTime::from_millis(time) }
    };
    let documents = [(3, 0, "createdAt", 1), (2, 1, "created_at", 2), (1, 2, "createdAt", 2)];
    shop.outbox().insert_many(documents.map(document)).await.unwrap();

    assert_eq!(publish(&shop.acquired().await, 3).await, ["a0", "a1", "a2"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn text_times_are_compared_as_times() {
    let shop = Shop::without_origin().await;
    let times = ["10:00:00+02:00", "09:00:00Z", "09:00:00.1Z", "09:00:00.12Z", "09:00:00.120000001Z", "05:00:00-05:00"];
    let document = |(n, time)| {
        let created_at = format!("2026-01-31T{time}");
        doc! { "_id": 9 - n, "key": "a", "payload": format!("{n}"), "createdAt": created_at }
    };
    shop.outbox().insert_many((0..).zip(times).map(document)).await.unwrap();
    shop.write("a6").await;

    assert_eq!(publish(&shop.acquired().await, 7).await, ["a0", "a1", "a2", "a3", "a4", "a5", "a6"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_oplog_that_has_passed_the_migration_is_reported_full_tier() {
    let server = Mongod::single_member(&["--oplogSize", "1", "--syncdelay", "1"]).unwrap();
    let shop = Shop::at(url(&[server.port], "shop")).await;
    let overwrite_oplog = async {
        while !shop.admin().check().await.iter().any(|finding| finding.what.contains("no longer reaches back")) {
            shop.database.collection("filler").insert_one(doc! { "text": "x".repeat(1 << 20) }).await.unwrap();
        }
    };
    timeout(DEADLINE, overwrite_oplog).await.unwrap();

    shop.write("a1").await;
    shop.outbox().delete_many(doc! {}).await.unwrap();
    shop.admin().migrate("outbox").await.unwrap();
    shop.write("a2").await;

    assert!(shop.assert_lost("oplog no longer contains", Resend::All).await.contains("Not recoverable"));
    shop.admin().recover("main", Resend::All).await.unwrap();
    assert_eq!(publish(&shop.acquired().await, 1).await, ["a2"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_stream_reads_every_insert_since_the_migration_in_commit_order() {
    let shop = Shop::new().await;
    shop.outbox().insert_many((1..4).map(|n| doc! { "_id": -n, "key": "a", "payload": n.to_string() })).await.unwrap();
    shop.outbox().delete_many(doc! {}).await.unwrap();
    shop.admin().migrate("outbox").await.unwrap();

    assert_eq!(publish(&shop.acquired().await, 3).await, ["a1", "a2", "a3"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_driver_that_starts_over_repeats_no_event() {
    let server = Mongod::single_member(&[]).unwrap();
    let shop = Shop::at(url(&[server.port], "shop?timeoutMS=5000&compressors=zstd")).await;
    let source = shop.acquired().await;
    shop.write("a1 a2").await;
    publish(&source, 2).await;

    let stepped_down = doc! {
        "failCommands": ["getMore", "aggregate"],
        "errorCode": 189,
        "errorLabels": ["ResumableChangeStreamError"],
    };
    server.run(doc! { "configureFailPoint": "failCommand", "mode": { "times": 2 }, "data": stepped_down }).unwrap();
    assert!(claim(&source).await.is_err_and(|error| error.kind == SourceErrorKind::Disconnected));
    source.release().await.unwrap();

    shop.write("a3").await;
    assert_eq!(publish(&shop.acquired().await, 1).await, ["a3"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn equal_ids_in_successive_collections_are_different_events() {
    let shop = Shop::new().await;
    shop.start_and_stop().await;
    for _ in 0..2 {
        shop.outbox().drop().await.unwrap();
        shop.outbox().insert_one(doc! { "_id": 1, "key": "a", "payload": "1" }).await.unwrap();
    }

    let mut ids = Vec::new();
    for _ in 0..2 {
        shop.admin().recover("main", Resend::All).await.unwrap();
        let source = shop.acquired().await;
        let claimed = take(&source, 1).await;
        settle(&source, &claimed, &Verdict::Published).await;
        source.release().await.unwrap();
        ids.push(claimed[0].event.event_id());
    }

    assert_ne!(ids[0], ids[1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn begin_skips_older_documents() {
    let shop = Shop::new().await;
    let old = doc! { "key": "a", "payload": "0", "created_at": DateTime::from_millis(0) };
    shop.outbox().insert_one(old).await.unwrap();
    shop.write("a1").await;

    for (stream, begin, expected) in [("hour", 3_600, "a1"), ("now", 0, "b1")] {
        let source =
            shop.source(&SourceConfig { stream: stream.into(), begin: Some(Duration::from_secs(begin)), ..config() });
        source.acquire().await.unwrap();
        shop.write("b1").await;
        assert_eq!(publish(&source, 1).await[0], expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_come_in_commit_order_even_if_their_documents_are_deleted() {
    let shop = Shop::new().await;
    let source = shop.acquired().await;

    let mut slow = shop.database.client().start_session().await.unwrap();
    slow.start_transaction().await.unwrap();
    shop.outbox().insert_one(doc! { "_id": 1, "key": "a", "payload": "2" }).session(&mut slow).await.unwrap();
    shop.outbox().delete_one(doc! { "_id": 1 }).session(&mut slow).await.unwrap();

    shop.write("a1").await;
    shop.outbox().update_many(doc! {}, doc! { "$set": { "payload": "9" } }).await.unwrap();
    assert_eq!(publish(&source, 1).await, ["a1"]);

    slow.commit_transaction().await.unwrap();
    assert_eq!(publish(&source, 1).await, ["a2"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_from_a_dropped_collection_misses_nothing() {
    let shop = Shop::new().await;
    shop.start_and_stop().await;
    assert!(shop.admin().recover("main", Resend::All).await.unwrap_err().message.contains("has not lost"));

    shop.write("a1").await;
    shop.outbox().drop().await.unwrap();
    shop.write("a2 a3").await;
    shop.outbox().delete_one(doc! { "payload": "2" }).await.unwrap();

    let source = shop.acquired().await;
    assert_eq!(publish(&source, 1).await, ["a1"]);
    assert!(claim(&source).await.unwrap_err().message.contains("was dropped"));
    source.release().await.unwrap();

    assert!(shop.assert_lost("was dropped", Resend::All).await.contains("no event is missed"));
    shop.admin().recover("main", Resend::All).await.unwrap();
    assert_eq!(publish(&shop.acquired().await, 2).await, ["a2", "a3"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_collection_that_is_renamed_onto_the_outbox_is_scanned() {
    let shop = Shop::new().await;
    let source = shop.acquired().await;
    shop.database.collection("next").insert_one(doc! { "key": "a", "payload": "1" }).await.unwrap();

    let name = shop.database.name();
    let rename =
        doc! { "renameCollection": format!("{name}.next"), "to": format!("{name}.outbox"), "dropTarget": true };
    shop.database.client().database("admin").run_command(rename).await.unwrap();

    assert!(claim(&source).await.unwrap_err().message.contains("renam"));
    source.release().await.unwrap();

    assert!(shop.assert_lost("renam", Resend::All).await.contains("Not recoverable"));
    shop.admin().recover("main", Resend::All).await.unwrap();
    assert_eq!(publish(&shop.acquired().await, 1).await, ["a1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_collection_that_is_dropped_during_the_scan_is_a_loss() {
    let shop = Shop::without_origin().await;
    shop.write("a1").await;
    shop.start_and_stop().await;

    shop.outbox().drop().await.unwrap();
    shop.write("b1").await;
    assert!(shop.assert_lost("before all its existing documents", Resend::All).await.contains("Not recoverable"));
}

/// MongoDB accepts the old position on the new replica set, whose oplog lacks the inserts after it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_without_the_oplog_is_a_loss() {
    let shop = Shop::new().await;
    shop.start_and_stop().await;

    let server = Mongod::single_member(&[]).unwrap();
    let copy = Shop::at(url(&[server.port], "shop")).await;
    let state = |shop: &Shop| shop.database.collection::<Document>("postbox_state");
    let items: Vec<Document> = state(&shop).find(doc! {}).await.unwrap().try_collect().await.unwrap();
    state(&copy).delete_many(doc! {}).await.unwrap();
    state(&copy).insert_many(items).await.unwrap();

    assert!(copy.assert_lost("without its oplog", Resend::Nothing).await.contains("stays undelivered"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_oplog_history_stops_the_stream_and_keeps_held_events_full_tier() {
    let server = Mongod::single_member(&["--oplogSize", "1", "--syncdelay", "1"]).unwrap();
    let shop = Shop::at(url(&[server.port], "shop")).await;
    let source = shop.acquired().await;
    shop.write("d1").await;
    settle(&source, &take(&source, 1).await, &Verdict::Dead { attempts: 1, error: "refused".into() }).await;
    source.release().await.unwrap();

    shop.outbox().update_many(doc! {}, doc! { "$set": { "created_at": DateTime::from_millis(0) } }).await.unwrap();
    shop.write("a1").await;
    let overwrite_oplog = async {
        while shop.admin().plan_recovery("main", Resend::All).await.unwrap().is_none() {
            shop.database.collection("filler").insert_one(doc! { "text": "x".repeat(1 << 20) }).await.unwrap();
        }
    };
    timeout(DEADLINE, overwrite_oplog).await.unwrap();

    let since = Resend::Since(Moment::Ago(Duration::from_secs(3_600)));
    assert!(shop.assert_lost("oplog no longer contains", since).await.contains("Not recoverable"));
    shop.admin().recover("main", since).await.unwrap();

    shop.write("a2").await;
    assert_eq!(publish(&shop.acquired().await, 2).await, ["a1", "a2"]);
    assert_eq!(shop.admin().status().await.unwrap()[0].dead, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standalone_server_and_a_view_are_refused() {
    let server = Mongod::start(&[]).unwrap();
    let findings = options(&url(&[server.port], "shop")).admin().unwrap().check().await;
    assert!(!findings[0].is_ok() && findings[0].remedy.as_ref().unwrap().contains("--replSet"), "{findings:?}");

    let shop = Shop::new().await;
    shop.outbox().drop().await.unwrap();
    shop.database.create_collection("outbox").view_on("orders".to_owned()).await.unwrap();
    assert!(shop.source(&config()).acquire().await.unwrap_err().message.contains("is a view"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_open_transaction_of_a_killed_relay_is_aborted() {
    let shop = Shop::new().await;
    shop.start_and_stop().await;

    let mut options = ClientOptions::parse(&shop.url).await.unwrap();
    options.app_name = Some("postbox-relay".into());
    let killed = mongodb::Client::with_options(options).unwrap();
    let mut session = killed.start_session().await.unwrap();
    session.start_transaction().await.unwrap();
    let state = killed.default_database().unwrap().collection::<Document>("postbox_state");
    state.update_many(doc! {}, doc! { "$inc": { "writes": 1 } }).session(&mut session).await.unwrap();

    let kill_count = async || {
        let status = killed.database("admin").run_command(doc! { "serverStatus": 1 }).await.unwrap();
        let commands = status.get_document("metrics").unwrap().get_document("commands").unwrap();
        commands.get_document("killSessions").map_or(0, |counts| counts.get_i64("total").unwrap())
    };

    let before = kill_count().await;
    shop.acquired().await;
    assert!(kill_count().await > before, "the relay waited for the server's own timeout");
    assert!(session.commit_transaction().await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_largest_document_can_be_held() {
    let shop = Shop::new().await;
    let source = shop.acquired().await;
    let payload = "7".repeat((16 << 20) - 200);
    shop.write(&format!("a{payload}")).await;

    let retry = Verdict::Retry { after: Duration::ZERO, attempts: 1, error: "failed".into() };
    settle(&source, &take(&source, 1).await, &retry).await;
    source.release().await.unwrap();

    let held = take(&shop.acquired().await, 1).await;
    assert!(name(&held[0])[1..] == payload); // `assert_eq!` would print 16 MiB
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reconcile_scan_visits_only_published_events() {
    let shop = Shop::new().await;
    let source = shop.acquired().await;
    shop.write("a1").await;
    publish(&source, 1).await;
    shop.write("b1").await;
    settle(&source, &take(&source, 1).await, &Verdict::Dead { attempts: 1, error: "refused".into() }).await;
    source.release().await.unwrap();
    shop.write("c1 c2").await;

    let mut published = Vec::new();
    let mut visit = |event: &postbox_engine::Event, _| published.push(event.aggregate_id().to_owned());
    let scanned = shop.admin().scan("main", &Selection::default(), &mut visit).await.unwrap();
    assert_eq!(published, ["a"]);
    assert_eq!(Vec::from_iter(scanned.others), [("dead".into(), 1), ("pending".into(), 2)]);
}
