//! The list of consumers, as one process has read it.

use super::consumer::StoredConsumer;

/// The consumers of one database at one moment. It is empty if the queue is missing.
#[derive(Debug, Default)]
pub struct Roster {
    pub consumers: Vec<StoredConsumer>,
    /// The server's time, in microseconds since the Unix epoch.
    pub now: i64,
    /// An SQL condition that holds until the roster changes. A batch tests it in the statement that stores it. `None`
    /// without a queue.
    pub(crate) guard: Option<String>,
}

impl Roster {
    pub fn get(&self, name: &str) -> Option<&StoredConsumer> {
        self.consumers.iter().find(|consumer| consumer.name == name)
    }

    /// The new names for `older` in the hint of the consumer `name`: all that wait for it, and its own if it stays.
    pub(crate) fn successors(&self, name: &str, older: &str) -> Vec<String> {
        let waiting = self.consumers.iter().filter(|it| it.may_replace.as_deref() == Some(older) && !it.is_retired());
        let staying = self.get(older).filter(|older| self.get(name).is_some_and(|new| older.stays_beside(new)));

        staying.into_iter().chain(waiting).map(|consumer| consumer.name.clone()).collect()
    }

    pub fn has_queue(&self) -> bool {
        self.guard.is_some()
    }
}
