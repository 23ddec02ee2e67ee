//! Tests TLS and SASL against a real broker with a private CA, SCRAM and ACLs.

#[cfg(feature = "kafka-oidc")]
#[path = "kafka_oauth.rs"]
mod oauth;

use crate::{DEADLINE, message, within};
use postbox_engine::{SendError, SendErrorKind, Sink};
use postbox_sinks::kafka::{KafkaConfig, KafkaSink};
use postbox_testkit::services::Kafka;
use rdkafka::ClientConfig;
use rdkafka::producer::{BaseProducer, Producer};
use serde_json::json;
use std::io;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::{Duration, Instant};

/// Waits until the broker accepts a login. A new JVM's first one over TLS can exceed the sink's five seconds.
fn wait_for_login(client: &ClientConfig) {
    let producer: BaseProducer = client.create().unwrap();
    producer.client().fetch_metadata(None, DEADLINE).unwrap();
}

fn broker() -> &'static Kafka {
    static LOGGED_IN: Once = Once::new();
    LOGGED_IN.call_once(|| wait_for_login(&client()));

    Kafka::shared_with_sasl()
}

fn ca() -> PathBuf {
    broker().certificate("ca.pem")
}

/// The settings of a client that logs in as the administrator, who is exempt from ACLs.
fn client() -> ClientConfig {
    let broker = Kafka::shared_with_sasl();
    let mut client = postbox_auth::internal::kafka_client_config();
    client.set("bootstrap.servers", broker.bootstrap()).set("security.protocol", "sasl_ssl");
    client.set("ssl.ca.location", broker.certificate("ca.pem").to_string_lossy());
    client.set("sasl.mechanism", "SCRAM-SHA-512").set("sasl.username", "admin").set("sasl.password", "admin-secret");
    client
}

fn topic(name: &str) {
    broker().create_topic(name, 1, &[]).unwrap();
}

fn sink_of(config: serde_json::Value) -> KafkaSink {
    KafkaSink::new(&serde_json::from_value::<KafkaConfig>(config).unwrap()).unwrap()
}

fn sink(bootstrap: &str, ca: &Path, user: &str, password: &str) -> KafkaSink {
    sink_of(json!({"brokers": bootstrap, "security": "sasl_ssl", "ca_file": ca, "user": user, "password": password}))
}

fn sink_as(user: &str, password: &str) -> KafkaSink {
    sink(&broker().bootstrap(), &ca(), user, password)
}

async fn outcome(sink: &KafkaSink, topic: &str, number: u32) -> Result<(), SendError> {
    let batch = [message(topic, number, "k", number.to_string().as_bytes())];
    within(sink.send(&batch)).await.remove(0)
}

/// Creates a self-signed certificate. Returns its folder, its path and the path of its key.
fn self_signed_certificate() -> (tempfile::TempDir, PathBuf, PathBuf) {
    let folder = tempfile::tempdir().unwrap();
    let certificate = folder.path().join("certificate.pem");
    let key = folder.path().join("key.pem");

    let mut make = std::process::Command::new("openssl");
    make.args("req -x509 -newkey rsa:2048 -nodes -days 3 -subj /CN=relay".split(' '));
    let made = make.arg("-keyout").arg(&key).arg("-out").arg(&certificate).output().unwrap();
    assert!(made.status.success(), "{made:?}");
    (folder, certificate, key)
}

