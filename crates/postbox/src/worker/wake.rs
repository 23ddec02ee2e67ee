//! What ends the dispatcher's wait between two calls.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::sync::Notify;

/// The type is public only because a method of the sealed trait for databases takes it.
#[derive(Debug, Default)]
pub struct Wake {
    /// A notification, a stop, or a lease that has ended without a commit.
    pub(super) urgent: Notify,
    /// A lease has committed. The database may have said that this can wait for the next call.
    pub(super) committed: Notify,
    is_listening: AtomicBool,
}

impl Wake {
    pub(super) fn is_listening(&self) -> bool {
        self.is_listening.load(Relaxed)
    }

    /// A change wakes the dispatcher, because a notification may have been missed.
    pub(super) fn set_listening(&self, is_listening: bool) {
        if self.is_listening.swap(is_listening, Relaxed) != is_listening {
            self.urgent.notify_one();
        }
    }
}
