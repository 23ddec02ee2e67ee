//! An object-safe form of [`Sink`], for programs that choose their sink at run time.

use crate::message::Message;
use crate::sink::{Limits, SendError, Sink};
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The object-safe form of [`Sink`]. Every `Sink` implements this trait, and `Box<dyn DynSink>` is a `Sink` again.
///
/// ```
/// use postbox_engine::{DynSink, Sink};
///
/// fn erase(sink: impl Sink) -> impl Sink {
///     Box::new(sink) as Box<dyn DynSink>
/// }
/// ```
pub trait DynSink: Send + Sync + 'static {
    /// See [`Sink::limits`].
    fn dyn_limits(&self) -> Limits;

    /// See [`Sink::prepare`].
    fn dyn_prepare(&self);

    /// See [`Sink::send`].
    fn dyn_send<'a>(&'a self, batch: &'a [Message]) -> BoxFuture<'a, Vec<Result<(), SendError>>>;

    /// See [`Sink::check`].
    fn dyn_check(&self) -> BoxFuture<'_, Result<(), SendError>>;
}

impl<S: Sink> DynSink for S {
    fn dyn_limits(&self) -> Limits {
        self.limits()
    }

    fn dyn_prepare(&self) {
        self.prepare();
    }

    fn dyn_send<'a>(&'a self, batch: &'a [Message]) -> BoxFuture<'a, Vec<Result<(), SendError>>> {
        Box::pin(self.send(batch))
    }

    fn dyn_check(&self) -> BoxFuture<'_, Result<(), SendError>> {
        Box::pin(self.check())
    }
}

impl Sink for Box<dyn DynSink> {
    fn limits(&self) -> Limits {
        (**self).dyn_limits()
    }

    fn prepare(&self) {
        (**self).dyn_prepare();
    }

    // A sink may take its ordering position when `send` is called, so the inner call must happen now and not at the
    // first poll. Its boxed future cannot be returned directly, because no lifetime in this signature names the overlap
    // of `self` and `batch`. An async block can hold the future, so the block runs here up to just after the call.
    fn send(&self, batch: &[Message]) -> impl Future<Output = Vec<Result<(), SendError>>> + Send {
        let mut sending = Box::pin(async move {
            let outcomes = (**self).dyn_send(batch);

            // Yield exactly once, which ends the first poll below.
            let mut step = Poll::Pending;
            poll_fn(|_| std::mem::replace(&mut step, Poll::Ready(()))).await;

            outcomes.await
        });

        let started = sending.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        debug_assert!(started.is_pending());
        sending
    }

    fn check(&self) -> impl Future<Output = Result<(), SendError>> + Send {
        (**self).dyn_check()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::{Sender, channel};

    struct Recorder(Sender<&'static str>);

    impl Sink for Recorder {
        fn limits(&self) -> Limits {
            Limits { batch_max: 1, bytes_max: 1, in_flight_max: 2, keeps_key_order: true }
        }

        fn send(&self, _: &[Message]) -> impl Future<Output = Vec<Result<(), SendError>>> + Send {
            self.0.send("called").unwrap();
            async {
                self.0.send("sent").unwrap();
                vec![Ok(())]
            }
        }

        async fn check(&self) -> Result<(), SendError> {
            Ok(())
        }
    }

    #[tokio::test]
    async fn the_call_is_immediate_and_the_send_is_lazy() {
        let (recorder, steps) = channel();
        let sink: Box<dyn DynSink> = Box::new(Recorder(recorder));

        let abandoned = sink.send(&[]);
        let kept = sink.send(&[]);
        assert_eq!(Vec::from_iter(steps.try_iter()), ["called", "called"]);

        drop(abandoned);
        assert_eq!(kept.await, [Ok(())]);
        assert_eq!(Vec::from_iter(steps.try_iter()), ["sent"]);
    }
}