/// The broker has a different password for each mechanism, so a login proves which mechanism was used.
#[tokio::test(flavor = "multi_thread")]
async fn every_mechanism_with_and_without_tls() {
    topic("ways");
    let plaintext = broker().sasl_plaintext_bootstrap().unwrap();
    let logins = [("sasl_ssl", broker().bootstrap()), ("sasl_plaintext", plaintext)].into_iter().flat_map(|listener| {
        let mechanisms = [("SCRAM-SHA-512", ""), ("SCRAM-SHA-256", "-256"), ("PLAIN", "-plain")];
        mechanisms.map(|(mechanism, password)| (listener.clone(), mechanism, format!("admin-secret{password}")))
    });
    let login = |security: &str, bootstrap: &str, mechanism: &str, password: &str| {
        let ca = (security == "sasl_ssl").then(ca);
        sink_of(json!({"brokers": bootstrap, "security": security, "ca_file": ca, "mechanism": mechanism,
            "user": "admin", "password": password}))
    };

    let mut refusals = Vec::new();
    for (((security, bootstrap), mechanism, password), number) in logins.zip(1..) {
        // One at a time: a new JVM is slow at its first handshakes, and the sink allows each five seconds.
        outcome(&login(security, &bootstrap, mechanism, &password), "ways", number).await.unwrap();
        refusals.push((mechanism, security, bootstrap));
    }

    // Each wrong password takes those five seconds, so they run together.
    let tried = refusals.into_iter().map(async |(mechanism, security, bootstrap)| {
        let error = outcome(&login(security, &bootstrap, mechanism, "hunter2"), "ways", 100).await.unwrap_err();
        assert_eq!(error.kind, SendErrorKind::Unavailable, "{mechanism}: {error}");
        assert!(error.message.contains("uthentication") && !error.message.contains("hunter2"), "{error}");
    });
    futures_util::future::join_all(tried).await;
    // The topic's one partition has a message for each of the three mechanisms on both listeners.
    assert_eq!(crate::consumer::read_all(&client(), "ways", 1).len(), 6);
}

/// The broker allows an anonymous client everything. A client with a certificate has only the permissions of its subject.
#[tokio::test(flavor = "multi_thread")]
async fn tls_with_and_without_a_client_certificate() {
    topic("certified");
    let with = |certificate: Option<[PathBuf; 2]>| {
        let ssl = broker().ssl_bootstrap().unwrap();
        let mut config = json!({"brokers": ssl, "security": "ssl", "ca_file": ca()});
        if let Some([certificate, key]) = certificate {
            config["certificate_file"] = certificate.to_string_lossy().into();
            config["key_file"] = key.to_string_lossy().into();
        }
        sink_of(config)
    };

    outcome(&with(None), "certified", 1).await.unwrap();
    assert_eq!(crate::consumer::read_all(&client(), "certified", 1).len(), 1);

    let relay = with(Some([broker().certificate("relay.pem"), broker().certificate("relay.key")]));
    let error = outcome(&relay, "certified", 2).await.unwrap_err();
    // The login works, but the subject may not write. The sink knows no other usable topic, so it reports `Doubtful`, which
    // pauses the stream, and not `PlaceUnavailable`, which delays only this topic's events.
    assert_eq!(error.kind, SendErrorKind::Doubtful);
    let grant = format!("'User:<subject of {}, such as", broker().certificate("relay.pem").display());
    assert!(error.message.contains("kafka-acls") && error.message.contains(&grant), "{error}");

    let (_folder, _, another_key) = self_signed_certificate();
    let error =
        outcome(&with(Some([broker().certificate("relay.pem"), another_key])), "certified", 3).await.unwrap_err();
    assert_eq!(error.kind, SendErrorKind::Unavailable, "{error}");
    assert!(error.message.contains("key"), "{error}");
    assert_eq!(crate::consumer::read_all(&client(), "certified", 1).len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn another_ca_is_refused() {
    let (_folder, other, _) = self_signed_certificate();
    let error = within(sink(&broker().bootstrap(), &other, "admin", "admin-secret").check()).await.unwrap_err();
    assert_eq!(error.kind, SendErrorKind::Unavailable);
    assert!(error.message.contains("certificate verify failed"), "{error}");
}

/// The certificate is for localhost and 127.0.0.1; this is another name of the same broker.
#[tokio::test(flavor = "multi_thread")]
async fn another_host_name_is_refused() {
    let listener = TcpListener::bind((Ipv4Addr::new(127, 0, 0, 2), 0)).unwrap();
    let elsewhere = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for accepted in listener.incoming() {
            let mut from_client = accepted.unwrap();
            let mut to_broker = TcpStream::connect(broker().bootstrap()).unwrap();
            let mut from_broker = to_broker.try_clone().unwrap();
            let mut to_client = from_client.try_clone().unwrap();

            std::thread::spawn(move || io::copy(&mut from_broker, &mut to_client));
            std::thread::spawn(move || io::copy(&mut from_client, &mut to_broker));
        }
    });

    let error = within(sink(&elsewhere, &ca(), "admin", "admin-secret").check()).await.unwrap_err();
    assert_eq!(error.kind, SendErrorKind::Unavailable);
    assert!(error.message.contains("certificate verify failed"), "{error}");
}

