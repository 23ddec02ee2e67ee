//! Observes each delivery of a stream: `tally` counts the results for `/metrics`, and `spans` exports traces.

#[cfg(feature = "otlp")]
mod spans;
mod tally;

pub(crate) use tally::{ATTEMPT_BOUNDS, Tally};

use crate::config::Settings;
use crate::failure::Failure;
use postbox_engine::{Deliveries, Observer};
use std::sync::Arc;

/// What the streams of one process share.
#[derive(Clone)]
pub(crate) struct Telemetry {
    #[cfg(feature = "otlp")]
    spans: Option<Arc<spans::Spans>>,
}

impl Telemetry {
    /// Connects nowhere yet.
    #[cfg_attr(not(feature = "otlp"), allow(unused_variables, reason = "only the exporter has settings"))]
    pub(crate) fn new(settings: &Settings) -> Result<Telemetry, Failure> {
        Ok(Telemetry {
            #[cfg(feature = "otlp")]
            spans: settings.otlp.as_ref().map(spans::Spans::new).transpose()?.map(Arc::new),
        })
    }

    /// The observer of one stream, which counts into `tally`.
    pub(crate) fn observer(&self, stream: &str, sink: &'static str, tally: Arc<Tally>) -> Arc<dyn Observer> {
        Arc::new(StreamObserver { shared: self.clone(), stream: stream.into(), sink, tally })
    }
}

#[cfg_attr(not(feature = "otlp"), allow(dead_code, reason = "only spans need more than the tally"))]
struct StreamObserver {
    shared: Telemetry,
    stream: String,
    sink: &'static str,
    tally: Arc<Tally>,
}

impl Observer for StreamObserver {
    fn observe(&self, deliveries: &Deliveries<'_>) {
        self.tally.add(deliveries.iter().map(|d| (d.event.event_type(), d.destination, d.result, d.attempt)));
        #[cfg(feature = "otlp")]
        if let Some(spans) = &self.shared.spans {
            spans.record(&self.stream, self.sink, deliveries);
        }
    }
}

/// A destination as monitoring may show it. Of a URL only the host remains, because the rest can hold a secret.
fn public_name(destination: &str) -> &str {
    let Some((_, rest)) = destination.split_once("://") else { return destination };
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    authority.rsplit('@').next().unwrap_or_default()
}
