//! The relay with OIDC and Amazon MSK IAM authentication, against a real broker.
//!
//! `write(site, keys, from, to)` commits the events numbered `from..=to`, spread over `keys` aggregates. The table `held`
//! tracks the events that cannot be published yet.

use super::{Reader, to_topic, topic_name, write};
use crate::support::harness::until;
use crate::support::site::Site;
use postbox_testkit::services::{OauthKafka, TokenEndpoint};

/// A stream to a new topic, with further Kafka options in `table`. Returns the relay's folder, the database's name and a
/// reader of the topic.
///
/// The relay connects through the gateway, a proxy that records logins. It replaces an MSK token, which Apache Kafka cannot
/// validate, with a token that the broker accepts.
fn stream_with(table: &str) -> (Site, Reader) {
    let broker = OauthKafka::shared();
    let topic = topic_name();
    broker.kafka.create_topic(&topic, 3, &[]).unwrap();
    let options = format!("security = \"sasl_plaintext\"\n{table}");
    let site = to_topic(&broker.gateway_bootstrap(), &topic, "", &options);
    (site, Reader::new(&broker.plaintext_bootstrap(), &topic))
}

#[test]
fn a_wrong_client_secret_pauses_the_stream_and_check_names_it() {
    // The endpoint expects the secret `another`, and issues tokens for an hour. `admin` is a super user of the broker.
    let endpoint = TokenEndpoint::start("admin", "another", 3_600).unwrap();
    let table = format!("[stream.main.kafka.oidc]\ntoken_url = \"{}\"\nclient_id = \"admin\"", endpoint.url());
    let (site, mut reader) = stream_with(&table);
    let site = site.env("POSTBOX__STREAM__MAIN__KAFKA__OIDC__CLIENT_SECRET", "hunter2");

    let check = site.folder.run(&["check"]);
    assert!(check.code == Some(3) && check.stdout.contains("HTTP 401: invalid_client"), "{check:?}");

    write(&site, 10, 1, 100);
    let relay = site.folder.leading_relay();
    assert!(relay.stderr.wait_for("sink unavailable").contains("invalid_client"));

    endpoint.set_secret("hunter2");
    reader.until_in_order(100);
    until("all events are settled", || site.folder.status()["pending"] == 0);
    // A failed login is an outage of the sink, so it must use no event's attempts.
    assert_eq!(site.value("SELECT count(*) FROM postbox.held WHERE attempts > 0"), "0");

    let output = format!("{check:?} {:?} {}", site.folder.ok(&["config", "print"]), relay.stderr.text());
    assert!(!output.contains("hunter2"), "{output}");
    relay.stop();
}

#[test]
fn msk_iam_signs_with_credentials_from_the_environment() {
    let (site, mut reader) = stream_with("msk_iam = { region = \"eu-west-1\" }");
    // The harness clears the environment. These variables rule out the SDK's remaining sources of credentials.
    let site = site.env("AWS_EC2_METADATA_DISABLED", "true");
    let site = site.env("AWS_CONFIG_FILE", "/dev/null").env("AWS_SHARED_CREDENTIALS_FILE", "/dev/null");
    let check = site.folder.run(&["check"]);
    assert!(check.code == Some(3) && check.stdout.contains("cannot load AWS credentials"), "{check:?}");

    let site = site.env("AWS_ACCESS_KEY_ID", "AKIDRELAY").env("AWS_SECRET_ACCESS_KEY", "dummy");
    write(&site, 10, 1, 100);
    let relay = site.folder.leading_relay();
    reader.until_in_order(100);
    relay.stop();

    let token = &OauthKafka::shared().logins("X-Amz-Credential=AKIDRELAY")[0].token;
    assert!(token.starts_with("https://kafka.eu-west-1.amazonaws.com/?Action=kafka-cluster%3AConnect&"), "{token}");
}
