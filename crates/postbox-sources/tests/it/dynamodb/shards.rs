//! Shard splits, expired iterators, trimmed records, a replaced stream, and `recover`.

use super::scripted::Scripted;
use super::{Tables, claim, config, name, publish, settle, take};
use aws_sdk_dynamodb::types::{StreamSpecification, StreamViewType};
use postbox_engine::{Source, SourceError, SourceErrorKind, Verdict};
use postbox_sources::SourceConfig;
use postbox_sources::acts::Moment;
use postbox_sources::admin::Resend;
use std::time::{Duration, UNIX_EPOCH};

/// The names of one aggregate's events, such as "a1 a2".
fn of_key(names: &[String], key: char) -> String {
    Vec::from_iter(names.iter().map(String::as_str).filter(|name| name.starts_with(key))).join(" ")
}

fn assert_lost(error: &SourceError, reason: &str) {
    assert!(error.message.contains(reason) && error.message.ends_with("run `postbox recover main`"), "{error}");
}

/// Starts a relay that must refuse the stream.
async fn assert_refused(tables: &Tables, reason: &str) {
    let error = tables.source(&config()).acquire().await.unwrap_err();
    assert_eq!(error.kind, SourceErrorKind::Refused);
    assert_lost(&error, reason);
}

#[tokio::test]
async fn parents_are_read_before_their_children() {
    let server = Scripted::start().await;
    server.script().add("root", Some("trimmed"), "a1 b1 a2 - b2 a3 b3");
    server.script().add("left", Some("root"), "a4 a5");
    server.script().add("right", Some("root"), "b4");
    server.script().add("empty", Some("left"), "");
    server.script().add("last", Some("empty"), "a6");
    server.script().add("other", None, "c1 c2");

    let source = server.tables.acquired(&config()).await;
    let names = publish(&source, 12).await;
    assert_eq!(['a', 'b', 'c'].map(|key| of_key(&names, key)), ["a1 a2 a3 a4 a5 a6", "b1 b2 b3 b4", "c1 c2"]);
}

#[tokio::test]
async fn a_split_survives_a_restart_and_a_late_child() {
    let server = Scripted::start().await;
    server.script().add("root", None, "a1 b1");
    let source = server.tables.acquired(&config()).await;
    assert_eq!(publish(&source, 2).await, ["a1", "b1"]);

    server.script().append("root", "a2 b2");
    server.script().add("left", Some("root"), "a3");
    assert_eq!(publish(&source, 3).await, ["a2", "b2", "a3"]);

    server.script().add("right", Some("root"), "b3");
    assert_eq!(publish(&source, 1).await, ["b3"]);
    source.release().await.unwrap();

    server.script().remove("root"); // trimming a finished shard loses nothing
    server.script().append("left", "a4");
    server.script().add("next", Some("left"), "a5");
    assert_eq!(publish(&server.tables.acquired(&config()).await, 2).await, ["a4", "a5"]);
}

#[tokio::test]
async fn an_expired_iterator_repeats_and_skips_nothing() {
    let server = Scripted::start().await;
    server.script().add("root", None, "a1 a2");
    let source = server.tables.acquired(&config()).await;
    let unsettled = take(&source, 2).await;

    server.script().generation += 1;
    server.script().append("root", "a3");
    assert_eq!(Vec::from_iter(take(&source, 1).await.iter().map(name)), ["a3"]);
    assert_eq!((unsettled.len(), server.script().expired), (2, 1));
}

#[tokio::test]
async fn trimmed_records_stop_the_stream_until_it_is_recovered() {
    let server = Scripted::start().await;
    let tables = &server.tables;
    let admin = server.tables.admin();
    server.script().add("trimmed", None, "a1");
    server.script().add("intact", None, "b1");
    let source = tables.acquired(&config()).await;
    publish(&source, 2).await;
    assert_eq!(admin.plan_recovery("main", Resend::All).await.unwrap(), None);
    assert!(admin.recover("main", Resend::All).await.unwrap_err().message.contains("has not lost its position"));

    {
        let mut script = server.script();
        script.append("trimmed", "a2 a3");
        script.shard("trimmed").trimmed = 2;
    }

    assert_lost(&claim(&source).await.unwrap_err(), "trimmed shard trimmed");
    source.release().await.unwrap();
    assert_refused(tables, "trimmed shard trimmed").await;
    assert!(admin.status().await.unwrap()[0].last_error.as_ref().unwrap().contains("pending events are unknown"));
    assert_eq!(admin.blocking_problem().await.unwrap().remedy.unwrap(), "run `postbox recover main`");

    tables.write("a2").await; // the missed event still has its item
    assert!(admin.plan_recovery("main", Resend::All).await.unwrap().unwrap().contains("Not recoverable"));
    admin.recover("main", Resend::All).await.unwrap();
    server.script().append("intact", "b2");
    let names = publish(&tables.acquired(&config()).await, 3).await;
    assert_eq!(['a', 'b'].map(|key| of_key(&names, key)), ["a2 a3", "b2"]);
}

