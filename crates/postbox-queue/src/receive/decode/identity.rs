//! Recognises a message's format, and finds what inboxes and queues store: the event's id, and the scope of its order.
//!
//! With `Recognition::Whole`, the format of the whole message decides which header is the id. With
//! `Recognition::Legacy`, the id is the first of the usual headers that the message has.
//!
//! An inbox drops duplicates by the id. A queue orders the events that have the same aggregate id and scope. The scope is the
//! aggregate type, unless `order_scope` replaces it.

use super::envelope::{self, Opened};
use super::fields::Parts;
use super::rules::Rules;
use crate::roster::recognition::Recognition;
use crate::store::event::QueueEvent;
use postbox_engine::internal::CREATED_AT_HEADER;
use std::borrow::Cow;
use uuid::Uuid;

/// The headers that may hold an id, by precedence: those of postbox, CloudEvents, Debezium, AMQP and NATS.
const ID_HEADERS: [&str; 5] = ["event_id", "ce_id", "id", "message_id", "Nats-Msg-Id"];

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Format {
    Postbox,
    CloudEvent,
    Debezium,
    Other,
}

pub(super) struct Id<'a> {
    /// As the producer wrote it.
    pub(super) text: Cow<'a, str>,
    pub(super) uuid: Uuid,
    /// Where the id was found: a header's name, `position` or `fields.event_id`.
    pub(super) origin: &'static str,
}

pub(super) struct Aggregate {
    pub(super) r#type: String,
    /// If false, the type is only the topic's name.
    pub(super) is_type_declared: bool,
    pub(super) id: Option<String>,
    pub(super) order_scope: Option<String>,
}

impl Format {
    pub(super) fn of(opened: &Opened<'_>, rules: Rules<'_>) -> Format {
        let has = |name| opened.headers.contains_key(name);
        let is_uuid = |name| opened.headers.get(name).is_some_and(|id| Uuid::try_parse_ascii(id).is_ok());
        // An `id` that equals the key identifies the aggregate, and not the event.
        // Without a key to compare it with, only a UUID is trusted.
        let has_debezium_id =
            || has("id") && opened.header("id") != opened.key && (opened.key.is_some() || is_uuid("id"));

        if is_uuid("event_id") && has("event_type") && has("aggregate_type") {
            Format::Postbox
        } else if has("ce_id") && has("ce_source") {
            Format::CloudEvent
        } else if rules.settings.origin() == "redis" {
            // The headers are the entry's fields, which are the application's data, so `id` does not point to Debezium.
            Format::Other
        } else if has_debezium_id() {
            Format::Debezium
        } else {
            Format::Other
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Format::Postbox => "postbox's",
            Format::CloudEvent => "a CloudEvent",
            Format::Debezium => "Debezium's",
            Format::Other => "another producer's",
        }
    }
}

/// Inboxes store the result, so this rule must never change.
pub(super) fn derived_id(scope: &str, id: &str) -> Uuid {
    postbox::to_event_id(&format!("{scope}\n{id}")).expect("the text is not empty")
}

pub(super) fn event_id<'a>(parts: &Parts<'a>, format: Format, rules: Rules<'_>) -> Result<Id<'a>, String> {
    let opened = parts.opened;
    let header = |name: &'static str| Some((name, opened.header(name)?));
    let mut is_scoped = false;

    let found = match (&rules.settings.fields.event_id, rules.recognition, format) {
        (Some(field), ..) => parts.find("event_id", Some(field), &[])?.map(|text| ("fields.event_id", text)),
        (None, Recognition::Legacy, _) | (None, _, Format::Postbox) => ID_HEADERS.into_iter().find_map(header),
        (None, _, Format::CloudEvent) => {
            is_scoped = !is_own_cloudevent(opened);
            header("ce_id")
        }
        // Without an id header, the message's position in its topic serves, because a redelivery keeps it.
        (None, ..) => agreed_id(opened, format)?.or(parts.position.map(|position| ("position", position.into()))),
    };
    let (origin, text) = found
        .filter(|(_, text)| !text.trim().is_empty())
        .ok_or("it has no event id; hint: set fields.event_id to its place, such as \"json:id\" or \"header:NAME\"")?;

    // A CloudEvent's id, and any id that is no UUID, is unique only within its source.
    let uuid = Uuid::try_parse(&text).ok().filter(|_| !is_scoped);
    let uuid = uuid.unwrap_or_else(|| derived_id(opened.header("ce_source").as_deref().unwrap_or(parts.topic), &text));
    Ok(Id { text, uuid, origin })
}

