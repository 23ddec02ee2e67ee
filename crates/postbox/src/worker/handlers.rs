//! Calls the application's code for the events of one lease. A slot and the test relay decide everything around that call.

use super::{Consumer, HandlerError, Middleware, QueueDatabase, QueuedEvent};
use crate::repeat::{self, ConnectionId};
use ::sqlx::Transaction;

/// A consumer's handlers. Each method gets the events of one lease, of which there is at least one.
pub trait Handlers<DB: QueueDatabase> {
    /// Whether a lease that begins with this event runs in a transaction.
    fn has_transaction(&self, first: &QueuedEvent) -> bool;

    /// `tx` is present exactly if the lease has a transaction.
    fn call(
        &self,
        consumer: &str,
        tx: Option<&mut Transaction<'_, DB>>,
        events: &[QueuedEvent],
    ) -> impl Future<Output = Result<(), HandlerError>>;
}

/// The handlers of a consumer that takes one event at a time.
pub(super) struct EachEvent<'a, DB: QueueDatabase, M, H> {
    pub(super) consumer: &'a Consumer<DB, M>,
    pub(super) handler: &'a H,
}

impl<DB: QueueDatabase, M: Middleware, H> Handlers<DB> for EachEvent<'_, DB, M, H>
where
    H: AsyncFn(&mut Transaction<'_, DB>, &QueuedEvent) -> Result<(), HandlerError>,
{
    /// Handlers without a transaction rule out batches, so the first event decides.
    fn has_transaction(&self, first: &QueuedEvent) -> bool {
        self.consumer.settings.external.handler_of(first).is_none()
    }

    async fn call(
        &self,
        consumer: &str,
        tx: Option<&mut Transaction<'_, DB>>,
        events: &[QueuedEvent],
    ) -> Result<(), HandlerError> {
        let Consumer { settings, middleware, .. } = self.consumer;

        let Some(tx) = tx else {
            let event = &events[0];
            let handler = settings.external.handler_of(event).expect("the lease has no transaction");
            return middleware.around(consumer, event, async { handler(event.clone()).await }).await;
        };

        for event in events {
            let repeating = event.is_repeat.then(|| ConnectionId::of(&**tx));
            let call = repeat::scope(repeating, async { (self.handler)(tx, event).await });

            let handled = middleware.around(consumer, event, call);
            handled.await.map_err(|error| error.of_event(event))?;
        }
        Ok(())
    }
}
