//! A worker's handlers without a transaction, by event type. They are called external because they serve calls to other
//! systems, such as mail. A slot, which runs one lease at a time, looks here first. If the type is not listed, it runs the
//! main handler in a transaction.

use super::{HandlerError, QueuedEvent};
use futures_util::future::BoxFuture;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

pub(super) type ExternalHandler = dyn Fn(QueuedEvent) -> BoxFuture<'static, Result<(), HandlerError>> + Send + Sync;

#[derive(Clone, Default)]
pub(super) struct External {
    pub(super) by_type: BTreeMap<String, Arc<ExternalHandler>>,
}

impl External {
    pub(super) fn handler_of(&self, event: &QueuedEvent) -> Option<&ExternalHandler> {
        self.by_type.get(&event.event_type).map(Arc::as_ref)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_type.is_empty()
    }
}

impl fmt::Debug for External {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.by_type.keys()).finish()
    }
}
