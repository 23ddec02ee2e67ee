//! Admin operations on events: what they select, what they do, and their results.
//!
//! An act is one such operation: a retry, discard or replay. The SQL fragments here refer to a row `h` of the table
//! `held`. Its column `replay` is 0 for an event's first delivery, positive for a replay, and negative for a dead
//! letter.

use super::search::{aggregate_splits, matches_pattern};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// The batch size: the most rows that one transaction examines and changes, so that it holds its locks for only a
/// fraction of a second.
pub const PIECE: usize = 10_000;

/// An event filter. An event must match every field that is set.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Selection {
    /// Any of these event ids.
    pub events: Vec<uuid::Uuid>,
    /// A pattern for the event type, in which `*` matches any text.
    pub event_type: Option<String>,
    /// The aggregate, as `TYPE` or `TYPE/ID`.
    pub aggregate: Option<String>,
    /// Events written at or after this time.
    pub since: Option<Moment>,
    /// Events written before this time.
    pub until: Option<Moment>,
    /// Any of these states.
    pub states: Vec<String>,
    /// The stream. `None` selects all streams.
    pub stream: Option<String>,
}

impl Selection {
    /// Whether the type and the aggregate match. A type and an id may contain slashes, so any reading of `aggregate` counts.
    #[doc(hidden)]
    pub fn has_names(&self, event_type: &str, aggregate_type: &str, aggregate_id: &str) -> bool {
        let is_aggregate = |text: &String| {
            text == aggregate_type || aggregate_splits(text).any(|reading| reading == (aggregate_type, aggregate_id))
        };

        self.event_type.as_ref().is_none_or(|pattern| matches_pattern(pattern, event_type))
            && self.aggregate.as_ref().is_none_or(is_aggregate)
    }
}

/// A point in time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Moment {
    /// This long ago, by the database's clock.
    Ago(Duration),
    /// Microseconds since 1970-01-01 UTC.
    At(i64),
}

impl Moment {
    /// Converts to an absolute time. Both `now` and the result are microseconds since the Unix epoch.
    pub fn micros(self, now: i64) -> i64 {
        match self {
            Moment::Ago(ago) => now.saturating_sub(i64::try_from(ago.as_micros()).unwrap_or(i64::MAX)),
            Moment::At(micros) => micros,
        }
    }
}

/// The kind of an admin operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    /// Sends dead and failed events again, in order, with their attempt counts reset. Retrying a dead event includes
    /// all dead and failed events of its aggregate.
    Retry,
    /// Drops held events without sending them, which unblocks the events that wait behind them.
    Discard,
    /// Sends published events again, or sends events that a stream skipped because it started after them.
    Replay,
}

impl Verb {
    /// The name stored in the audit log.
    pub fn name(self) -> &'static str {
        match self {
            Verb::Retry => "retry",
            Verb::Discard => "discard",
            Verb::Replay => "replay",
        }
    }

    /// The event states that this operation accepts. The defaults come first; see [`Act::states`].
    pub fn states(self) -> &'static [&'static str] {
        match self {
            Verb::Retry => &["dead", "retry", "discarded"],
            Verb::Discard => &["dead", "retry", "waiting", "delayed", "replay"],
            Verb::Replay => &["published", "skipped"],
        }
    }

    /// How many of `states` apply when the selection names none.
    /// A replay defaults to `published`, and a retry or discard to `dead` and `retry`.
    fn default_state_count(self) -> usize {
        if self == Verb::Replay { 1 } else { 2 }
    }
}

/// A request for an admin operation.
#[derive(Clone, Debug)]
pub struct Act {
    /// The operation.
    pub verb: Verb,
    /// The events to apply it to.
    pub selection: Selection,
    /// The selection as text, for the audit log.
    pub words: String,
    /// Replay only: the target stream. Defaults to the stream that published the events.
    pub to: Option<String>,
    /// Replay only: the maximum number of events per second.
    pub rate: Option<f64>,
    /// Replay only: reads the events from the archive in this directory.
    pub archive: Option<PathBuf>,
    /// Discard only: restricts the operation to held events that have not changed for this long.
    pub unchanged: Option<Duration>,
    /// Retry only: leaves alone the other dead events of the selected events' aggregates.
    pub spares_dead: bool,
    /// The operator's name, for the audit log.
    pub who: String,
    /// The reason, for the audit log.
    pub why: Option<String>,
}

impl Act {
    /// The operation with which a relay discards events that have been dead for `after`.
    #[doc(hidden)]
    pub fn discard_expired_dead(stream: &str, relay: &str, after: Duration) -> Act {
        Act {
            verb: Verb::Discard,
            selection: Selection { states: vec!["dead".into()], stream: Some(stream.into()), ..Selection::default() },
            words: format!("--state dead --stream {stream}"),
            to: None,
            rate: None,
            archive: None,
            unchanged: Some(after),
            spares_dead: false,
            who: format!("relay {relay}"),
            why: Some("dead for longer than source.dead_retention".into()),
        }
    }

    /// Logs the result of [`Act::discard_expired_dead`].
    #[doc(hidden)]
    pub fn log_discarded(&self, done: Done) {
        if done.events > 0 {
            let Done { events, record } = done;
            let why = self.why.as_deref().unwrap_or_default();
            tracing::warn!(
                events,
                record,
                "discarded dead events: {why}; hint: to send one, run `postbox events retry EVENT_ID --state discarded`"
            );
        }
    }

    /// The states of the events that this operation changes: the selected states, or else the verb's defaults.
    pub fn states(&self) -> Vec<String> {
        if !self.selection.states.is_empty() {
            return self.selection.states.clone();
        }

        // A backfill is a replay that names only a target stream. It sends only the events that this stream skipped
        // because it started after them, so that it duplicates none.
        let is_backfill = self.to.is_some() && self.selection.stream.is_none() && self.archive.is_none();
        if is_backfill {
            return vec!["skipped".into()];
        }

        let defaults = &self.verb.states()[..self.verb.default_state_count()];
        defaults.iter().map(ToString::to_string).collect()
    }

