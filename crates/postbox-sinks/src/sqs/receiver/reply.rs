//! A request whose reply has begun. Its body, of up to ten megabytes, stays in the socket until it is needed.

use crate::aws::fault::Fault;
use aws_sdk_sqs::config::interceptors::BeforeDeserializationInterceptorContextRef;
use aws_sdk_sqs::config::{ConfigBag, Intercept, RuntimeComponents};
use aws_sdk_sqs::error::BoxError;
use aws_sdk_sqs::operation::receive_message::builders::ReceiveMessageFluentBuilder;
use aws_sdk_sqs::types::Message;
use futures_util::future::BoxFuture;
use std::sync::Arc;
use tokio::sync::{Mutex, Notify};

/// The mutex only makes the reader `Sync`.
pub(super) struct Reply(Mutex<BoxFuture<'static, Result<Vec<Message>, Fault>>>);

impl Reply {
    pub(super) async fn to(request: ReceiveMessageFluentBuilder) -> Reply {
        let begun = Arc::new(Notify::new());
        let request = request.customize().interceptor(Announce(begun.clone()));
        let mut rest = Box::pin(async { Ok(Box::pin(request.send()).await?.messages.unwrap_or_default()) });

        tokio::select! {
            biased; // polling the request any further would read the body
            () = begun.notified() => Reply(Mutex::new(rest)),
            whole = &mut rest => Reply(Mutex::new(Box::pin(async { whole }))),
        }
    }

    pub(super) async fn read(self) -> Result<Vec<Message>, Fault> {
        self.0.into_inner().await
    }
}

#[derive(Debug)]
struct Announce(Arc<Notify>);

impl Intercept for Announce {
    fn name(&self) -> &'static str {
        "Announce"
    }

    /// A failed request may be repeated, and must end before the other replies are acknowledged.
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
