//! OIDC and Amazon MSK IAM authentication, against a real broker.
//!
//! The broker's gateway is a listener without TLS that records logins, and demands a new one every five seconds. It accepts
//! any MSK token. `TokenEndpoint::start` takes the client id and secret to accept, and the tokens' lifetime in seconds.
//! `event` takes an event's number, its key and its sequence number. `Totals` is the handler, which records each event.

use crate::fixture::{Fixture, Totals, event};
use postbox_consumer::{Consumer, OidcConfig, RunError};
use postbox_testkit::services::{OauthKafka, TokenEndpoint};

async fn fixture() -> Fixture {
    let broker = OauthKafka::shared();
    Fixture::on(&broker.kafka, broker.plaintext_bootstrap(), &[]).await
}

fn oidc(endpoint: &TokenEndpoint) -> OidcConfig {
    OidcConfig::new(&endpoint.url(), "admin").client_secret("hunter2")
}

fn over_tls(fixture: &Fixture, oidc: OidcConfig) -> Consumer {
    let kafka = &OauthKafka::shared().kafka;
    let consumer = Consumer::new(&kafka.bootstrap(), fixture.group(), &[fixture.topic()]);
    consumer.option("ssl.ca.location", &kafka.certificate("ca.pem").to_string_lossy()).oidc(oidc)
}

#[tokio::test(flavor = "multi_thread")]
async fn refreshed_tokens_and_extensions_reach_the_broker() {
    let fixture = fixture().await;
    let broker = OauthKafka::shared();
    // The tokens last only ten seconds, so that the consumer must refresh one during the test.
    let endpoint = TokenEndpoint::start("admin", "hunter2", 10).unwrap();
    let consumer = Consumer::new(&broker.gateway_bootstrap(), fixture.group(), &[fixture.topic()])
        .option("security.protocol", "sasl_plaintext")
        .oidc(oidc(&endpoint).extension("logicalCluster", "lkc-1"));

    let running = fixture.run(consumer, Totals::default());
    fixture.send(&event(1, 1, 1)).await;
    fixture.until_applied(1).await;

    // The tests share the broker. The marker selects the logins with a token from this test's endpoint.
    let logins = || broker.logins(&endpoint.token_marker());
    let first = logins().pop().unwrap().token;
    fixture.until("a login with a new token", async || logins().pop().unwrap().token != first).await;
    fixture.send(&event(2, 1, 2)).await;
    fixture.until_applied(2).await;
    running.stop().await;

    // This asserts that each event was applied once, and in order within its key.
    fixture.check_order().await;
    assert!(logins().iter().all(|login| login.extensions == ["logicalCluster=lkc-1"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_secret_is_an_outage_that_costs_no_attempt() {
    let fixture = fixture().await;
    let endpoint = TokenEndpoint::start("admin", "another", 3_600).unwrap();
    fixture.send(&event(1, 1, 1)).await;

    let consumer = over_tls(&fixture, oidc(&endpoint));
    let running = fixture.run(consumer.clone(), Totals::default());
    fixture.until("the request is repeated", async || endpoint.refused() >= 2).await;
    assert_eq!(fixture.applied().await, 0);

    endpoint.set_secret("hunter2");
    fixture.until_applied(1).await;
    running.stop().await;
    assert_eq!((consumer.figures().retries, consumer.figures().dead), (0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_without_a_token_can_be_stopped() {
    let fixture = fixture().await;
    let endpoint = TokenEndpoint::start("admin", "another", 3_600).unwrap();
    let running = fixture.run(over_tls(&fixture, oidc(&endpoint)), Totals::default());
    fixture.until("a refusal", async || endpoint.refused() > 0).await;

    let stopping = tokio::spawn(running.stop());
    fixture.until("the consumer has stopped", async || stopping.is_finished()).await;
    stopping.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_token_options_fail_at_startup() {
    let fixture = fixture().await;
    let consumer = over_tls(&fixture, OidcConfig::new("http://127.0.0.1:1/token", "admin"));

    let error = consumer.run(fixture.pool.clone(), Totals::default(), std::future::pending()).await.unwrap_err();
    assert!(matches!(error, RunError::Auth(_)) && error.to_string().contains("secret is missing; hint:"), "{error}");
}

/// The AWS SDK reads credentials from the environment, so the test runs its consumer in a child process.
#[cfg(feature = "kafka-msk-iam")]
#[tokio::test(flavor = "multi_thread")]
async fn an_msk_token_reaches_the_broker() {
    const CHILD: &str = "TEST_MSK_CONSUMER";
    if let Ok(arguments) = std::env::var(CHILD) {
        let [brokers, topic, database] = Vec::from_iter(arguments.split(' ')).try_into().unwrap();
        // The topic's unique name also serves as the group id.
        let consumer = Consumer::new(brokers, topic, &[topic]).option("security.protocol", "sasl_plaintext");
        let consumer = consumer.msk_iam(postbox_consumer::MskIamConfig::new("eu-west-1"));
        let pool = sqlx::PgPool::connect(database).await.unwrap();
        let parent_is_done = async {
            let read_stdin = || std::io::read_to_string(std::io::stdin());
            tokio::task::spawn_blocking(read_stdin).await.unwrap().unwrap();
        };
        return consumer.run(pool, Totals::default(), parent_is_done).await.unwrap();
    }

    let fixture = fixture().await;
    let broker = OauthKafka::shared();
    let mut child = std::process::Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", "oauth::an_msk_token_reaches_the_broker"]).env_clear();
    child.env(CHILD, format!("{} {} {}", broker.gateway_bootstrap(), fixture.topic(), fixture.url));
    child.env("AWS_ACCESS_KEY_ID", "AKIDCONSUMER").env("AWS_SECRET_ACCESS_KEY", "dummy");
    child.env("AWS_EC2_METADATA_DISABLED", "true");
    child.env("AWS_CONFIG_FILE", "/dev/null").env("AWS_SHARED_CREDENTIALS_FILE", "/dev/null");
    let mut child = child.stdin(std::process::Stdio::piped()).stdout(std::process::Stdio::null()).spawn().unwrap();

    fixture.send(&event(1, 1, 1)).await;
    fixture.until_applied(1).await;
    assert!(child.wait().unwrap().success()); // `wait` closes the child's stdin

    let token = &broker.logins("X-Amz-Credential=AKIDCONSUMER")[0].token;
    assert!(token.starts_with("https://kafka.eu-west-1.amazonaws.com/?Action=kafka-cluster%3AConnect&"), "{token}");
}