#[tokio::test]
async fn a_vanished_shard_is_a_loss() {
    let server = Scripted::start().await;
    server.script().add("root", None, "a1");
    let source = server.tables.acquired(&config()).await;
    publish(&source, 1).await;
    source.release().await.unwrap();

    server.script().add("child", Some("root"), "a3");
    server.script().remove("root");
    assert_refused(&server.tables, "trimmed shard root").await;

    server.tables.write("a2").await;
    server.tables.admin().recover("main", Resend::Nothing).await.unwrap();
    assert_eq!(publish(&server.tables.acquired(&config()).await, 1).await, ["a3"]);
}

#[tokio::test]
async fn status_and_check_look_at_the_shards() {
    let server = Scripted::start().await;
    let admin = server.tables.admin();
    server.script().add("left", None, "a1 -");
    server.script().add("right", None, "b1 b2");
    server.tables.acquired(&config()).await.release().await.unwrap();

    let status = admin.status().await.unwrap().remove(0);
    assert_eq!((status.pending, status.pending_is_estimate, status.oldest_pending.is_some()), (3, true, true));
    assert_eq!(admin.blocking_problem().await, None);

    server.script().denies_reads = true;
    let problem = admin.blocking_problem().await.unwrap();
    assert!(problem.what.contains("GetRecords") && problem.remedy.unwrap().contains("IAM policy"), "{}", problem.what);
    assert!(admin.status().await.is_err(), "an unknown backlog is not an empty one");
    assert_eq!(server.tables.source(&config()).acquire().await.unwrap_err().kind, SourceErrorKind::Refused);
}

async fn set_stream(tables: &Tables, view: Option<StreamViewType>) {
    let stream = StreamSpecification::builder().stream_enabled(view.is_some()).set_stream_view_type(view);
    let request = tables.client.update_table().table_name(&tables.options.table);
    Box::pin(request.stream_specification(stream.build().unwrap()).send()).await.unwrap();
}

/// Returns a time after every earlier write and before every later one, in microseconds.
async fn between_writes() -> i64 {
    tokio::time::sleep(Duration::from_millis(2)).await; // the schedule: items have their time in milliseconds
    UNIX_EPOCH.elapsed().unwrap().as_millis() as i64 * 1_000
}

#[tokio::test]
async fn a_replaced_stream_is_read_to_its_end_and_then_recovered() {
    let tables = Tables::new().await;
    let admin = tables.admin();
    tables.acquired(&config()).await.release().await.unwrap();
    tables.write("a1").await;

    set_stream(&tables, None).await;
    assert!(admin.blocking_problem().await.unwrap().what.contains("has no stream"));

    let since = Resend::Since(Moment::At(between_writes().await));
    tables.write("b1 c1 d1").await;
    set_stream(&tables, Some(StreamViewType::NewAndOldImages)).await;
    tables.write("e1").await;
    assert!(admin.recover("main", since).await.unwrap_err().message.contains("has not read the old one"));

    let source = tables.acquired(&config()).await;
    assert_eq!(publish(&source, 1).await, ["a1"]);
    assert_lost(&claim(&source).await.unwrap_err(), "was disabled");
    source.release().await.unwrap();
    assert_refused(&tables, "was disabled").await;

    admin.recover("main", since).await.unwrap();
    // The next relay continues a scan that was interrupted after one event.
    let source = tables.acquired(&config()).await;
    let first = source.claim(postbox_engine::ClaimLimit { events_max: 1, ..super::WINDOW }).await.unwrap().events;
    settle(&source, &first, &Verdict::Published).await;
    source.release().await.unwrap();

    let mut names = [vec![name(&first[0])], publish(&tables.acquired(&config()).await, 4).await].concat();
    names.sort();
    assert_eq!(names, ["b1", "c1", "d1", "e1", "e1"], "e1 is in both the table and the new stream");
}

#[tokio::test]
async fn a_stream_without_new_images_is_refused() {
    let tables = Tables::new().await;
    set_stream(&tables, None).await;
    set_stream(&tables, Some(StreamViewType::KeysOnly)).await;

    let error = tables.source(&config()).acquire().await.unwrap_err();
    assert!(error.kind == SourceErrorKind::Refused && error.message.contains("view type KEYS_ONLY"), "{error}");
}

#[tokio::test]
async fn begin_skips_older_events() {
    let tables = Tables::new().await;
    tables.write("a1").await;
    between_writes().await;

    let source = tables.acquired(&SourceConfig { begin: Some(Duration::ZERO), ..config() }).await;
    tables.write("a2").await;
    assert_eq!(publish(&source, 1).await, ["a2"]);
}
