//! Tests the number and timing of the requests that the Kafka sink sends to brokers.

use crate::kafka::sink;
use crate::{kinds, message, within};
use postbox_engine::Sink;
use postbox_sinks::kafka::KafkaSink;
use postbox_testkit::services::{Api, Kafka, KafkaOptions, TcpProxy};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

/// A broker behind a proxy. One test has it at a time: all that is sent is counted.
struct Counted(MutexGuard<'static, Kafka>);

impl Counted {
    fn broker() -> Counted {
        static BROKER: OnceLock<Mutex<Kafka>> = OnceLock::new();
        let start = || {
            let kafka = Kafka::start_with(&KafkaOptions { proxied: true, ..KafkaOptions::default() }).unwrap();
            kafka.create_topic("t", 1, &[]).unwrap();
            Mutex::new(kafka)
        };
        Counted(BROKER.get_or_init(start).lock().unwrap_or_else(PoisonError::into_inner))
    }
    fn proxy(&self) -> &TcpProxy {
        self.0.proxy().unwrap()
    }
    fn asked(&self, api: Api) -> usize {
        self.proxy().asked(api)
    }
    fn sink(&self) -> KafkaSink {
        sink(&self.0.bootstrap())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prepared_sink_has_its_producer_id_and_uses_it() {
    let counted = Counted::broker();
    // A new broker has no ids to give yet.
    assert_eq!(kinds(&within(counted.sink().send(&[message("t", 0, "k", b"1")])).await), [None]);
    let (sink, ids) = (counted.sink(), counted.asked(Api::InitProducerId));
    sink.prepare();
    let asked = async {
        while counted.asked(Api::InitProducerId) == ids {
            tokio::task::yield_now().await;
        }
    };
    within(asked).await;
    assert_eq!(kinds(&within(sink.send(&[message("t", 1, "k", b"1")])).await), [None]);
    assert_eq!(counted.asked(Api::InitProducerId), ids + 1);
}

/// Each metadata response makes librdkafka request its producer id, which otherwise may wait for a 500 ms timer.
#[tokio::test(flavor = "multi_thread")]
async fn a_prepared_sink_requests_metadata_without_waiting_for_a_timer() {
    let counted = Counted::broker();
    assert_eq!(kinds(&within(counted.sink().send(&[message("t", 0, "k", b"1")])).await), [None]);
    let (sink, before) = (counted.sink(), counted.asked(Api::Metadata));
    sink.prepare();
    // librdkafka makes two requests by itself, and the sink adds two.
    let requested = async {
        while counted.asked(Api::Metadata) < before + 4 {
            tokio::task::yield_now().await;
        }
    };
    within(requested).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn case_o6_the_topics_of_a_batch_are_looked_up_together() {
    let counted = Counted::broker();
    let sink = counted.sink();
    assert_eq!(kinds(&within(sink.send(&[message("t", 0, "k", b"1")])).await), [None]);
    let before = counted.asked(Api::Metadata);
    let batch: Vec<_> = (1..=400).map(|n| message(&format!("missing-{n}"), n, &format!("k{n}"), b"1")).collect();
    assert!(within(sink.send(&batch)).await.iter().all(Result::is_err));
    let asked = counted.asked(Api::Metadata) - before;
    println!("{asked} requests for 400 missing topics");
    assert!((1..=100).contains(&asked), "{asked} requests");
}
