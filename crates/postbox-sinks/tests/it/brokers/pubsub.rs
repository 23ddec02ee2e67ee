//! The Pub/Sub sink against Google's fake server: the sink suite, injected errors, TLS and credentials.
//!
//! `PlaceUnavailable` holds an event, `Unavailable` pauses the stream, and `Doubtful` does both. After `Unknown`, the
//! message may have arrived. `Behind` skips it after a failure in its aggregate. Of the errors here, only `Failed` uses an
//! attempt.
//!
//! `topic.fail` fails the calls whose method name contains its first argument. The last one limits that to one body.

use super::common::*;
use postbox_engine::SendErrorKind::{Behind, Doubtful, Failed, PlaceUnavailable, Unavailable, Unknown};
use postbox_engine::Sink;
use postbox_sinks::pubsub::PubSubSink;
use postbox_testkit::brokers::Target;
use postbox_testkit::brokers::pubsub::{PROJECT, Topic, options};
use postbox_testkit::run_rule;
use postbox_testkit::services::TcpProxy;

postbox_testkit::sink_suite!(Suite(|| async {
    let topic = Topic::shared().await.unwrap();
    let port = topic.port;
    // Pub/Sub limits a request to 10 MB.
    Proxied::new(topic, port, Some(10_000_000), |port| sink(&options(port)))
}));

/// The status codes of gRPC.
const INVALID_ARGUMENT: u32 = 3;
const DEADLINE_EXCEEDED: u32 = 4;
const NOT_FOUND: u32 = 5;
pub(super) const PERMISSION_DENIED: u32 = 7;
const RESOURCE_EXHAUSTED: u32 = 8;
const FAILED_PRECONDITION: u32 = 9;
const INTERNAL: u32 = 13;
const UNAVAILABLE: u32 = 14;
const UNAUTHENTICATED: u32 = 16;

pub(super) fn sink(options: &str) -> PubSubSink {
    PubSubSink::new(&toml::from_str(options).unwrap()).unwrap()
}

async fn bodies(topic: &Topic) -> String {
    let received = topic.received().await.unwrap().into_iter();
    received.map(|received| String::from_utf8(received.body.unwrap()).unwrap()).collect()
}

#[test]
fn no_status_makes_an_event_dead() {
    run_rule(async {
        let topic = Topic::shared().await.unwrap();
        let sink = sink(&topic.options());

        for (code, kind) in [
            (NOT_FOUND, PlaceUnavailable),
            (PERMISSION_DENIED, PlaceUnavailable),
            (FAILED_PRECONDITION, PlaceUnavailable),
            (RESOURCE_EXHAUSTED, Unavailable),
            (UNAUTHENTICATED, Unavailable),
            (INVALID_ARGUMENT, Doubtful),
            (DEADLINE_EXCEEDED, Unknown),
            (INTERNAL, Unknown),
            (UNAVAILABLE, Unknown),
        ] {
            topic.fail("Publish", code, None).await.unwrap();
            assert_error(&send_one(&sink, &topic.topic()).await, kind, "injected");
        }
        assert_eq!(arrived(&topic).await.len(), 0);
    });
}

#[test]
fn an_invalid_message_is_found_within_its_request_and_never_overtaken() {
    run_rule(async {
        let topic = Topic::shared().await.unwrap();
        topic.fail("Publish", INVALID_ARGUMENT, Some("4")).await.unwrap();
        let sink = sink(&topic.options());
        let batch = ["1", "2", "3", "4", "5"].map(|body| event_of("a", &topic.topic(), body.as_bytes()));

        assert_eq!(kinds(&sink.send(&batch).await), [None, None, None, Some(Doubtful), Some(Behind)]);
        assert_eq!(bodies(&topic).await, "123");

        // The topic accepts another event between two refusals of "4", which shows that this event is at fault.
        send_one(&sink, &topic.topic()).await.unwrap();
        assert_eq!(kinds(&sink.send(&batch[3..]).await), [Some(Failed), Some(Behind)]);
    });
}

#[test]
fn an_aggregate_waits_for_its_event_on_another_topic() {
    run_rule(async {
        let topic = Topic::shared().await.unwrap();
        let batch = [&topic.topic(), "missing", &topic.topic()].map(|to| event_of("a", to, b"x"));

        assert_eq!(kinds(&sink(&topic.options()).send(&batch).await), [None, Some(PlaceUnavailable), Some(Behind)]);
    });
}

#[test]
fn an_abandoned_send_replaces_a_half_open_connection() {
    run_rule(async {
        let topic = Topic::shared().await.unwrap();
        let proxy = TcpProxy::start(topic.port).unwrap();

        assert_replaces_half_open(&sink(&options(proxy.port())), &proxy, &topic.topic()).await;
    });
}

/// A service account signs its own token, so the test contacts none of Google's servers.
#[test]
fn a_service_account_logs_in_over_tls_only() {
    let key = std::process::Command::new("openssl").args(["genpkey", "-algorithm", "RSA"]).output().unwrap().stdout;
    let account = serde_json::json!({ "type": "service_account", "project_id": PROJECT, "private_key_id": "1",
        "client_email": "relay@test.invalid", "private_key": String::from_utf8(key).unwrap() });
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, account.to_string()).unwrap();

    run_rule(async {
        let topic = Topic::shared().await.unwrap();
        let keys = format!(
            "project = {PROJECT:?}\nendpoint = '127.0.0.1:{}'\ncredentials_file = {:?}\n",
            topic.tls_port,
            file.path()
        );
        assert_error(&send_one(&sink(&keys), &topic.topic()).await, Unavailable, "certificate");

        let trusting = format!("{keys}{}", tls_options().0);
        send_one(&sink(&trusting), &topic.topic()).await.unwrap();
        assert!(topic.authorization().await.unwrap().unwrap().starts_with("Bearer ey"));

        // These options use the port without TLS, which must get no token.
        send_one(&sink(&topic.options()), &topic.topic()).await.unwrap();
        assert_eq!(topic.authorization().await.unwrap(), None);

        std::fs::write(&file, "{}").unwrap();
        assert_error(&send_one(&sink(&trusting), &topic.topic()).await, Unavailable, "credentials_file");
    });
}
