//! Runs every query of the Grafana dashboard on a real Prometheus that scrapes a relay.

use crate::kafka::{to_topic, topic_name};
use crate::monitoring::{address, get, metrics};
use crate::support::harness::{DEADLINE, Running, until};
use postbox_testkit::services::{Kafka, free_port};
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use serde_json::Value;
use std::process::{Command, Stdio};

const DASHBOARD: &str = include_str!("../../../../../deploy/grafana/postbox.json");

/// Commits offset 0, so that the group lags by all messages.
fn join_group(brokers: &str, group: &str, topic: &str) {
    let consumer: BaseConsumer =
        ClientConfig::new().set("bootstrap.servers", brokers).set("group.id", group).create().unwrap();
    let mut offsets = TopicPartitionList::new();
    offsets.add_partition_offset(topic, 0, Offset::Offset(0)).unwrap();

    until("the topic has a leader", || consumer.fetch_watermarks(topic, 0, DEADLINE).is_ok());
    until("the group has a coordinator", || consumer.commit(&offsets, CommitMode::Sync).is_ok());
}

#[test]
fn every_query_returns_data_and_consumer_lag_is_exact_full_tier() {
    let kafka = Kafka::shared();
    let topic = topic_name();
    kafka.create_topic(&topic, 1, &[]).unwrap();
    join_group(&kafka.bootstrap(), &topic, &topic);

    // The real group has the topic's name. The group `misspelled` does not exist, which the relay must log. The empty
    // argument adds no keys to `[stream.main.kafka]`.
    let folder =
        to_topic(&kafka.bootstrap(), &topic, &format!("consumer_groups = ['{topic}', 'misspelled']"), "").folder;
    let publish = || folder.ok(&["publish", "order", "1", "order.placed", "{}"]);
    for _ in 0..3 {
        publish();
    }

    let relay = folder.leading_relay();
    let relay_address = address(&relay);
    let lag =
        format!("postbox_consumer_lag_messages{{stream=\"main\",sink=\"kafka\",group=\"{topic}\",topic=\"{topic}\"}}");
    until("the lag is measured", || metrics(&relay_address).get(&lag) == Some(&3.0));
    relay.stderr.wait_for("misspelled");

    let config = format!(
        "scrape_configs: [{{ job_name: shop, scrape_interval: 1s, static_configs: [{{ targets: ['{relay_address}'] }}] }}]"
    );
    std::fs::write(folder.file("prometheus.yml"), config).unwrap();
    let listen = format!("127.0.0.1:{}", free_port().unwrap());
    let mut command = Command::new("prometheus");
    command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--web.listen-address", &listen]);
    command.current_dir(folder.path()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let prometheus = Running::new(command.spawn().unwrap());
    prometheus.stderr.wait_for("ready to receive web requests");

    let dashboard: Value = DASHBOARD.parse().unwrap();
    let targets = dashboard["panels"].as_array().unwrap().iter().flat_map(|panel| panel["targets"].as_array().unwrap());
    let queries = Vec::from_iter(targets.map(|target| target["expr"].as_str().unwrap()));
    // The loop below would also pass if a change in the dashboard's layout hid its queries.
    assert!(queries.len() >= 12);

    for query in queries {
        // Grafana would fill in these variables.
        let query = query.replace("$__rate_interval", "1m").replace("$job", "shop").replace("$stream", "main");
        let encoded = String::from_iter(query.bytes().map(|byte| format!("%{byte:02x}")));
        until(&query, || {
            let (status, _, body) = get(&listen, &format!("/api/v1/query?query={encoded}"));
            assert_eq!(status, 200, "{query}: {body}");
            let has_data = body.contains("\"value\"") && !body.contains("NaN");
            if !has_data {
                publish(); // a quantile needs an event between two scrapes
            }
            has_data
        });
    }
}