/// librdkafka's threads can outlive `main`. Exit handlers run in reverse order, so this one would follow OpenSSL's.
#[tokio::test(flavor = "multi_thread")]
#[allow(unsafe_code)]
async fn openssl_stays_usable_while_the_process_exits() {
    unsafe extern "C" {
        safe fn atexit(handler: extern "C" fn()) -> std::ffi::c_int;
        fn OPENSSL_init_crypto(options: u64, settings: *const std::ffi::c_void) -> std::ffi::c_int;
    }
    extern "C" fn use_openssl() {
        // SAFETY: null selects the default settings. After OpenSSL's cleanup, the function only returns 0.
        assert_eq!(unsafe { OPENSSL_init_crypto(0, std::ptr::null()) }, 1, "OpenSSL has freed its state");
    }
    assert_eq!(atexit(use_openssl), 0);

    // A sink must initialize OpenSSL, before the client in `broker` does.
    let silent = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let first = sink_of(json!({"brokers": silent.local_addr().unwrap(), "security": "ssl"}));
    let error = within(first.check()).await.unwrap_err();
    assert!(error.message.contains("cannot be reached"), "{error}");

    within(sink_as("admin", "admin-secret").check()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_acl_names_the_command_that_grants_it() {
    topic("forbidden");
    let sink = sink_as("app", "app-secret");

    let outcomes = within(sink.send(&[message("forbidden", 1, "k", b"1")])).await;
    let error = outcomes[0].clone().unwrap_err();
    // The only topic that the sink knows has refused it, so the whole stream must pause.
    assert_eq!(error.kind, SendErrorKind::Doubtful);
    assert!(
        error.message.contains("kafka-acls")
            && error.message.contains("--allow-principal 'User:app' --producer --topic forbidden"),
        "{error}"
    );
}

/// Metadata does not show a missing write permission, so only a send detects it. If each such send restarted the
/// producer, the messages to other topics would be duplicated.
#[tokio::test(flavor = "multi_thread")]
async fn a_describe_only_topic_causes_no_duplicates_in_others() {
    for (name, write) in [("visible", false), ("writable", true)] {
        topic(name);
        broker().allow("app", name, write).unwrap();
    }
    let sink = sink_as("app", "app-secret");

    let mut number = 0;
    // The sink caches the first refusal, and tries the topic again every five seconds.
    while outcome(&sink, "visible", number).await.unwrap_err().kind != SendErrorKind::Doubtful {
        number += 1; // ACLs take a moment to reach the broker
    }
    outcome(&sink, "writable", number + 1).await.unwrap();

    // Eleven seconds cover two of those tries. Now that another topic works, the refusal no longer pauses the stream
    // (`Doubtful`), but concerns only its topic (`PlaceUnavailable`).
    let begun = Instant::now();
    let mut sent = 1;
    while begun.elapsed() < Duration::from_secs(11) {
        number += 2;
        let batch = [message("writable", number, "a", b"1"), message("visible", number + 1, "b", b"1")];
        let outcomes = within(sink.send(&batch)).await;
        assert_eq!(crate::kinds(&outcomes), [None, Some(SendErrorKind::PlaceUnavailable)], "{outcomes:?}");
        sent += 1;
        postbox_testkit::poll_pause().await;
    }
    assert_eq!(crate::consumer::read_all(&client(), "writable", 1).len(), sent);

    broker().allow("app", "visible", true).unwrap();
    let granted = async {
        while outcome(&sink, "visible", number).await.is_err() {
            postbox_testkit::poll_pause().await;
        }
    };
    within(granted).await;
}
