//! Finds out when delayed and failed events are due, for the commands and pages that show events.

use super::sources::Service;
use postbox_db::internal::admin::DueTimes;
use postbox_sources::acts::Listed;
use postbox_sources::admin::Trace;
use serde_json::{Value, json};
use uuid::Uuid;

/// The state of an event whose time has not come.
pub(super) const DELAYED: &str = "delayed";

impl Service {
    /// When the delayed events of a list are due.
    pub(crate) async fn due_times(&self, events: &[Listed]) -> DueTimes {
        let delayed = events.iter().filter(|event| event.state == DELAYED);
        self.due_times_of(&Vec::from_iter(delayed.filter_map(|event| event.event_id.parse().ok()))).await
    }

    /// When the event with these traces is due, if a stream delays it.
    pub(crate) async fn due_time(&self, event: Uuid, traces: &[Trace]) -> Option<String> {
        traces.iter().find(|trace| trace.state == DELAYED)?;
        self.due_times_of(&[event]).await.into_values().next()
    }

    /// When the event with these traces is attempted again, by stream or consumer. A database that does not answer is
    /// left out.
    pub(super) async fn next_attempts(&self, event: Uuid, traces: &[Trace]) -> DueTimes {
        if traces.iter().all(|trace| trace.state != "retry") {
            return DueTimes::new();
        }

        let id = &event.to_string();
        let stores = self.settings.stores();
        let results = self.query_each(stores, |admin| async move { Ok(admin.next_attempts(id).await?) }).await;
        results.value.into_iter().flat_map(|(_, times)| times).collect()
    }

    /// The caller has just read these events, and reports the error of a database that does not answer.
    async fn due_times_of(&self, events: &[Uuid]) -> DueTimes {
        if events.is_empty() {
            return DueTimes::new();
        }

        let outboxes = self.settings.databases();
        let results = self.query_each(outboxes, |admin| async move { Ok(admin.due_times(events).await?) }).await;
        results.value.into_iter().flat_map(|(_, times)| times).collect()
    }
}

/// The form of a list that `postbox events list --json` and the API share.
pub(crate) fn listed_json(events: &[Listed], due_times: &DueTimes) -> Value {
    let with_due_time = |event: &Listed| {
        let mut object = json!(event);
        object["due_at"] = json!(due_time_in(due_times, event));
        object
    };
    events.iter().map(with_due_time).collect()
}

/// Another stream may have discarded the event, so only a delayed row has a time.
pub(crate) fn due_time_in<'a>(due_times: &'a DueTimes, event: &Listed) -> Option<&'a String> {
    due_times.get(&event.event_id).filter(|_| event.state == DELAYED)
}
