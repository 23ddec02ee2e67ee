//! Turns a message into an event for the queue, under a consumer's `rules`. `envelope` unwraps the message, `identity` finds
//! its id and its aggregate, and `fields` reads the other fields.
//!
//! If a broker's message fails a step, `stored` keeps it as it arrived, as a dead event. If a stream's message fails, the
//! sink rejects it, and it becomes a dead event of that stream.
//!
//! Only `registry` does I/O: it asks the schema registry beforehand, and its result is passed in as a [`Translation`].

mod envelope;
mod fields;
mod identity;
mod registry;
mod rules;
mod stored;
#[cfg(test)]
mod tests;

pub(super) use registry::Translation;
pub(super) use rules::{Rules, TOO_LARGE, decodable_bytes_max};
pub(super) use stored::original;

use super::options::{DeadLetters, Field};
use crate::roster::recognition::Recognition;
use crate::store::digest::Digest;
use crate::store::event::{Outcome, QueueEvent};
use envelope::Opened;
use fields::Parts;
use identity::Format;
use postbox_engine::internal::CREATED_AT_HEADER;
use postbox_sinks::internal::receive::{Fetched, Incoming};
use rules::with_fields_hint;
use std::borrow::Cow;
use uuid::Uuid;

const JSON: &str = "application/json";

/// The limit for an event's topic, types and aggregate id together.
const NAMES_BYTES_MAX: usize = 256 << 10;

/// These headers have become columns, or only served the transport.
const CONSUMED_HEADERS: [&str; 7] = [
    "event_type",
    "aggregate_type",
    "aggregate_seq",
    "schema_version",
    "content_type",
    "content-type",
    CREATED_AT_HEADER,
];

/// A decoded message.
pub(super) struct Reading {
    pub(super) event: QueueEvent,
    /// This and `id_origin` describe for the operator how the message was recognized, and where its id was found.
    pub(super) format: &'static str,
    pub(super) id_origin: &'static str,
    /// Whether the payload is the message's body, which is then left for the caller to move.
    is_body: bool,
}

/// Never fails: a message that cannot be decoded becomes a dead event.
pub(super) fn event(fetched: Fetched, translation: Translation, rules: Rules<'_>) -> QueueEvent {
    let mut message = match fetched {
        Fetched::Message(message) => message,
        Fetched::Unreadable(message, problem) => return stored::unreadable(rules.topic, message, &problem),
        Fetched::Gap(text) => return stored::gap(rules.topic, &text),
    };

    let problem = match read(&message, translation, rules) {
        Ok(Reading { event, is_body: true, .. }) => return QueueEvent { payload: message.body, ..event },
        Ok(reading) => return reading.event,
        Err(problem) => problem,
    };

    // The message is stored as a dead event. A huge header becomes its payload, because only a payload is stored without
    // several copies in memory. A Redis entry without a body gets its fields as one, in JSON.
    if message.headers.bytes() > decodable_bytes_max(rules.settings) {
        message = stored::with_largest_header_as_body(message);
    } else if message.body.is_none() {
        message.body = envelope::entry_as_json(&message, rules);
    }
    let topic = message.topic.take();
    stored::undecodable(topic.as_deref().unwrap_or(rules.topic), message, reason(&problem))
}

/// The error of an undecodable event. `problem` ends with its hint.
pub(super) fn reason(problem: &str) -> String {
    format!("cannot decode the message: {problem}, restart the receiver, and retry the event")
}

/// Whether a legacy consumer gives the message another id or order than a new one would.
pub(super) fn depends_on_recognition(message: &Incoming, translation: &Translation, rules: Rules<'_>) -> bool {
    let identity = |recognition| {
        let reading = read(message, translation.clone(), Rules { recognition, ..rules }).ok()?;
        Some([reading.event.event_id, reading.event.lane()])
    };
    identity(Recognition::Legacy) != identity(Recognition::Whole)
}

/// The relay's heartbeat tests the path to the broker, and no handler expects it.
pub(super) fn is_heartbeat(aggregate_type: &str, event_type: &str) -> bool {
    (aggregate_type, event_type) == ("postbox", "postbox.heartbeat")
}

/// Decodes a message. The error is a problem with a hint.
pub(super) fn read(message: &Incoming, translation: Translation, rules: Rules<'_>) -> Result<Reading, String> {
    let mut opened = envelope::open(message, rules)?;
    translation.apply(&mut opened, rules)?;
    read_fields(message, opened, rules)
}