    /// SQL for the state under which this operation selects held row `h`. Discarding `replay` covers all unfinished
    /// replays, including failed and waiting ones. It excludes dead letters, whose replay numbers are negative.
    /// A queued dead letter therefore gets the state `letter`, which no operation accepts.
    #[doc(hidden)]
    pub fn state(&self) -> &'static str {
        if self.verb == Verb::Discard && self.selection.states.iter().any(|state| state == "replay") {
            "CASE
               WHEN h.replay > 0 AND h.state IN ('retry', 'waiting', 'dead') THEN 'replay'
               WHEN h.replay < 0 AND h.state = 'replay' THEN 'letter'
               ELSE h.state
             END"
        } else {
            "h.state"
        }
    }

    /// SQL for the states of the events that are retried with a dead event of their aggregate.
    #[doc(hidden)]
    pub fn sibling_states(&self) -> &'static str {
        if self.spares_dead { "('retry')" } else { "('dead', 'retry')" }
    }

    /// Whether a retry also changes failed events although it does not select their state.
    #[doc(hidden)]
    pub fn includes_failed(&self) -> bool {
        self.verb == Verb::Retry && !self.states().iter().any(|state| state == "retry")
    }

    /// SQL for the key in [`Counts`] of held row `h`, given the condition that the operation changes the row.
    #[doc(hidden)]
    pub fn counted_state(&self, affected: &str) -> String {
        if self.includes_failed() {
            format!("CASE WHEN h.state = 'retry' AND {affected} THEN '{INCLUDED_RETRY}' ELSE h.state END")
        } else {
            self.state().into()
        }
    }
}

/// The number of selected events in each state.
pub type Counts = BTreeMap<String, u64>;

/// The key in [`Counts`] for events in state `retry` that a retry changes only because their aggregate has a selected
/// dead event. It occurs only if the retry does not select that state.
pub const INCLUDED_RETRY: &str = "included_retry";

/// A summary of one event and its state in one stream.
#[derive(Clone, Debug, PartialEq, serde::Serialize)]
pub struct Listed {
    /// The stream's name. Empty if no relay has run yet.
    pub stream: String,
    /// The event's UUID.
    pub event_id: String,
    /// The event type.
    pub event_type: String,
    /// The type of its aggregate.
    pub aggregate_type: String,
    /// The id of its aggregate.
    pub aggregate_id: String,
    /// The delivery state; see [`Trace::state`](crate::admin::Trace::state).
    pub state: String,
    /// The number of failed delivery attempts.
    pub attempts: u32,
    /// When the event was written, in RFC 3339 format.
    pub written_at: String,
    /// The last delivery error, if the event is held.
    pub error: Option<String>,
}

/// A complete event as the application wrote it.
#[derive(Clone, Debug, PartialEq)]
pub struct Shown {
    /// The event's UUID.
    pub event_id: String,
    /// The event type.
    pub event_type: String,
    /// The type of its aggregate.
    pub aggregate_type: String,
    /// The id of its aggregate.
    pub aggregate_id: String,
    /// The aggregate's version, if the application supplied one.
    pub aggregate_seq: Option<i64>,
    /// The version of the payload's schema.
    pub schema_version: i32,
    /// The payload's media type.
    pub content_type: String,
    /// The headers as stored: a JSON object.
    pub headers: String,
    /// A destination that overrides the configured routes.
    pub destination: Option<String>,
    /// When the event was written, in RFC 3339 format.
    pub written_at: String,
    /// The payload, or `None` for a tombstone.
    pub payload: Option<Payload>,
}

/// An event's content.
#[derive(Clone, Debug, PartialEq)]
pub enum Payload {
    /// JSON text, exactly as written.
    Json(String),
    /// A payload in any other format.
    Binary(Vec<u8>),
}

/// The result of an admin operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Done {
    /// The id of the audit record, or 0 if nothing changed.
    pub record: i64,
    /// The number of events changed.
    pub events: u64,
}

/// One admin operation in the audit log.
#[derive(Clone, Debug, PartialEq, serde::Serialize)]
pub struct Record {
    /// The record's id.
    pub id: i64,
    /// When the operation ran, in RFC 3339 format.
    pub at: String,
    /// `retry`, `discard`, `replay`, `pause` or `resume`. The relay's commands also show `erase`.
    pub verb: String,
    /// The affected stream. If the operation changed several, their names are separated by commas.
    pub stream: String,
    /// The selection as the operator gave it.
    pub selection: String,
    /// The number of events changed.
    pub events: i64,
    /// The operator or relay that ran the operation.
    pub who: String,
    /// The reason given.
    pub why: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_meant_without_a_state_is_what_is_in_trouble_itself() {
        let act = |verb, states: &[&str]| {
            let states = states.iter().map(ToString::to_string).collect();
            let selection = Selection { states, ..Selection::default() };
            let who = String::new();
            Act {
                verb,
                selection,
                words: String::new(),
                to: None,
                rate: None,
                archive: None,
                unchanged: None,
                spares_dead: false,
                who,
                why: None,
            }
            .states()
        };
        assert_eq!(act(Verb::Retry, &[]), ["dead", "retry"]);
        assert_eq!(act(Verb::Discard, &[]), ["dead", "retry"]);
        assert_eq!(act(Verb::Replay, &[]), ["published"]);
        assert_eq!(act(Verb::Replay, &["skipped"]), ["skipped"]);
        assert_eq!(act(Verb::Discard, &["waiting"]), ["waiting"]);
    }
}
