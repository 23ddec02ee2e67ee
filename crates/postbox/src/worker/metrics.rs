//! The handlers' durations, as OpenTelemetry's conventions for messaging define them.

use super::HandlerError;
use super::protocol::Kind;
use opentelemetry::KeyValue;
use opentelemetry::metrics::Histogram;
use std::sync::OnceLock;
use std::time::Instant;

/// In seconds. The default boundaries suit milliseconds.
const BOUNDARIES: [f64; 14] = [0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0];

#[derive(Debug, Default)]
pub(super) struct Durations(OnceLock<Histogram<f64>>);

impl Durations {
    pub(super) async fn measure(
        &self,
        consumer: &str,
        handler: impl Future<Output = Result<(), HandlerError>>,
    ) -> Result<(), HandlerError> {
        let histogram = self.0.get_or_init(|| {
            let meter = opentelemetry::global::meter("postbox");
            meter.f64_histogram("messaging.process.duration").with_unit("s").with_boundaries(BOUNDARIES.into()).build()
        });

        // "interrupted" is recorded only if the handler never returns. Otherwise, an error is labelled with its outcome for
        // the event, such as "failed", "dead" or "deferred".
        let mut timer = Timer { histogram, consumer, started: Instant::now(), error: Some("interrupted") };
        let result = handler.await;
        timer.error = result.as_ref().err().map(|error| outcome(error.kind()));
        result
    }
}

fn outcome(kind: Kind) -> &'static str {
    match kind {
        Kind::NotBegun | Kind::Later(_) | Kind::Pause(_) => "deferred",
        Kind::Permanent => "dead",
        Kind::Error | Kind::External => "failed",
        Kind::Ended | Kind::Unhandled => kind.name(),
    }
}

/// Records when it is dropped, so that a cancelled or panicking handler counts too.
struct Timer<'a> {
    histogram: &'a Histogram<f64>,
    consumer: &'a str,
    started: Instant,
    error: Option<&'static str>,
}

impl Drop for Timer<'_> {
    fn drop(&mut self) {
        let mut attributes = vec![
            KeyValue::new("messaging.system", "postbox"),
            KeyValue::new("messaging.operation.name", "process"),
            KeyValue::new("messaging.consumer.group.name", self.consumer.to_owned()),
        ];
        attributes.extend(self.error.map(|kind| KeyValue::new("error.type", kind)));
        self.histogram.record(self.started.elapsed().as_secs_f64(), &attributes);
    }
}
