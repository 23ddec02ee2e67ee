//! Tests the number and timing of the requests that the Kafka sink sends to brokers.

use crate::kafka::sink;
use crate::{kinds, message, within};
use postbox_engine::Sink;
use postbox_sinks::kafka::KafkaSink;
use postbox_testkit::services::{Api, Kafka, TcpProxy};
use postbox_testkit::unique_name;

/// A topic on a broker behind a proxy, which counts the requests of one test.
struct Counted {
    kafka: Kafka,
    topic: String,
}

impl Counted {
    fn broker() -> Counted {
        let counted = Counted { kafka: Kafka::behind_proxy().unwrap(), topic: unique_name("counted") };
        counted.kafka.create_topic(&counted.topic, 1, &[]).unwrap();
        counted
    }

    fn proxy(&self) -> &TcpProxy {
        self.kafka.proxy().unwrap()
    }

    fn request_count(&self, api: Api) -> usize {
        self.proxy().request_count(api)
    }

    fn sink(&self) -> KafkaSink {
        sink(&self.kafka.bootstrap())
    }

    /// Sends the event with this number, and asserts that its outcome has no error. `within` adds the test's deadline.
    async fn send_one(&self, sink: &KafkaSink, number: u32) {
        assert_eq!(kinds(&within(sink.send(&[message(&self.topic, number, "k", b"1")])).await), [None]);
    }

    async fn wait_for_requests(&self, api: Api, count: usize) {
        within(async {
            while self.request_count(api) < count {
                postbox_testkit::poll_pause().await;
            }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prepared_sink_has_its_producer_id_and_uses_it() {
    let counted = Counted::broker();
    // A new broker cannot allocate producer ids at once, so wait for a first send.
    counted.send_one(&counted.sink(), 0).await;
    let sink = counted.sink();
    let ids = counted.request_count(Api::InitProducerId);

    // `prepare` creates the producer ahead of the first send, which must then need no second id.
    sink.prepare();
    counted.wait_for_requests(Api::InitProducerId, ids + 1).await;

    counted.send_one(&sink, 1).await;
    assert_eq!(counted.request_count(Api::InitProducerId), ids + 1);
}

/// Each metadata response makes librdkafka request its producer id, which otherwise may wait for a 500 ms timer.
#[tokio::test(flavor = "multi_thread")]
async fn a_prepared_sink_requests_metadata_without_waiting_for_a_timer() {
    let counted = Counted::broker();
    counted.send_one(&counted.sink(), 0).await;
    let sink = counted.sink();
    let before = counted.request_count(Api::Metadata);

    sink.prepare();
    // librdkafka makes two requests by itself, and the sink adds two.
    counted.wait_for_requests(Api::Metadata, before + 4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_topics_of_a_batch_are_looked_up_together() {
    let counted = Counted::broker();
    let sink = counted.sink();
    counted.send_one(&sink, 0).await;
    let before = counted.request_count(Api::Metadata);

    let batch: Vec<_> =
        (1..=400).map(|n| message(&format!("{}-missing-{n}", counted.topic), n, &format!("k{n}"), b"1")).collect();
    assert!(within(sink.send(&batch)).await.iter().all(Result::is_err));

    // One lookup per topic would make 400 requests. The bound is loose, because the count includes librdkafka's own.
    let asked = counted.request_count(Api::Metadata) - before;
    println!("{asked} requests for 400 missing topics");
    assert!((1..=100).contains(&asked), "{asked} requests");
}
