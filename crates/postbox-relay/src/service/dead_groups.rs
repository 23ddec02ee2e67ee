//! Groups dead events by their error, so that one bug is one group.
//!
//! A handler's message often contains an id. Its errors therefore form a group if their first lines differ only in
//! values, which are the words that have a digit or an `@`, and the aggregate's id. A stream's errors may differ only in
//! sizes, because their other numbers are status codes.

use super::error::Error;
use super::sources::{Partial, Service};
use postbox_sources::acts::{Listed, Selection};
use postbox_sources::admin::Filter;
use serde::Serialize;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use uuid::Uuid;

/// Only this many of the newest dead events are grouped, which bounds time and memory.
const GROUPED_EVENTS_MAX: usize = 5_000;

/// The dead events of one stream or consumer that have the same error.
#[derive(Debug, Serialize)]
pub(crate) struct DeadGroup {
    /// Selects the group. It stays the same while events join and leave, even if the title changes.
    pub(super) id: String,
    pub(crate) stream: String,
    /// The group's title: the first line of its errors, with `*` for the values in which they differ.
    pub(super) error: String,
    count: usize,
    event_types: BTreeSet<String>,
    oldest_written_at: String,
    newest_written_at: String,
    /// The whole error of the newest event. Its later lines may quote a payload.
    #[serde(skip)]
    pub(crate) newest_error: String,
    #[serde(skip)]
    pub(super) events: Vec<Uuid>,
}

pub(crate) struct DeadGroups {
    /// The largest group first.
    pub(crate) groups: Vec<DeadGroup>,
    /// Older dead events were left out, so the counts are lower bounds.
    pub(crate) is_truncated: bool,
}

impl Service {
    /// The groups of one stream or consumer, or else of all.
    pub(crate) async fn dead_groups(
        &self,
        stream: Option<String>,
        filter: &Filter,
    ) -> Result<Partial<DeadGroups>, Error> {
        let dead = Selection { states: vec!["dead".into()], stream, ..Selection::default() };
        // The extra event shows whether older ones were left out.
        let listed = self.list(&dead, filter, GROUPED_EVENTS_MAX + 1).await?;

        Ok(listed.map(|events| group(&events, |name| self.settings.receive.contains_key(name))))
    }
}

/// A dead event, with the first line of its error.
struct Member<'a> {
    event: &'a Listed,
    line: String,
}

/// `events` has the newest first.
fn group(events: &[Listed], is_consumer: impl Fn(&str) -> bool) -> DeadGroups {
    let members = events.iter().take(GROUPED_EVENTS_MAX).map(|event| Member { event, line: first_line(event) });
    let members = Vec::from_iter(members);

    let mut groups = Vec::new();
    for (stream, of_stream) in partition(&members, |member| member.event.stream.clone()) {
        if is_consumer(&stream) {
            groups.extend(group_similar(&of_stream));
        } else {
            groups.extend(group_equal(&of_stream));
        }
    }

    groups.sort_by_key(|group| Reverse(group.count));
    DeadGroups { groups, is_truncated: events.len() > GROUPED_EVENTS_MAX }
}