fn read_fields(message: &Incoming, opened: Opened<'_>, rules: Rules<'_>) -> Result<Reading, String> {
    let fields = &rules.settings.fields;
    let topic = message.topic.as_deref().unwrap_or(rules.topic);
    let parts = Parts { topic, position: message.position.as_deref(), opened: &opened };
    let format = Format::of(&opened, rules);

    let id = identity::event_id(&parts, format, rules)?;
    let id_origin = id.origin;
    let aggregate = identity::aggregate(&parts, format, rules)?;
    let event_type =
        parts.find("event_type", fields.event_type.as_ref(), &["event_type", "ce_type", "eventType", "type"])?;
    // No key configures this field, so only the usual headers count.
    let content_type = parts.find("", None, &["content_type", "ce_datacontenttype", "content-type"])?;
    let schema_version = parts.number("schema_version", fields.schema_version.as_ref(), "ce_schemaversion")?;

    // The inbox stores this hash, to tell a duplicate from another event with the same id. An empty name matches any.
    let digest = Digest::new(
        event_type.as_deref().unwrap_or_default(),
        // An undeclared type is only the topic's name, which would differ if the same event arrived on another topic.
        if aggregate.is_type_declared { &aggregate.r#type } else { "" },
        aggregate.id.as_deref().unwrap_or_default(),
    );

    let published_at = identity::written_at(&opened, id.uuid);
    let replay_of = published_at.filter(|_| identity::is_replay(&opened));

    let mut event = QueueEvent {
        event_id: id.uuid,
        digest,
        published_at,
        // A replayed or reread message carries the time at which it was written, because the inbox may have forgotten
        // its id.
        repeat_of: message.repeat_of.into_iter().chain(replay_of).min(),
        topic: topic.into(),
        event_type: event_type.unwrap_or_default().into(),
        aggregate_type: aggregate.r#type,
        aggregate_id: aggregate.id,
        order_scope: aggregate.order_scope,
        is_from_postbox: format == Format::Postbox || identity::is_own_cloudevent(&opened),
        aggregate_seq: parts.number("aggregate_seq", fields.aggregate_seq.as_ref(), "ce_sequence")?,
        schema_version: schema_version.unwrap_or(1),
        content_type: content_type.unwrap_or(JSON.into()).into(),
        ..QueueEvent::default()
    };
    require_storable_names(&event)?;
    separate_dead_letter(&mut event, &opened, rules)?;
    event.headers = remaining_headers(&opened, &id.text, &event, fields.payload.as_ref());

    let payload = match &fields.payload {
        Some(field) => Some(Cow::Owned(parts.require("payload", field)?.to_vec())),
        None => opened.body,
    };
    let bytes = payload.as_ref().map_or(0, |payload| payload.len());
    let is_body = matches!(payload, Some(Cow::Borrowed(_)));
    event.payload = payload.filter(|_| !is_body).map(Cow::into_owned);

    if is_heartbeat(&event.aggregate_type, &event.event_type) {
        event.outcome = Outcome::Ignore;
    } else if bytes > rules.settings.event_bytes_max && event.outcome == Outcome::Apply {
        event.outcome = Outcome::Dead(format!(
            "the payload has {bytes} bytes, above event_bytes_max; hint: retry the event if the workers can take that size"
        ));
    }
    Ok(Reading { event, format: format.name(), id_origin, is_body })
}

fn require_storable_names(event: &QueueEvent) -> Result<(), String> {
    let names = [&event.topic, &event.event_type, &event.aggregate_type, &event.content_type];
    let mut names = names.into_iter().chain(&event.aggregate_id);

    if names.clone().map(String::len).sum::<usize>() > NAMES_BYTES_MAX {
        return Err(with_fields_hint(&format!("its type and aggregate have more than {NAMES_BYTES_MAX} bytes")));
    }
    if names.any(|name| name.contains('\0')) {
        return Err(with_fields_hint("its type or aggregate contains a NUL character"));
    }
    Ok(())
}

/// Applies the key `dead_letters`. A stream's dead letter has the id of its event. If it kept that id, the inbox would
/// drop the event itself as a duplicate when the stream retries it.
fn separate_dead_letter(event: &mut QueueEvent, opened: &Opened<'_>, rules: Rules<'_>) -> Result<(), String> {
    let settings = rules.settings;
    let is_letter = ["dead-reason", "dead-attempts"].iter().all(|name| opened.headers.contains_key(*name));
    if !is_letter || settings.is_fed_by_streams() {
        return Ok(());
    }

    let Some(choice) = settings.dead_letters else {
        // Without the key, the letter is refused if its event could reach this consumer too. `dead-topic` is the
        // event's own topic. If that is unknown, only a consumer that reads nothing but the letter's topic is safe.
        let is_subscribed = match opened.header("dead-topic") {
            Some(topic) => settings.topic_for(&topic).is_some(),
            None => settings.topics != [&*event.topic],
        };
        // If `topics` names a broker's queues or subscriptions, the receiver cannot see which topics feed them, and
        // must assume that the event's topic does. Legacy consumers are exempt from this rule.
        let may_be_bound = !settings.reads_groups() && rules.recognition == Recognition::Whole;
        if is_subscribed || may_be_bound {
            return Err(format!(
                "it is the dead letter of event {}, which may still arrive; hint: set dead_letters to \"ignore\" or \"apply\"",
                event.event_id
            ));
        }
        return Ok(());
    };

    event.event_id = identity::derived_id("postbox.dead_letter", &event.event_id.to_string());
    // The sequence number belongs to the event as well, so the letter must not use it up.
    event.aggregate_seq = None;
    if choice == DeadLetters::Ignore {
        event.outcome = Outcome::Ignore;
    }
    Ok(())
}

/// The headers for the handler, which are the same behind every broker.
fn remaining_headers(opened: &Opened<'_>, id: &str, event: &QueueEvent, payload: Option<&Field>) -> String {
    let is_own = opened.header("event_id").as_deref() == Some(id);
    let remains = |&(name, value): &(&str, &[u8])| match name {
        // An id stays if the event's id is only its hash.
        "event_id" | "id" => value != id.as_bytes() || Uuid::try_parse(id) != Ok(event.event_id),
        // On a message from postbox, this is only the sink's deduplication id.
        "Nats-Msg-Id" => !is_own,
        "aggregate_id" => event.aggregate_id.as_deref().map(str::as_bytes) != Some(value),
        // A header that supplies the payload stays only if it is text, which the JSON of the headers can hold unchanged.
        _ if matches!(payload, Some(Field::Header(header)) if header == name) => stored::as_text(value).is_some(),
        _ => !CONSUMED_HEADERS.contains(&name),
    };

    stored::headers_json(opened.headers.iter().map(|(name, value)| (&**name, &**value)).filter(remains))
}
