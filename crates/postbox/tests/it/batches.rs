//! A handler that takes a list, in the test relay. The conformance suite runs it on a real queue.

use crate::db::Db;
use opentelemetry::trace::TracerProvider;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};
use postbox::Event;
use postbox::worker::{Consumer, QueuedEvent, TestRelay};
use postbox_testkit::services::PgVersion;
use sqlx::{PgPool, PgTransaction};
use std::cell::{Cell, RefCell};
use std::sync::mpsc::{Sender, channel};
use tracing_subscriber::layer::SubscriberExt;

fn ids(events: &[QueuedEvent]) -> String {
    events.iter().map(|event| &*event.aggregate_id).collect()
}

#[tokio::test]
async fn the_test_relay_gives_the_due_events_in_lists_and_retries_a_whole_list() {
    let pool = Db::fresh(PgVersion::installed()).await.pool().await;
    let mut tx = pool.begin().await.unwrap();

    let fails = Cell::new(true);
    let billed = RefCell::new(Vec::new());
    let bill = async |tx: &mut PgTransaction<'_>, events: &[QueuedEvent]| {
        billed.borrow_mut().push(ids(events));
        postbox::publish(tx, &Event::new("order", "x", "billed")).await?;
        if fails.take() { Err("it failed".into()) } else { Ok(()) }
    };
    let indexed = RefCell::new(Vec::new());
    let index = async |events: &[QueuedEvent]| {
        indexed.borrow_mut().push(ids(events));
        Ok(())
    };

    let billing = Consumer::new(pool.clone(), "billing", &["placed"]).batch(2).batches(bill);
    let search = Consumer::new(pool, "search", &["placed", "paid"]).batches_without_transaction(index);
    let mut relay = TestRelay::of_batches(billing, &mut tx).await.unwrap().batches(search);

    for (id, event_type) in [("1", "placed"), ("2", "paid"), ("3", "placed"), ("4", "placed")] {
        postbox::publish(&mut tx, &Event::new("order", id, event_type)).await.unwrap();
    }
    assert_eq!(relay.drain(&mut tx).await.unwrap_err().to_string(), "it failed");

    // What the failed list has published is undone.
    assert_eq!(ids(&relay.drain(&mut tx).await.unwrap()), "1234xx");
    assert_eq!(*billed.borrow(), ["13", "13", "4"]);
    assert_eq!(*indexed.borrow(), ["1234"]);
}

#[tokio::test]
#[should_panic(expected = "must be its consumer's only handler")]
async fn a_second_handler_is_refused() {
    let pool = PgPool::connect_lazy("postgres://127.0.0.1/unused").unwrap();
    let mail = Consumer::new(pool, "mail", &["placed"]).without_transaction("paid", async |_| Ok(()));

    drop(mail.batches_without_transaction(async |_| Ok(())));
}

#[derive(Debug)]
struct Spans(Sender<SpanData>);

impl SpanExporter for Spans {
    async fn export(&self, spans: Vec<SpanData>) -> OTelSdkResult {
        spans.into_iter().for_each(|span| self.0.send(span).unwrap());
        Ok(())
    }
}

#[tokio::test]
async fn a_list_has_one_span_that_links_to_each_trace() {
    let traces = ["4bf92f3577b34da6a3ce929d0e0e4736", "0af7651916cd43dd8448eb211c80319c"];
    let (sender, spans) = channel();
    let provider = SdkTracerProvider::builder().with_simple_exporter(Spans(sender)).build();
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
    let _subscriber = tracing::subscriber::set_default(tracing_subscriber::registry().with(layer));

    let pool = Db::fresh(PgVersion::installed()).await.pool().await;
    let mut tx = pool.begin().await.unwrap();
    let search = Consumer::new(pool, "search", &["placed"]).batches_without_transaction(async |_| Ok(()));
    let mut relay = TestRelay::of_batches(search, &mut tx).await.unwrap();

    for trace in traces {
        let event = Event::new("order", "1", "placed").header("traceparent", format!("00-{trace}-00f067aa0ba902b7-01"));
        postbox::publish(&mut tx, &event).await.unwrap();
    }
    relay.drain(&mut tx).await.unwrap();

    let [span] = &Vec::from_iter(spans.try_iter().filter(|span| span.name == "apply"))[..] else {
        panic!("not one span")
    };
    assert_eq!(Vec::from_iter(span.links.iter().map(|link| link.span_context.trace_id().to_string())), traces);
    assert!(span.attributes.contains(&opentelemetry::KeyValue::new("messaging.batch.message_count", 2)));
}