fn group_equal(members: &[&Member<'_>]) -> Vec<DeadGroup> {
    let by_line = partition(members.iter().copied(), |member| member.line.clone());
    by_line.into_iter().map(|(line, equal)| summarize(&line, line.clone(), &equal)).collect()
}

fn group_similar(members: &[&Member<'_>]) -> Vec<DeadGroup> {
    // Equal lines stay together, so a word stands for the aggregate only if it does so in all of them.
    let by_line = partition(members.iter().copied(), |member| member.line.as_str());
    let shapes = BTreeMap::from_iter(by_line.iter().map(|(line, equal)| (*line, words_without_values(line, equal))));

    let by_shape = partition(members.iter().copied(), |member| &shapes[member.line.as_str()]);
    by_shape.into_iter().map(|(shape, similar)| summarize(shape, common_pattern(&similar), &similar)).collect()
}

/// Splits items by their key, and keeps their order. No part is empty.
fn partition<'a, T, K: Ord>(
    items: impl IntoIterator<Item = &'a T>,
    key: impl Fn(&'a T) -> K,
) -> BTreeMap<K, Vec<&'a T>> {
    let mut parts: BTreeMap<K, Vec<&T>> = BTreeMap::new();
    for item in items {
        parts.entry(key(item)).or_default().push(item);
    }
    parts
}

/// `key` is what the members have in common.
fn summarize(key: &impl Hash, pattern: String, members: &[&Member<'_>]) -> DeadGroup {
    let newest = members[0].event;
    let times = members.iter().map(|member| &member.event.written_at);

    DeadGroup {
        id: fingerprint(&(&newest.stream, key)),
        stream: newest.stream.clone(),
        error: pattern,
        count: members.len(),
        event_types: members.iter().map(|member| member.event.event_type.clone()).collect(),
        oldest_written_at: times.clone().min().cloned().unwrap_or_default(),
        newest_written_at: times.max().cloned().unwrap_or_default(),
        newest_error: newest.error.clone().unwrap_or_default(),
        events: members.iter().filter_map(|member| member.event.event_id.parse().ok()).collect(),
    }
}

/// A short text that stands for a value of any size. It is not stored, so it may differ between releases.
fn fingerprint(value: &impl Hash) -> String {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);

    format!("{:016x}", hasher.finish())
}

/// The error's first line, with `*` for each number of bytes. Otherwise every oversized event would be a group of its own.
fn first_line(event: &Listed) -> String {
    let error = event.error.as_deref().unwrap_or_default();
    let mut words = Vec::from_iter(error.split('\n').next().unwrap_or_default().split(' '));

    for index in 1..words.len() {
        if words[index].starts_with("bytes") && words[index - 1].parse::<u64>().is_ok() {
            words[index - 1] = "*";
        }
    }
    words.join(" ")
}

/// Splits a line into its words and the texts between them. A UUID, a decimal number or an email address is one word.
fn words(line: &str) -> Vec<&str> {
    let is_in_word = |character: char| character.is_alphanumeric() || "-_.@+".contains(character);

    let mut words = Vec::new();
    let mut rest = line;
    while let Some(first) = rest.chars().next() {
        let end = rest.find(|next| is_in_word(next) != is_in_word(first)).unwrap_or(rest.len());
        words.push(&rest[..end]);
        rest = &rest[end..];
    }
    words
}

/// The words of the line that these members have, with `None` for each value.
fn words_without_values<'a>(line: &'a str, members: &[&Member<'_>]) -> Vec<Option<&'a str>> {
    let is_value = |word: &str| {
        let is_aggregate_id = members.iter().all(|member| word.trim_end_matches('.') == member.event.aggregate_id);
        is_aggregate_id || word.contains(|character: char| character.is_ascii_digit() || character == '@')
    };

    words(line).into_iter().map(|word| (!is_value(word)).then_some(word)).collect()
}

/// The members' line, with `*` for each word in which they differ.
fn common_pattern(members: &[&Member<'_>]) -> String {
    let mut pattern = words(&members[0].line);

    for member in members {
        for (common, word) in pattern.iter_mut().zip(words(&member.line)) {
            if *common != word {
                *common = "*";
            }
        }
    }
    pattern.concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each group as `COUNT PATTERN`. The events' aggregates are `ada`, `bob` and `cy`.
    fn groups(stream: &str, errors: &[&str]) -> Vec<String> {
        let events = errors.iter().zip(["ada", "bob", "cy"]).map(|(error, aggregate_id)| Listed {
            stream: stream.into(),
            event_id: String::new(),
            event_type: "order.placed".into(),
            aggregate_type: "order".into(),
            aggregate_id: aggregate_id.into(),
            state: "dead".into(),
            attempts: 1,
            written_at: String::new(),
            error: Some(error.to_string()),
        });

        let dead = group(&Vec::from_iter(events), |name| name == "billing");
        dead.groups.iter().map(|group| format!("{} {}", group.count, group.error)).collect()
    }

    #[test]
    fn a_handlers_errors_may_differ_in_values() {
        let cases = [
            (["order 7: HTTP 500\nat a", "order 81: HTTP 500\nat b"], "2 order *: HTTP 500"),
            (["Key (id)=(0b1c-dead-beef) exists", "Key (id)=(face-4000-77aa) exists"], "2 Key (id)=(*) exists"),
            (["no rate for 'ada'", "no rate for 'bob'"], "2 no rate for '*'"),
            (["zoë+x@example.com bounced", "j.doe@example.org bounced"], "2 * bounced"),
        ];

        for (errors, expected) in cases {
            assert_eq!(groups("billing", &errors), [expected]);
        }
    }

    #[test]
    fn other_words_make_another_group() {
        let errors = ["KeyError: 'total'", "KeyError: 'name'", "KeyError: 'total'"];
        assert_eq!(groups("billing", &errors), ["2 KeyError: 'total'", "1 KeyError: 'name'"]);
    }

    #[test]
    fn a_differently_worded_error_does_not_break_up_a_group() {
        let errors = ["invalid order 1", "invalid order 2", "invalid order total"];
        assert_eq!(groups("billing", &errors), ["2 invalid order *", "1 invalid order total"]);
    }

    #[test]
    fn equal_errors_are_one_group_even_if_one_names_its_aggregate() {
        assert_eq!(groups("billing", &["no rate for ada", "no rate for ada"]), ["2 no rate for ada"]);
    }

    #[test]
    fn a_streams_errors_may_differ_only_in_sizes() {
        assert_eq!(groups("main", &["HTTP 422", "HTTP 500"]), ["1 HTTP 422", "1 HTTP 500"]);
        assert_eq!(groups("main", &["it has 70 bytes", "it has 900 bytes"]), ["2 it has * bytes"]);
    }
}
