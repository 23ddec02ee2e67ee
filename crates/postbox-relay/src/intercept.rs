//! Wraps a sink so that chosen messages fail, for the demo and for `postbox verify`.

use postbox_engine::{DynSink, Limits, Message, SendError};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

type Outcome = Result<(), SendError>;
type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Decides what happens to each message on its way to the sink.
pub(crate) trait Interceptor: Send + Sync + 'static {
    /// An error keeps the message from the sink.
    fn before(&self, message: &Message) -> Outcome;

    /// Turns the sink's outcome into the one that the relay sees.
    fn after(&self, _message: &Message, outcome: Outcome) -> Outcome {
        outcome
    }
}

pub(crate) fn wrap(sink: Box<dyn DynSink>, interceptor: Arc<dyn Interceptor>) -> Box<dyn DynSink> {
    Box::new(Intercepted { sink, interceptor })
}

struct Intercepted {
    sink: Box<dyn DynSink>,
    interceptor: Arc<dyn Interceptor>,
}

impl Intercepted {
    /// Sends the messages that the interceptor allows, and merges their outcomes with its errors, in the batch's order.
    async fn send_allowed(&self, batch: &[Message]) -> Vec<Outcome> {
        let verdicts = Vec::from_iter(batch.iter().map(|message| self.interceptor.before(message)));
        let allowed = batch.iter().zip(&verdicts).filter(|(_, verdict)| verdict.is_ok());
        let allowed = Vec::from_iter(allowed.map(|(message, _)| message.clone()));

        let outcomes = if allowed.is_empty() { Vec::new() } else { (*self.sink).dyn_send(&allowed).await };
        let mut outcomes =
            allowed.iter().zip(outcomes).map(|(message, outcome)| self.interceptor.after(message, outcome));

        verdicts
            .into_iter()
            .filter_map(|verdict| if verdict.is_ok() { outcomes.next() } else { Some(verdict) })
            .collect()
    }
}

impl DynSink for Intercepted {
    fn dyn_limits(&self) -> Limits {
        (*self.sink).dyn_limits()
    }

    fn dyn_prepare(&self) {
        (*self.sink).dyn_prepare();
    }

    fn dyn_send<'a>(&'a self, batch: &'a [Message]) -> BoxFuture<'a, Vec<Outcome>> {
        // A sink may fix the order of its batches when it is called, so this polls once to call it right away. The no-op
        // waker loses no wake-up, because the caller polls the future again with its own.
        let mut sending = Box::pin(self.send_allowed(batch));
        match sending.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(outcomes) => Box::pin(std::future::ready(outcomes)),
            Poll::Pending => sending,
        }
    }

    fn dyn_check(&self) -> BoxFuture<'_, Outcome> {
        (*self.sink).dyn_check()
    }
}
