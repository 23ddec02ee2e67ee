//! How far `postbox receive` has read a JetStream stream: the position, which the consumer's database stores as JSON.
//!
//! Comparing the position with the stream's state reveals gaps: messages that were removed before they were read.

use super::stream::{State, Stored};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Position {
    /// The stream's name and its time of creation, separated by a space.
    stream: String,
    /// The highest sequence number that was read.
    pub(super) sequence: u64,
    /// No message up to `sequence` is newer than this time, in nanoseconds since 1970.
    pub(super) time: u64,
    /// Every gap up to this sequence number has been reported. It also advances over the messages of other subjects.
    pub(super) checked: u64,
    /// The messages up to this number were skipped on purpose. They must not be read later, because the inbox lacks
    /// their ids.
    pub(super) begun: u64,
    /// The position was set anew, as by `postbox seek`, and the durable consumer has not been moved to it yet.
    pub(super) is_moved: bool,
    /// The highest sequence number ever read, even before a rewind. Messages up to it are repeats. Defaults to `sequence`.
    pub(super) furthest: Option<u64>,
}

impl Position {
    /// A position that skips everything up to `sequence`. The time of the stream's newest message is an upper bound for
    /// `time`.
    pub(super) fn after(sequence: u64, state: &State) -> Position {
        Position {
            stream: state.identity.clone(),
            sequence,
            time: state.last_time,
            checked: sequence,
            begun: sequence,
            is_moved: true,
            furthest: None,
        }
    }

    pub(super) fn furthest(&self) -> u64 {
        self.furthest.unwrap_or(self.sequence)
    }

    /// Whether this is the stream that the position was taken in.
    ///
    /// Some servers change a stream's time of creation in a restart or a restore, but its messages keep theirs.
    pub(super) fn belongs_to(&self, state: &State) -> bool {
        let has_same_name = self.stream.split(' ').next() == state.identity.split(' ').next();
        let has_old_messages = state.first_time.is_some_and(|first| first <= self.time);
        self.stream == state.identity || (has_same_name && has_old_messages)
    }

    /// Returns a gap if the stream is no longer the one that was read.
    pub(super) fn resume(&mut self, state: &State) -> Option<String> {
        let read = self.sequence;
        if !self.belongs_to(state) {
            *self = Position::after(state.first - 1, state);
            return Some(format!("the stream was created again, and the old one had been read up to message {read}"));
        }

        self.stream.clone_from(&state.identity);
        None
    }

    /// After the stream has lost its end, goes back to the last read message that it still has. Returns the gap.
    pub(super) fn rewind_to(&mut self, last_kept: u64, state: &State) -> String {
        let gap = format!("the stream has lost its end, which had been read up to message {}", self.sequence);
        // The stream reuses the numbers after `last_kept` for new messages, which must count neither as skipped nor as
        // repeats.
        *self = Position {
            begun: self.begun.min(last_kept),
            furthest: Some(self.furthest().min(last_kept)),
            ..Position::after(last_kept, state)
        };
        gap
    }

    /// Skips the sequence numbers up to `through`, at which no message matched the subject. Returns a gap if messages
    /// were removed there. `state` must have been read after the search for those messages.
    pub(super) fn skip(&mut self, through: u64, state: &State) -> Option<String> {
        let from = self.checked + 1;
        self.checked = self.checked.max(through);

        // `is_read_whole` means that every message matches the subject. `keeps_acknowledged` means that only the
        // stream's limits remove messages, and acknowledgements do not. A result of 0 reports no gap.
        let last_removed = match (state.is_read_whole, state.keeps_acknowledged) {
            // Only a removal can explain a hole, unless newer messages replace older ones by design.
            (true, true) if !state.is_compacted => through,
            // Other subjects' messages vanish as their consumers acknowledge them, so a hole proves nothing.
            (false, false) => 0,
            // The stream keeps one message per subject, so even its oldest messages vanish by design.
            _ if state.keeps_only_latest => 0,
            // A hole inside the stream may be harmless, so only the numbers before its first message count.
            _ => through.min(state.first - 1),
        };
        (from <= last_removed).then(|| format!("JetStream has removed the messages {from} to {last_removed}"))
    }

    pub(super) fn advance(&mut self, stored: &Stored) {
        self.furthest = Some(self.furthest().max(stored.sequence));
        self.sequence = self.sequence.max(stored.sequence);
        self.time = self.time.max(stored.time);
        self.checked = self.checked.max(stored.sequence);
        // A message that has been read no longer counts as skipped.
        self.begun = self.begun.min(stored.sequence.saturating_sub(1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored() -> Position {
        serde_json::from_str(r#"{"stream":"S 1","sequence":5,"time":50,"checked":5,"begun":2,"is_moved":false}"#)
            .unwrap()
    }

    #[test]
    fn a_stream_with_its_old_messages_is_the_same_one() {
        // The time of creation differs, so only a first message that is no newer than the position's time, 50, proves
        // the identity.
        let state = |first_time| State { identity: "S 2".into(), first: 1, first_time, last: 9, ..State::default() };
        assert_eq!([Some(10), Some(60), None].map(|time| stored().belongs_to(&state(time))), [true, false, false]);
    }

    #[test]
    fn a_hole_among_other_subjects_is_a_gap_only_before_the_first_message() {
        let has_gap = |first, is_read_whole| {
            stored().skip(8, &State { first, is_read_whole, keeps_acknowledged: true, ..State::default() }).is_some()
        };
        // The hole is 6 to 8. A stream that begins at 6 may have other subjects there, but one that begins at 7 has
        // lost message 6.
        assert_eq!([has_gap(1, true), has_gap(6, false), has_gap(7, false)], [true, false, true]);
    }
}
