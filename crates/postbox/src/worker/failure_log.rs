//! Logs the failures of a worker's handlers, and summarizes repeats. The caller passes the time in.
//!
//! Failures are *similar* if they share the event type, the error's location, the outcome, and the message apart from words
//! with digits. The first three in a minute are logged, and one line counts the rest when the minute or the worker ends.

use super::QueuedEvent;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const WINDOW: Duration = Duration::from_secs(60);
const LOGGED_MAX: u64 = 3;
/// From this many groups on, new ones ignore the message. From twice as many, they differ only in the outcome.
const GROUPS_MAX: usize = 50;
const TEXT_CHARS_MAX: usize = 1_000;

pub(super) struct Entry<'a> {
    /// The events of the lease, of which there is at least one.
    pub(super) events: &'a [QueuedEvent],
    pub(super) message: String,
    /// The place in the handler's source code that made the error.
    pub(super) location: Option<String>,
    pub(super) is_dead: bool,
}

#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    is_dead: bool,
    event_type: String,
    location: Option<String>,
    pattern: String,
}

#[derive(Default)]
struct Group {
    count: u64,
    last_message: String,
}

pub(super) struct FailureLog {
    consumer: String,
    hint: String,
    groups: BTreeMap<Key, Group>,
    ends_at: Option<Instant>,
}

impl FailureLog {
    pub(super) fn new(consumer: &str) -> FailureLog {
        // The hint must be safe to paste into a shell, so a name that needs quotes or looks like an option is left out.
        let is_plain = consumer.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c));
        let name = if is_plain && !consumer.starts_with('-') { consumer } else { "NAME" };
        let hint = format!("hint: fix the cause, and run `postbox events retry --consumer {name}`");

        FailureLog { consumer: one_line(consumer), hint, groups: BTreeMap::new(), ends_at: None }
    }

    pub(super) fn add(&mut self, entry: &Entry<'_>, now: Instant) {
        self.tick(now);
        self.ends_at = self.ends_at.or(Some(now + WINDOW));

        let key = self.key_of(entry);
        let group = self.groups.entry(key).or_default();
        group.count += 1;
        group.last_message = one_line(&entry.message);

        if group.count <= LOGGED_MAX {
            self.write(entry);
        }
    }

    /// Writes the counts if the minute has ended.
    pub(super) fn tick(&mut self, now: Instant) {
        if self.ends_at.is_some_and(|end| now >= end) {
            self.flush();
        }
    }

    fn key_of(&self, entry: &Entry<'_>) -> Key {
        let message = one_line(&entry.message);
        let mut key = Key {
            is_dead: entry.is_dead,
            event_type: one_line(&entry.events[0].event_type),
            location: entry.location.clone(),
            // Words with digits, such as ids, would give each event a group of its own.
            pattern: message.split(' ').filter(|word| !word.bytes().any(|byte| byte.is_ascii_digit())).collect(),
        };

        if self.groups.len() >= GROUPS_MAX && !self.groups.contains_key(&key) {
            key.pattern.clear();
        }
        if self.groups.len() >= 2 * GROUPS_MAX && !self.groups.contains_key(&key) {
            key = Key { is_dead: entry.is_dead, event_type: "*".into(), ..Key::default() };
        }
        key
    }

    fn write(&self, entry: &Entry<'_>) {
        let event = &entry.events[0];
        let consumer = &self.consumer;
        let first = &event.event_id;
        let events = entry.events.len();
        let event_type = one_line(&event.event_type);
        let aggregate = one_line(&format!("{}/{}", event.aggregate_type, event.aggregate_id));
        let attempt = event.attempts + 1;
        let location = entry.location.as_deref();
        let error = one_line(&entry.message);

        let outcome = if entry.is_dead { format!("; the event is dead; {}", self.hint) } else { String::new() };
        let text = format!("the handler failed: {error}{outcome}");

        // An error tracker must learn of a bug at once. The events of a failed batch run again alone, and report it then.
        if events == 1 || entry.is_dead {
            tracing::error!(%consumer, %first, events, event_type, aggregate, attempt, location, "{text}");
        } else {
            tracing::warn!(%consumer, %first, events, event_type, aggregate, attempt, location, "{text}");
        }
    }

    fn flush(&mut self) {
        self.ends_at = None;

        for (key, group) in std::mem::take(&mut self.groups) {
            if group.count <= LOGGED_MAX {
                continue;
            }

            let consumer = &self.consumer;
            let event_type = key.event_type.as_str();
            let count = group.count - LOGGED_MAX;
            let text = format!("{count} more failures within a minute, the last with: {}", group.last_message);

            if key.is_dead {
                tracing::error!(%consumer, event_type, count, "{text}; their events are dead; {}", self.hint);
            } else {
                tracing::warn!(%consumer, event_type, count, "{text}");
            }
        }
    }
}

/// Also covers a worker whose future is dropped.
impl Drop for FailureLog {
    fn drop(&mut self) {
        self.flush();
    }
}

/// Shortens a user's text, and keeps it from starting a log line of its own.
pub(super) fn one_line(text: &str) -> String {
    // The ranges are Unicode's line and paragraph separators, and the bidirectional controls that reorder displayed text.
    let breaks_line = |c: char| c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    text.chars().take(TEXT_CHARS_MAX).map(|c| if breaks_line(c) { ' ' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fail(log: &mut FailureLog, event_type: &str, message: &str, is_dead: bool, now: Instant) {
        let events = [QueuedEvent { event_type: event_type.into(), ..QueuedEvent::default() }];
        log.add(&Entry { events: &events, message: message.into(), location: None, is_dead }, now);
    }

    fn counts(log: &FailureLog) -> Vec<u64> {
        log.groups.values().map(|group| group.count).collect()
    }

    #[test]
    fn similar_failures_are_counted_for_a_minute() {
        let now = Instant::now();
        let mut log = FailureLog::new("billing");

        for order in 0..500 {
            fail(&mut log, "placed", &format!("order {order} has no price"), false, now);
        }
        fail(&mut log, "placed", "the card has expired", false, now);
        fail(&mut log, "placed", "order 1 has no price", true, now + WINDOW / 2);
        assert_eq!(counts(&log), [500, 1, 1]);

        log.tick(now + WINDOW);
        assert!(log.groups.is_empty());
    }

    #[test]
    fn the_groups_are_bounded() {
        let now = Instant::now();
        let mut log = FailureLog::new("billing");

        for length in 1..=500 {
            fail(&mut log, "placed", &"x".repeat(length), false, now);
        }
        // The additional group collects all failures beyond the limit.
        assert_eq!(log.groups.len(), GROUPS_MAX + 1);

        for length in 1..=500 {
            fail(&mut log, &"x".repeat(length), "it failed", false, now);
        }
        assert_eq!(log.groups.len(), 2 * GROUPS_MAX + 1);
        assert_eq!(counts(&log).iter().sum::<u64>(), 1_000);
    }

    #[test]
    fn user_text_forges_no_line_or_command() {
        assert_eq!(one_line("a\nb\u{2028}c"), "a b c");
        assert!(FailureLog::new("billing").hint.ends_with("--consumer billing`"));
        assert!(FailureLog::new("a; b").hint.ends_with("--consumer NAME`"));
    }
}