/// Recognises postbox's CloudEvents, which keep their ids so that `trace` and `reconcile` can look them up. On Kafka they
/// have no header of their own, so their shape decides: a source such as `/order`, a UTC time with microseconds, and the
/// aggregate id as both key and subject.
pub(super) fn is_own_cloudevent(opened: &Opened<'_>) -> bool {
    let has_own_time = |time: Cow<'_, str>| time.len() == "1970-01-01T00:00:00.000000Z".len() && time.ends_with('Z');

    opened.header("ce_source").is_some_and(|source| source.starts_with('/'))
        && opened.header("ce_time").is_some_and(has_own_time)
        && opened.key.as_deref().unwrap_or_default() == opened.header("ce_subject").unwrap_or_default()
}

/// The id on which all headers that may hold one agree, and the first of their names.
/// An ambiguous id is an error, because a wrong guess would make the inbox drop different events as duplicates.
fn agreed_id<'a>(opened: &'a Opened<'_>, format: Format) -> Result<Option<(&'static str, Cow<'a, str>)>, String> {
    let candidates = ID_HEADERS.into_iter().filter_map(|name| Some((name, opened.header(name)?)));
    let candidates = Vec::from_iter(candidates.filter(|(_, text)| !text.trim().is_empty()));
    let Some((name, text)) = candidates.first() else { return Ok(None) };

    let is_same = |other: &str| other == text || Uuid::try_parse(text).is_ok_and(|id| Uuid::try_parse(other) == Ok(id));
    if let Some((other, _)) = candidates.iter().find(|(_, other)| !is_same(other)) {
        return Err(format!(
            "its {name} and its {other} differ; hint: set fields.event_id to the one that identifies the event, \
             \"header:{name}\" or \"header:{other}\""
        ));
    }

    if candidates.len() == 1 && *name == "id" && format != Format::Debezium {
        return Err("its `id` may identify the event, or only what the event is about; hint: set fields.event_id to \
                    \"header:id\" if no two events share it, and otherwise to \"position\" or another field"
            .into());
    }
    Ok(Some((name, text.clone())))
}

pub(super) fn is_replay(opened: &Opened<'_>) -> bool {
    opened.header("replay").or_else(|| opened.header("ce_replay")).is_some_and(|value| value == "true")
}

/// When an event was written, in microseconds since the Unix epoch. `None` if neither a header nor a version 7 id gives the time.
pub(super) fn written_at(opened: &Opened<'_>, id: Uuid) -> Option<i64> {
    let stated = opened.header(CREATED_AT_HEADER).or_else(|| opened.header("ce_time"));
    if let Some(time) = stated.and_then(|time| time.parse::<jiff::Timestamp>().ok()) {
        return Some(time.as_microsecond());
    }

    let (seconds, nanos) = id.get_timestamp().filter(|_| id.get_version_num() == 7)?.to_unix();
    Some(seconds as i64 * 1_000_000 + i64::from(nanos / 1_000))
}

pub(super) fn aggregate(parts: &Parts<'_>, format: Format, rules: Rules<'_>) -> Result<Aggregate, String> {
    let opened = parts.opened;
    let fields = &rules.settings.fields;

    let source = || Some(envelope::aggregate_type_of(&opened.header("ce_source")?).into_owned());
    let declared = parts.find("aggregate_type", fields.aggregate_type.as_ref(), &["aggregate_type"])?;
    let declared = declared.map(Cow::into_owned).or_else(source);

    // A configured field comes first, then the broker's key, and then the usual headers.
    let key = opened.key.clone().filter(|_| fields.aggregate_id.is_none());
    let id = parts.find("aggregate_id", fields.aggregate_id.as_ref(), &["aggregate_id", "ce_subject"])?;

    // Messages with the same broker key or configured aggregate id are ordered together, whatever their types and subjects.
    // Sequence order is the exception, because its numbers belong to the aggregate that the producer has declared.
    let is_keyed = (key.is_some() || fields.aggregate_id.is_some()) && !rules.settings.requires_sequence();
    let is_type_inferred =
        format != Format::Postbox && fields.aggregate_type.is_none() && (is_keyed || declared.is_none());
    let has_scope = rules.recognition == Recognition::Whole && is_type_inferred;

    // `parts.topic` is the message's own topic. `rules.topic` is the configured one, so topics under a wildcard share one
    // order. `scope_of_topic` removes Debezium's prefix `outbox.event.`.
    Ok(Aggregate {
        is_type_declared: declared.is_some(),
        r#type: declared.unwrap_or_else(|| QueueEvent::scope_of_topic(parts.topic).into()),
        id: key.or(id).map(Cow::into_owned),
        order_scope: has_scope.then(|| QueueEvent::scope_of_topic(rules.topic).into()),
    })
}
