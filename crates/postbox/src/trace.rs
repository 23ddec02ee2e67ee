//! Converts between `tracing` spans and the W3C header `traceparent`.

use opentelemetry::trace::TraceContextExt;
use tracing_opentelemetry::OpenTelemetrySpanExt;

/// The header for the current span, if it is part of a trace.
pub(crate) fn current() -> Option<String> {
    let span = tracing::Span::current().context().span().span_context().clone();
    let flags = span.trace_flags().to_u8();
    span.is_valid().then(|| format!("00-{}-{}-{flags:02x}", span.trace_id(), span.span_id()))
}

/// Makes a span that has not been entered a child of the header's span. An invalid header changes nothing.
#[cfg(feature = "worker")]
pub(crate) fn set_parent(span: &tracing::Span, traceparent: &str) {
    if let Some(parent) = parse(traceparent) {
        let context = opentelemetry::Context::new().with_remote_span_context(parent);
        // This fails in an application without an OpenTelemetry layer, which has no trace to continue.
        let _ = span.set_parent(context);
    }
}

/// Links a span to the header's span. An invalid header changes nothing.
#[cfg(feature = "worker")]
pub(crate) fn add_link(span: &tracing::Span, traceparent: &str) {
    if let Some(linked) = parse(traceparent) {
        span.add_link(linked);
    }
}

#[cfg(feature = "worker")]
fn parse(traceparent: &str) -> Option<opentelemetry::trace::SpanContext> {
    use opentelemetry::trace::{SpanContext, SpanId, TraceFlags, TraceId, TraceState};

    let [_version, trace, span, flags, ..] = Vec::from_iter(traceparent.split('-'))[..] else { return None };
    let trace = TraceId::from_hex(trace).ok()?;
    let span = SpanId::from_hex(span).ok()?;
    let flags = TraceFlags::new(u8::from_str_radix(flags, 16).ok()?);

    // `true` marks the span as remote, which means that it comes from another process.
    Some(SpanContext::new(trace, span, flags, true, TraceState::default())).filter(SpanContext::is_valid)
}
