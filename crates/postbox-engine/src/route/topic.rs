//! Parses a routing rule's topic once, so that routing only has to join its parts for each event.

use super::RouteError;
use std::sync::Arc;

/// Where a rule sends its events.
#[derive(Clone, Debug)]
pub(super) enum Topic {
    /// A topic without placeholders.
    Fixed(Arc<str>),
    Template {
        parts: Vec<Part>,
    },
    /// The rule skips its events.
    Ignored,
}

impl Topic {
    /// The topic of a rule with `ignore = true`, which must not name one.
    pub(super) fn ignored(topic: String) -> Result<Topic, RouteError> {
        if topic.is_empty() {
            return Ok(Topic::Ignored);
        }
        Err(RouteError::BadTopic {
            topic,
            reason: "cannot be combined with `ignore = true`, so remove one of them".into(),
        })
    }

    pub(super) fn new(topic: String) -> Result<Topic, RouteError> {
        let bad = |reason: String| RouteError::BadTopic { topic: topic.clone(), reason };
        if topic.is_empty() {
            return Err(bad("is empty, which requires `ignore = true`".into()));
        }

        let mut parts = Vec::new();
        let mut rest = topic.as_str();
        while let Some((text, tail)) = rest.split_once('{') {
            let (name, tail) = tail.split_once('}').ok_or_else(|| bad("unclosed `{`".into()))?;
            if !text.is_empty() {
                parts.push(Part::Text(text.to_owned()));
            }
            parts.push(match name {
                "aggregate_type" => Part::AggregateType,
                "event_type" => Part::EventType,
                "destination" => Part::Destination,
                other => return Err(bad(format!("unknown placeholder {{{other}}}"))),
            });
            rest = tail;
        }

        if parts.is_empty() {
            return Ok(Topic::Fixed(topic.into()));
        }
        if !rest.is_empty() {
            parts.push(Part::Text(rest.to_owned()));
        }
        Ok(Topic::Template { parts })
    }
}

/// A piece of a topic template: literal text or a placeholder.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Part {
    Text(String),
    AggregateType,
    EventType,
    Destination,
}

impl Part {
    /// The literal text, or `None` for a placeholder.
    pub(super) fn fixed(&self) -> Option<&str> {
        match self {
            Part::Text(text) => Some(text),
            Part::AggregateType | Part::EventType | Part::Destination => None,
        }
    }

    /// The part as it is written in a rule.
    pub(super) fn text(&self) -> &str {
        match self {
            Part::Text(text) => text,
            Part::AggregateType => "{aggregate_type}",
            Part::EventType => "{event_type}",
            Part::Destination => "{destination}",
        }
    }
}
