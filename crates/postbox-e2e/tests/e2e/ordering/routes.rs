//! `postbox check` warns of routes that split an aggregate, and still succeeds.
//!
//! A route chooses an event's topic. An aggregate is split if its events go to several topics, which have no common order.

use crate::deploys::DeploySite;
use crate::support::site::Server;
use postbox_testkit::brokers::redis::{self, Redis};
use postbox_testkit::services::Kafka;

const WARNING: &str = "no order between topics";

/// Runs `check` with these keys of `[stream.main]` and no consumers. Asserts success, and returns the output.
fn check(site: &DeploySite, stream: &str) -> String {
    site.postbox(&format!("check --config {}", site.file(stream, "", &[])))
}

#[test]
fn check_warns_of_a_kafka_topic_per_event_type() {
    let site = DeploySite::new(Server::Postgres);
    let sink = format!("sink = 'kafka'\nkafka.brokers = '{}'", Kafka::shared().bootstrap());

    let report = check(&site, &format!("{sink}\nroutes = [{{ topic = '{{event_type}}' }}]"));
    let (_, hint) = report.split_once(WARNING).expect(&report);

    // The hint suggests a rule in backticks. Pasting that rule must end the warning.
    let rule = hint.split('`').nth(1).unwrap();
    let report = check(&site, &format!("{sink}\nroutes = [{rule}]"));
    assert!(!report.contains(WARNING), "{report}");
}

#[test]
fn check_warns_of_events_with_their_own_destination() {
    let url = redis::url(Redis::shared().unwrap().port);
    let stream = format!("sink = 'redis'\nredis = {{ url = '{url}', create_streams = true }}");

    for server in [Server::Postgres, Server::MySql] {
        let site = DeploySite::new(server);
        // These are two events of one aggregate. Giving one of them its own destination then splits the aggregate.
        site.publish("placed cancelled");
        assert!(!check(&site, &stream).contains(WARNING));

        site.sql("UPDATE postbox.outbox SET destination = 'refunds' WHERE event_type = 'cancelled'");
        let report = check(&site, &stream);
        assert!(report.lines().any(|line| line.contains(WARNING) && line.contains("refunds")), "{report}");
    }
}
