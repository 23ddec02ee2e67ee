//! The AWS sinks against emulators: the sink suite, and the message formats.

use super::common::*;
use aws_sdk_sqs::types::MessageSystemAttributeName::MessageGroupId;
use postbox_engine::SendErrorKind::{PlaceUnavailable, Rejected};
use postbox_engine::Sink;
use postbox_sinks::eventbridge::EventBridgeSink;
use postbox_sinks::sns::SnsSink;
use postbox_sinks::sqs::SqsSink;
use postbox_testkit::brokers::Target;
use postbox_testkit::brokers::aws::{AwsTarget, REGION, credentials, options};
use postbox_testkit::run_rule;
use serde_json::json;

pub(crate) fn sqs(port: u16) -> SqsSink {
    SqsSink::new(&toml::from_str(&options(port)).unwrap()).unwrap().with_credentials(credentials())
}

pub(crate) fn sns(port: u16) -> SnsSink {
    SnsSink::new(&toml::from_str(&options(port)).unwrap()).unwrap().with_credentials(credentials())
}

pub(crate) fn eventbridge(port: u16) -> EventBridgeSink {
    EventBridgeSink::new(&toml::from_str(&options(port)).unwrap()).unwrap().with_credentials(credentials())
}

async fn queue(fifo: bool) -> AwsTarget {
    Box::pin(AwsTarget::queue(fifo)).await.unwrap()
}

async fn topic(fifo: bool) -> AwsTarget {
    Box::pin(AwsTarget::topic(fifo)).await.unwrap()
}

async fn bus(pattern: serde_json::Value) -> AwsTarget {
    Box::pin(AwsTarget::bus(pattern)).await.unwrap()
}

// Runs the sink suite through a TCP proxy, which simulates outages. `$body_max` is the service's size limit.
macro_rules! suite {
    ($module:ident, $target:expr, $body_max:expr, $sink:ident) => {
        mod $module {
            use super::*;
            postbox_testkit::sink_suite!(Suite(|| async {
                let target = $target.await;
                let port = target.port;
                Proxied::new(target, port, Some($body_max), $sink)
            }));
        }
    };
}

suite!(sqs_suite, queue(true), 1 << 20, sqs);
suite!(sns_suite, topic(true), 256 << 10, sns);
suite!(eventbridge_suite, bus(json!({ "source": ["postbox"] })), 1_000_000, eventbridge);

#[test]
fn fifo_drops_a_duplicate_but_not_a_replay() {
    run_rule(async {
        let queue = queue(true).await;
        let topic = topic(true).await;

        // Each call sends an event twice and then with a replay number, and asserts that only the second send is dropped.
        assert_deduplicates(&sqs(queue.port), &queue).await;
        assert_deduplicates(&sns(topic.port), &topic).await;
    });
}

#[test]
fn the_fifo_group_is_the_aggregate() {
    run_rule(async {
        let queue = queue(true).await;
        let sink = sqs(queue.port);

        let mut groups = Vec::new();
        for aggregate in ["42", "Zoë", "Zoë", "Chloë"] {
            assert_eq!(sink.send(&[event_of(aggregate, &queue.topic(), b"{}")]).await, [Ok(())]);
            groups.push(queue.take().await.unwrap()[0].attributes().unwrap()[&MessageGroupId].clone());
        }

        // SQS allows only ASCII in a group id, so the other aggregates get a hash.
        assert!(groups[0] == "order/42" && groups[1] == groups[2] && groups[2] != groups[3], "{groups:?}");
    });
}

/// Sends to a standard destination by each of its names, with surplus and illegal headers.
/// "Standard" means not FIFO. SQS allows ten attributes, and refuses the prefix `AWS.`, consecutive dots and control
/// characters. The sink must encode such headers and bodies, and `received` decodes them again.
async fn assert_standard(sink: &impl Sink, target: &AwsTarget, names: &[&str]) {
    let mut headers = Vec::from_iter((0..12).map(|n| (format!("h{n}"), n.to_string())));
    headers
        .extend([("AWS.x", "1"), ("a..b", "1"), ("control", "\u{1}")].map(|(name, value)| (name.into(), value.into())));
    let mut batch = Vec::from_iter(names.iter().map(|name| event_of(name, name, "\u{1}".as_bytes())));
    for message in &mut batch {
        for (name, value) in &headers {
            message.headers.push(name, value.as_bytes());
        }
    }

    assert_eq!(sink.send(&batch).await, vec![Ok(()); names.len()]);

    let received = target.received().await.unwrap();
    assert_eq!(received.len(), names.len());
    for message in received {
        assert_eq!(message.body, Some(vec![1]));
        assert!(headers.iter().all(|(name, value)| message.headers.contains(&(name.clone(), value.clone().into()))));
    }

    assert_error(&send_one(sink, "no spaces").await, Rejected, "is not a");
}

#[test]
fn standard_destinations_take_any_headers_under_each_name() {
    run_rule(async {
        let queue = queue(false).await;
        let topic = topic(false).await;
        let bus = bus(json!({ "source": ["postbox"] })).await;
        let arn = format!("arn:aws:sqs:{REGION}:000000000000:{}", queue.topic());

        assert_standard(&sqs(queue.port), &queue, &[&queue.topic(), &queue.queue_url, &arn]).await;
        assert_standard(&sns(topic.port), &topic, &[&topic.topic(), &topic.arn]).await;
        assert_standard(&eventbridge(bus.port), &bus, &[&bus.topic(), &bus.arn]).await;

        // `PlaceUnavailable` holds the event until its destination works, while `Rejected` makes it dead.
        let other_region = topic.arn.replace(REGION, "us-west-2");
        assert_error(&send_one(&sns(topic.port), &other_region).await, PlaceUnavailable, "region");
    });
}

/// The emulator refuses a request above 1 MiB, so the sink must split the batch.
#[test]
fn messages_at_the_size_limit_go_in_separate_requests() {
    run_rule(async {
        let queue = queue(false).await;
        // The four attributes of the event's identity take 157 bytes.
        let batch = [0, 0, 1].map(|excess| message(&queue.topic(), (1 << 20) - 157 + excess));

        assert_eq!(kinds(&sqs(queue.port).send(&batch).await), [None, None, Some(Rejected)]);
    });
}

#[test]
fn a_rule_can_match_the_payload() {
    run_rule(async {
        let bus = bus(json!({ "detail-type": ["order.placed"], "detail": { "data": { "currency": ["EUR"] } } })).await;
        // The rule matches the parsed payload. The double space shows that the body still arrives byte for byte.
        let batch = [r#"{"currency":  "EUR"}"#, r#"{"currency":"USD"}"#]
            .map(|body| event_of(body, &bus.topic(), body.as_bytes()));

        assert_eq!(eventbridge(bus.port).send(&batch).await, [Ok(()), Ok(())]);

        let received = bus.received().await.unwrap();
        assert_eq!(Vec::from_iter(received.iter().map(|message| message.body.as_deref())), [batch[0].body()]);
    });
}

#[test]
fn a_message_above_the_queues_own_limit_is_rejected_alone() {
    run_rule(async {
        let queue = Box::pin(AwsTarget::small_queue(1024)).await.unwrap();
        let batch = [1, 2_000, 1].map(|bytes| message(&queue.topic(), bytes));

        let outcomes = sqs(queue.port).send(&batch).await;

        assert_eq!(kinds(&outcomes), [None, Some(Rejected), None]);
        assert_error(&outcomes[1], Rejected, "MaximumMessageSize");
        assert_eq!(arrived(&queue).await, accepted(&batch, &outcomes));
    });
}
