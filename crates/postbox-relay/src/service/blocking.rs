//! Finds the event that another one waits for, and counts the events that wait for a failed one.

use super::error::Error;
use super::search::FAILED_STATES;
use super::sources::Service;
use postbox_sources::acts::{Listed, Selection, Shown};
use postbox_sources::admin::{Filter, Trace};
use uuid::Uuid;

/// The count of waiting events stops here.
pub(crate) const WAITING_MAX: usize = 1_000;
const WAITING: &str = "waiting";

/// An event's place among those of its aggregate, in one stream or consumer.
#[derive(Debug, Default)]
pub(crate) struct Blocking {
    pub(crate) waits_for: Option<String>,
    /// The events that wait for this one.
    pub(crate) waiting: usize,
}

impl Service {
    pub(super) async fn blocking_of(&self, id: Uuid, event: &Shown, trace: &Trace) -> Result<Blocking, Error> {
        let is_waiting = trace.state == WAITING;
        if !is_waiting && !FAILED_STATES.contains(&trace.state.as_str()) {
            return Ok(Blocking::default());
        }

        let database = self.database_of_stream(&trace.stream).await?;
        let line = if database.is_queue {
            self.queue(database)?.lane_of(&trace.stream, id, WAITING_MAX + 1).await?
        } else {
            self.held_line(event, &trace.stream).await?
        };

        Ok(match line.first() {
            Some(first) if *first == id.to_string() => Blocking { waits_for: None, waiting: line.len() - 1 },
            first => Blocking { waits_for: first.filter(|_| is_waiting).cloned(), waiting: 0 },
        })
    }

    /// The id of the failed event that holds up the aggregate in a stream, followed by those that wait.
    async fn held_line(&self, event: &Shown, stream: &str) -> Result<Vec<String>, Error> {
        // An older dead event has let the aggregate continue, and so has any dead event before one that is being retried.
        let failed = self.held_in(event, stream, &FAILED_STATES).await?;
        let Some(first) = failed.iter().find(|event| event.state == "retry").or(failed.first()) else {
            return Ok(Vec::new());
        };

        let waiting = self.held_in(event, stream, &[WAITING]).await?;
        Ok([first].into_iter().chain(&waiting).map(|event| event.event_id.clone()).collect())
    }

    /// The events of the same aggregate in these states, newest first.
    async fn held_in(&self, event: &Shown, stream: &str, states: &[&str]) -> Result<Vec<Listed>, Error> {
        let selection = Selection {
            aggregate: Some(format!("{}/{}", event.aggregate_type, event.aggregate_id)),
            states: states.iter().map(ToString::to_string).collect(),
            stream: Some(stream.into()),
            ..Selection::default()
        };
        let admin = self.admin(self.database_of_stream(stream).await?)?;

        // The selection also matches an aggregate that has the slash in another place.
        let mut listed = admin.list_where(&selection, &Filter::default(), WAITING_MAX).await?;
        listed.retain(|other| other.aggregate_id == event.aggregate_id);
        Ok(listed)
    }
}
