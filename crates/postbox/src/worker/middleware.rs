//! Code that runs around each call of a handler, and the telemetry that is built on it.

use super::{HandlerError, QueuedEvent};
use std::pin::{Pin, pin};
use tracing::{Instrument, Span};

/// Runs around each call of a handler, inside its transaction if it has one. Add it with
/// [`Consumer::middleware`](super::Consumer::middleware). Code that needs the transaction belongs in a closure around
/// the handler.
///
/// ```
/// use postbox::worker::{HandlerError, Middleware, QueuedEvent};
///
/// struct ReportErrors;
///
/// impl Middleware for ReportErrors {
///     async fn around(
///         &self,
///         consumer: &str,
///         event: &QueuedEvent,
///         next: impl Future<Output = Result<(), HandlerError>>,
///     ) -> Result<(), HandlerError> {
///         next.await.inspect_err(|error| eprintln!("{consumer} could not apply {}: {error}", event.event_id))
///     }
/// }
/// ```
pub trait Middleware {
    /// Awaiting `next` runs the later middleware and the handler. Middleware may skip the handler or replace its error. It
    /// cannot make a handler succeed that has failed or has not finished.
    fn around(
        &self,
        consumer: &str,
        event: &QueuedEvent,
        next: impl Future<Output = Result<(), HandlerError>>,
    ) -> impl Future<Output = Result<(), HandlerError>>;
}

/// The first runs around the second.
impl<A: Middleware, B: Middleware> Middleware for (A, B) {
    async fn around(
        &self,
        consumer: &str,
        event: &QueuedEvent,
        next: impl Future<Output = Result<(), HandlerError>>,
    ) -> Result<(), HandlerError> {
        let next = pin!(next);
        let inner = pin!(keep_failure(&self.1, consumer, event, next));
        keep_failure(&self.0, consumer, event, inner).await
    }
}

/// How far the code inside a middleware has run.
enum Progress {
    Skipped,
    Running,
    Succeeded,
    Failed(HandlerError),
}

/// Runs one middleware. Its `Ok` after a failure would commit half of the handler's writes, so the failure stands.
async fn keep_failure(
    middleware: &impl Middleware,
    consumer: &str,
    event: &QueuedEvent,
    next: Pin<&mut impl Future<Output = Result<(), HandlerError>>>,
) -> Result<(), HandlerError> {
    let mut progress = Progress::Skipped;
    let observed = async {
        progress = Progress::Running;
        let result = next.await;
        progress = result.as_ref().map_or_else(|error| Progress::Failed(error.copy()), |()| Progress::Succeeded);
        result
    };
    middleware.around(consumer, event, observed).await?;

    match progress {
        Progress::Skipped | Progress::Succeeded => Ok(()),
        Progress::Running => {
            Err("the middleware returned before the handler; hint: return an error in that case".into())
        }
        Progress::Failed(error) => Err(error),
    }
}

/// Every worker's first middleware. It runs the handler in the `tracing` span `apply`.
///
/// With the feature `opentelemetry`, that span continues the event's trace, and the global meter provider gets the histogram
/// `messaging.process.duration`. Install the provider before the worker handles its first event.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Telemetry {
    #[cfg(feature = "opentelemetry")]
    durations: super::metrics::Durations,
}

impl Middleware for Telemetry {
    async fn around(
        &self,
        consumer: &str,
        event: &QueuedEvent,
        next: impl Future<Output = Result<(), HandlerError>>,
    ) -> Result<(), HandlerError> {
        let span = tracing::info_span!(
            "apply",
            event_id = %event.event_id,
            event_type = %event.event_type,
            otel.kind = "consumer",
            otel.status_code = tracing::field::Empty,
            messaging.system = "postbox",
            messaging.consumer.group.name = consumer,
        );

        #[cfg(feature = "opentelemetry")]
        if let Some(parent) = event.headers.get("traceparent") {
            crate::trace::set_parent(&span, parent);
        }
        self.observe(span, consumer, next).await
    }
}

impl Telemetry {
    /// For a handler that takes a list. Its span links to the trace of each event.
    pub(super) async fn around_list(
        &self,
        consumer: &str,
        events: &[QueuedEvent],
        next: impl Future<Output = Result<(), HandlerError>>,
    ) -> Result<(), HandlerError> {
        let span = tracing::info_span!(
            "apply",
            otel.kind = "consumer",
            otel.status_code = tracing::field::Empty,
            messaging.system = "postbox",
            messaging.consumer.group.name = consumer,
            messaging.batch.message_count = events.len() as i64, // an unsigned number would become text
        );

        #[cfg(feature = "opentelemetry")]
        for parent in events.iter().filter_map(|event| event.headers.get("traceparent")) {
            crate::trace::add_link(&span, parent);
        }
        self.observe(span, consumer, next).await
    }

    #[cfg_attr(
        not(feature = "opentelemetry"),
        expect(unused_variables, reason = "only the histogram names the consumer")
    )]
    async fn observe(
        &self,
        span: Span,
        consumer: &str,
        next: impl Future<Output = Result<(), HandlerError>>,
    ) -> Result<(), HandlerError> {
        #[cfg(feature = "opentelemetry")]
        let next = self.durations.measure(consumer, next);

        let result = next.instrument(span.clone()).await;
        if result.is_err() {
            span.record("otel.status_code", "error");
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use std::future::{pending, ready};
    use std::time::Duration;

    enum Careless {
        Skips,
        DropsTheError,
        ReplacesTheError,
        StopsWaiting,
    }

    impl Middleware for Careless {
        async fn around(
            &self,
            _: &str,
            _: &QueuedEvent,
            next: impl Future<Output = Result<(), HandlerError>>,
        ) -> Result<(), HandlerError> {
            match self {
                Careless::Skips => Ok(()),
                Careless::DropsTheError => next.await.or(Ok(())),
                Careless::ReplacesTheError => next.await.map_err(|_| "replaced".into()),
                Careless::StopsWaiting => next.now_or_never().unwrap_or(Ok(())),
            }
        }
    }

    fn run(middleware: Careless, handler: impl Future<Output = Result<(), HandlerError>>) -> Result<(), HandlerError> {
        let event = QueuedEvent::default();
        (Telemetry::default(), middleware).around("mail", &event, handler).now_or_never().unwrap()
    }

    #[test]
    fn middleware_cannot_make_a_failed_or_unfinished_handler_succeed() {
        let delay = Duration::from_secs(30);
        let failing = || ready(Err(HandlerError::later(delay, "the provider is down")));

        let error = run(Careless::DropsTheError, failing()).unwrap_err();
        assert_eq!((error.to_string().as_str(), error.delay()), ("the provider is down", Some(delay)));
        assert!(run(Careless::StopsWaiting, pending()).unwrap_err().to_string().contains("before the handler"));

        assert_eq!(run(Careless::ReplacesTheError, failing()).unwrap_err().to_string(), "replaced");
        assert!(run(Careless::Skips, failing()).is_ok());
        assert!(run(Careless::DropsTheError, ready(Ok(()))).is_ok());
    }
}
