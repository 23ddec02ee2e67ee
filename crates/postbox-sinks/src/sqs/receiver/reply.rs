//! A `ReceiveMessage` call that is suspended once its response headers have arrived.
//!
//! The body, of up to ten megabytes, stays in the socket until the reader needs it. That bounds the memory of concurrent
//! requests.

use crate::aws::fault::Fault;
use aws_sdk_sqs::config::interceptors::BeforeDeserializationInterceptorContextRef;
use aws_sdk_sqs::config::{ConfigBag, Intercept, RuntimeComponents};
use aws_sdk_sqs::error::BoxError;
use aws_sdk_sqs::operation::receive_message::builders::ReceiveMessageFluentBuilder;
use aws_sdk_sqs::types::Message;
use futures_util::future::BoxFuture;
use std::sync::Arc;
use tokio::sync::{Mutex, Notify};

/// The rest of the call. The mutex only makes the reader `Sync`.
pub(super) struct Reply(Mutex<BoxFuture<'static, Result<Vec<Message>, Fault>>>);

impl Reply {
    /// Sends the request, and returns when a successful response begins or the call ends.
    pub(super) async fn to(request: ReceiveMessageFluentBuilder) -> Reply {
        let headers_arrived = Arc::new(Notify::new());
        let request = request.customize().interceptor(Announce(headers_arrived.clone()));
        let mut rest = Box::pin(async { Ok(Box::pin(request.send()).await?.messages.unwrap_or_default()) });

        tokio::select! {
            biased; // polling the request any further would read the body
            () = headers_arrived.notified() => Reply(Mutex::new(rest)),
            result = &mut rest => Reply(Mutex::new(Box::pin(async { result }))),
        }
    }

    pub(super) async fn read(self) -> Result<Vec<Message>, Fault> {
        self.0.into_inner().await
    }
}

/// An SDK interceptor that signals the arrival of a successful response's headers.
#[derive(Debug)]
struct Announce(Arc<Notify>);

impl Intercept for Announce {
    fn name(&self) -> &'static str {
        "Announce"
    }

    /// A failed response does not suspend the call, because the SDK may repeat the request. The repeat belongs to this
    /// round of concurrent requests, and must end before the messages of the round's other replies are acknowledged.
    fn read_after_transmit(
        &self,
        context: &BeforeDeserializationInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        if context.response().status().is_success() {
            self.0.notify_one();
        }
        Ok(())
    }
}
