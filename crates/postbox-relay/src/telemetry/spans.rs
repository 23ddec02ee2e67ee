//! Exports a span over OTLP for each delivery of an event that has a sampled `traceparent` header.
//!
//! The SDK queues spans and sends them from its own thread. It drops spans when the queue is full, so a slow collector
//! never delays an event. Dropping [`Spans`] sends the rest, which blocks for up to five seconds.

use super::public_name;
use crate::config::OtlpSection;
use crate::failure::Failure;
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::{Span, SpanKind, Status, TraceContextExt, Tracer, TracerProvider};
use opentelemetry::{Context, KeyValue};
use opentelemetry_otlp::{WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, SdkTracer, SdkTracerProvider, SpanData, SpanExporter,
};
use postbox_engine::{Deliveries, Delivery, DeliveryResult, Event};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

const TRACES_PATH: &str = "/v1/traces";
/// Holds the events that a stream has in flight by default. The SDK's own default is smaller than one Kafka batch.
const QUEUED_MAX: usize = 8_192;
const EXPORT_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Spans {
    tracer: SdkTracer,
}

impl Spans {
    pub(super) fn new(section: &OtlpSection) -> Result<Spans, Failure> {
        // The configured URL may or may not end with the path.
        let base = section.url.expose_secret().trim_end_matches('/').trim_end_matches(TRACES_PATH);
        let headers = section.headers.iter().map(|(name, value)| (name.clone(), value.expose_secret().to_owned()));

        let builder = opentelemetry_otlp::SpanExporter::builder()
            .with_http()
            .with_endpoint(format!("{base}{TRACES_PATH}"))
            .with_headers(headers.collect());
        // The library's error quotes the URL, which may hold a secret.
        let exporter = builder.build().map_err(|_| {
            Failure::usage("otlp: the URL or a header is invalid").remedy("see `postbox config default`")
        })?;
        let exporter =
            LoggingExporter { exporter, collector: public_name(base).into(), is_failing: AtomicBool::new(false) };

        let batches =
            BatchConfigBuilder::default().with_max_queue_size(QUEUED_MAX).with_scheduled_delay(EXPORT_INTERVAL);
        let processor = BatchSpanProcessor::builder(exporter).with_batch_config(batches.build()).build();

        let name = section.service_name.clone().or_else(|| std::env::var("OTEL_SERVICE_NAME").ok());
        let resource = Resource::builder().with_service_name(name.unwrap_or_else(|| "postbox".into())).build();
        let provider = SdkTracerProvider::builder().with_resource(resource).with_span_processor(processor).build();
        Ok(Spans { tracer: provider.tracer("postbox") })
    }

    pub(super) fn record(&self, stream: &str, sink: &'static str, deliveries: &Deliveries<'_>) {
        let ended = SystemTime::now();
        for delivery in deliveries.iter().filter(|delivery| delivery.result != DeliveryResult::Ignored) {
            let Some(parent) = sampled_parent(delivery.event) else { continue };
            // Of a URL, `public_name` keeps only the host, because the rest can hold a secret.
            let destination = public_name(delivery.destination.unwrap_or_default());

            let span = self.tracer.span_builder(format!("send {destination}").trim_end().to_owned());
            let span = span.with_kind(SpanKind::Producer).with_start_time(ended - deliveries.took());
            let mut span = span
                .with_attributes(attributes(stream, sink, destination, &delivery))
                .start_with_context(&self.tracer, &parent);

            if let Some(error) = delivery.error {
                span.set_status(Status::error(error.to_owned()));
            }
            span.end_with_timestamp(ended);
        }
    }
}

fn attributes(stream: &str, sink: &'static str, destination: &str, delivery: &Delivery<'_>) -> Vec<KeyValue> {
    let event = delivery.event;
    vec![
        KeyValue::new("messaging.system", sink),
        KeyValue::new("messaging.operation.type", "send"),
        KeyValue::new("messaging.destination.name", destination.to_owned()),
        KeyValue::new("messaging.message.id", uuid::Uuid::from_bytes(event.event_id()).to_string()),
        KeyValue::new("postbox.stream", stream.to_owned()),
        KeyValue::new("postbox.event_type", event.event_type().to_owned()),
        KeyValue::new("postbox.aggregate", format!("{}/{}", event.aggregate_type(), event.aggregate_id())),
        KeyValue::new("postbox.attempt", i64::from(delivery.attempt)),
        KeyValue::new("postbox.dead", delivery.result == DeliveryResult::Dead),
    ]
}

/// The trace context that the writer stored with the event, if it is valid and sampled.
fn sampled_parent(event: &Event) -> Option<Context> {
    // The search in the raw text avoids parsing the JSON of events that have no trace.
    let headers = Some(event.headers()).filter(|headers| headers.contains("traceparent"))?;
    let headers: HashMap<String, serde_json::Value> = serde_json::from_str(headers).ok()?;

    let header = |name: &str| Some((name.to_owned(), headers.get(name)?.as_str()?.to_owned()));
    let carrier: HashMap<String, String> = ["traceparent", "tracestate"].into_iter().filter_map(header).collect();
    let parent = TraceContextPropagator::new().extract_with_context(&Context::new(), &carrier);
    let is_sampled = parent.span().span_context().is_sampled();
    is_sampled.then_some(parent)
}

/// Logs when exports begin to fail and when they recover. The SDK itself would stay silent.
#[derive(Debug)]
struct LoggingExporter {
    exporter: opentelemetry_otlp::SpanExporter,
    collector: String,
    is_failing: AtomicBool,
}

impl SpanExporter for LoggingExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let result = self.exporter.export(batch).await;

        let collector = &self.collector;
        let is_failing = result.is_err();
        let was_failing = self.is_failing.swap(is_failing, Relaxed);
        match (was_failing, is_failing) {
            (false, true) => tracing::warn!(
                collector,
                "could not export spans, dropping them; hint: check otlp.url and otlp.headers, and that the port speaks HTTP"
            ),
            (true, false) => tracing::info!(collector, "exporting spans again"),
            _ => {}
        }
        result
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}
