//! Finds out when delayed and failed events are due, for the commands and pages that show events.

use super::sources::Service;
use postbox_db::internal::admin::DueTimes;
use postbox_sources::acts::Listed;
use postbox_sources::admin::Trace;
use serde_json::{Value, json};
use uuid::Uuid;

/// The state of an event whose time has not come.
pub(super) const DELAYED: &str = "delayed";
/// A timer has this state until a relay reads it.
const PENDING: &str = "pending";

impl Service {
    /// When the timers of a list are due. Looking up every pending event would be costly, so only a paused stream's count.
    pub(crate) async fn due_times(&self, events: &[Listed]) -> DueTimes {
        let mut paused = Vec::new();
        if events.iter().any(|event| event.state == PENDING && self.settings.stream.contains_key(&event.stream)) {
            let pauses = self.query_each(self.settings.databases(), |admin| async move { Ok(admin.pauses().await?) });
            paused.extend(pauses.await.value.into_iter().flat_map(|(_, pauses)| pauses).map(|pause| pause.stream));
        }

        let may_be_timer =
            |event: &&Listed| event.state == DELAYED || event.state == PENDING && paused.contains(&event.stream);
        let ids = events.iter().filter(may_be_timer).filter_map(|event| event.event_id.parse().ok());
        self.due_times_of(&Vec::from_iter(ids)).await
    }

    /// When the event with these traces is due, if it is a timer that a stream has yet to send.
    pub(crate) async fn due_time(&self, event: Uuid, traces: &[Trace]) -> Option<String> {
        let is_unread = |trace: &Trace| trace.state == PENDING && !self.settings.receive.contains_key(&trace.stream);

        traces.iter().find(|trace| trace.state == DELAYED || is_unread(trace))?;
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

/// Another stream may have discarded the event, so only a delayed or pending row has a time.
pub(crate) fn due_time_in<'a>(due_times: &'a DueTimes, event: &Listed) -> Option<&'a String> {
    due_times.get(&event.event_id).filter(|_| event.state == DELAYED || event.state == PENDING)
}
