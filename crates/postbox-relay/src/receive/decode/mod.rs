//! Turns a broker's message into an event for the queue, without any I/O. `envelope` takes the message out of its
//! wrapping, and this module finds the event's fields. A message that fails either step is kept as it arrived.

mod envelope;
#[cfg(test)]
mod tests;

use crate::config::{Field, ReceiveSettings};
use envelope::{Opened, text};
use postbox_engine::Headers;
use postbox_sinks::internal::receive::{Fetched, Incoming};
use postbox_sinks::internal::schemas::{Decoded, ID_HEADER};
use postbox_sources::internal::queue::{Fate, QueueEvent};
use serde_json::value::RawValue;
use std::borrow::Cow;
use std::collections::BTreeMap;
use uuid::Uuid;

/// The type of the dead event that stands for messages which the broker has deleted.
const GAP: &str = "postbox.gap";
/// The headers in which an undecodable message keeps its key and its position.
const KEY: &str = "postbox_key";
const POSITION: &str = "postbox_position";
const FIELDS_HINT: &str = "name its fields in [receive.NAME.fields]";
const REGISTRY_HINT: &str = "check that [receive.NAME.registry] names the producer's registry";
const JSON: &str = "application/json";
const ID_HEADERS: [&str; 5] = ["event_id", "ce_id", "id", "message_id", "Nats-Msg-Id"];
/// These headers have become columns, or only served the transport.
const CONSUMED_HEADERS: [&str; 6] =
    ["event_type", "aggregate_type", "aggregate_seq", "schema_version", "content_type", "content-type"];

/// What a schema registry needs to decode a message: the body inside its wrapping, and the header that may name the schema.
type EncodedParts<'a> = (Cow<'a, [u8]>, Option<&'a [u8]>);

pub(super) fn encoded_parts(fetched: &Fetched) -> Option<EncodedParts<'_>> {
    let Fetched::Message(message) = fetched else { return None };
    Some((envelope::open(message).ok()?.body?, message.headers.get(ID_HEADER)))
}

pub(super) fn event(topic: &str, fetched: Fetched, settings: &ReceiveSettings) -> QueueEvent {
    event_with(topic, fetched, Decoded::Unchanged, settings)
}

/// `body` is what the schema registry has made of the message.
pub(super) fn event_with(topic: &str, fetched: Fetched, body: Decoded, settings: &ReceiveSettings) -> QueueEvent {
    let mut message = match fetched {
        Fetched::Message(message) => message,
        Fetched::Gap(gap) => return gap_event(topic, &gap),
    };
    let topic = message.topic.take().unwrap_or_else(|| topic.into());
    let json = match body {
        Decoded::Unchanged => None,
        Decoded::Json(json) => Some(json),
        Decoded::Invalid(problem) => return undecodable(topic, message, &problem, REGISTRY_HINT),
    };
    match decode(&topic, &message, json, settings) {
        Ok((event, false)) => event,
        Ok((event, true)) => QueueEvent { payload: message.body, ..event },
        Err(problem) => undecodable(topic, message, &problem, FIELDS_HINT),
    }
}

/// The message behind an event that was stored as undecodable.
pub(super) fn original(stored: &QueueEvent) -> Fetched {
    let mut named: BTreeMap<String, String> = serde_json::from_str(&stored.headers).unwrap_or_default();
    let (key, position) = (named.remove(KEY).map(String::into_bytes), named.remove(POSITION));
    let mut headers = Headers::default();
    named.iter().for_each(|(name, value)| headers.push(name, value.as_bytes()));
    match position {
        Some(gap) if stored.event_type == GAP => Fetched::Gap(gap),
        position => Fetched::Message(Incoming { topic: None, key, headers, body: stored.payload.clone(), position }),
    }
}

/// The relay's heartbeat tests the path to the broker, and no handler expects it.
pub(super) fn is_heartbeat(aggregate_type: &str, event_type: &str) -> bool {
    (aggregate_type, event_type) == ("postbox", "postbox.heartbeat")
}

/// Also returns whether the payload is the message's body, which is then left for the caller to move.
fn decode(
    topic: &str,
    message: &Incoming,
    json: Option<Vec<u8>>,
    settings: &ReceiveSettings,
) -> Result<(QueueEvent, bool), String> {
    let (mut opened, fields) = (envelope::open(message)?, &settings.fields);
    if let Some(json) = json {
        opened.body = Some(json.into());
        opened
            .headers
            .retain(|name, _| !["content_type", "content-type", "ce_datacontenttype", ID_HEADER].contains(&&**name));
    }
    let parts = Parts { topic, position: message.position.as_deref(), opened: &opened };
    let id = parts.find("event_id", fields.event_id.as_ref(), &ID_HEADERS)?.filter(|id| !id.trim().is_empty());
    let id = id.ok_or("it has no event id")?;
    let event_type =
        parts.find("event_type", fields.event_type.as_ref(), &["event_type", "ce_type", "eventType", "type"])?;
    let aggregate_type = parts.find("aggregate_type", fields.aggregate_type.as_ref(), &["aggregate_type"])?;
    let aggregate_type = aggregate_type.or_else(|| opened.header("ce_source").map(envelope::aggregate_type_of));
    let aggregate_id = parts.find("aggregate_id", fields.aggregate_id.as_ref(), &["aggregate_id", "ce_subject"])?;
    let aggregate_id = opened.key.clone().filter(|_| fields.aggregate_id.is_none()).or(aggregate_id);
    let content_type = parts.find("", None, &["content_type", "ce_datacontenttype", "content-type"])?;
    let payload = match &fields.payload {
        Some(field) => Some(Cow::Owned(parts.require("payload", field)?.as_bytes().to_vec())),
        None => opened.body.clone(),
    };
    let is_body =
        matches!((&payload, &message.body), (Some(Cow::Borrowed(payload)), Some(body)) if payload.len() == body.len());
    let bytes = payload.as_ref().map_or(0, |payload| payload.len());
    let mut event = QueueEvent {
        // Another kind of id is unique only within its source.
        event_id: Uuid::try_parse(&id).unwrap_or_else(|_| derived_id(opened.header("ce_source").unwrap_or(topic), &id)),
        topic: topic.into(),
        event_type: event_type.unwrap_or_default().into(),
        aggregate_type: aggregate_type.unwrap_or(topic.trim_start_matches("outbox.event.").into()).into(),
        aggregate_id: aggregate_id.map(Cow::into_owned),
        aggregate_seq: parts.number("aggregate_seq", fields.aggregate_seq.as_ref(), "ce_sequence")?,
        schema_version: parts
            .number("schema_version", fields.schema_version.as_ref(), "ce_schemaversion")?
            .unwrap_or(1),
        content_type: content_type.unwrap_or(JSON.into()).into(),
        headers: String::new(),
        payload: payload.filter(|_| !is_body).map(Cow::into_owned),
        fate: Fate::Apply,
    };
    let texts = [&event.topic, &event.event_type, &event.aggregate_type, &event.content_type];
    if texts.into_iter().chain(&event.aggregate_id).any(|text| text.contains('\0')) {
        return Err("its type or aggregate contains a NUL character".into());
    }
    event.headers = remaining_headers(&opened, &id, &event);
    if is_heartbeat(&event.aggregate_type, &event.event_type) {
        event.fate = Fate::Ignore;
    } else if bytes > settings.event_bytes_max {
        event.fate = Fate::Dead(format!(
            "the payload has {bytes} bytes, above event_bytes_max; hint: retry the event if the workers can take that size"
        ));
    }
    Ok((event, is_body))
}

/// The headers for the handler, which are the same behind every broker.
fn remaining_headers(opened: &Opened<'_>, id: &str, event: &QueueEvent) -> String {
    let is_own = opened.header("event_id") == Some(id);
    let remains = |(name, value): &(&Cow<'_, str>, &Cow<'_, str>)| match &***name {
        // An id that is not a UUID stays, because the event's id is only its hash.
        "event_id" | "id" => **value != id || Uuid::try_parse(id).is_err(),
        "Nats-Msg-Id" => !is_own,
        "aggregate_id" => event.aggregate_id.as_deref() != Some(value),
        name => !CONSUMED_HEADERS.contains(&name),
    };
    serde_json::to_string(&BTreeMap::from_iter(opened.headers.iter().filter(remains)))
        .expect("a map of strings is valid JSON")
}

struct Parts<'a> {
    topic: &'a str,
    position: Option<&'a str>,
    opened: &'a Opened<'a>,
}

impl<'a> Parts<'a> {
    /// The configured field, which must exist, or else the first of the usual headers.
    fn find(&self, key: &str, field: Option<&Field>, usual: &[&str]) -> Result<Option<Cow<'a, str>>, String> {
        match field {
            Some(field) => self.require(key, field).map(|found| Some(unquoted(found, field))),
            None => Ok(usual.iter().find_map(|name| self.opened.header(name)).map(Cow::Borrowed)),
        }
    }

    /// A JSON field is returned as JSON.
    fn require(&self, key: &str, field: &Field) -> Result<&'a str, String> {
        let found = match field {
            Field::Header(name) => self.opened.header(name),
            Field::Key => self.opened.key.as_deref(),
            Field::Topic => Some(self.topic),
            Field::Position => self.position,
            Field::Json(path) => {
                let document = self.opened.body.as_deref().and_then(|body| std::str::from_utf8(body).ok());
                let member = |object: &'a str, name| {
                    Some(serde_json::from_str::<BTreeMap<String, &RawValue>>(object).ok()?.remove(name)?.get())
                };
                document.and_then(|document| path.split('.').try_fold(document, member)).filter(|json| *json != "null")
            }
        };
        found.ok_or_else(|| format!("it lacks the field that fields.{key} names"))
    }

    /// CloudEvents allows any text in `extension`, so a value there that is not a number is no error.
    fn number<T: std::str::FromStr>(
        &self,
        key: &str,
        field: Option<&Field>,
        extension: &str,
    ) -> Result<Option<T>, String> {
        match self.find(key, field, &[key])? {
            Some(text) => text.trim().parse().map(Some).map_err(|_| format!("its {key} is not a whole number")),
            None => Ok(self.opened.header(extension).and_then(|text| text.parse().ok())),
        }
    }
}

fn unquoted<'a>(found: &'a str, field: &Field) -> Cow<'a, str> {
    let string = matches!(field, Field::Json(_)).then(|| serde_json::from_str::<String>(found).ok()).flatten();
    string.map_or(Cow::Borrowed(found), Cow::Owned)
}

/// Inboxes store the result, so this rule must never change.
fn derived_id(scope: &str, id: &str) -> Uuid {
    postbox::to_event_id(&format!("{scope}\n{id}")).expect("the text is not empty")
}

/// The id is not the event's, which must stay free for the decoded event. Without a position, a redelivery is stored again.
fn undecodable(topic: String, message: Incoming, problem: &str, hint: &str) -> QueueEvent {
    let Incoming { key, headers, position, .. } = &message;
    let mut named = BTreeMap::new();
    headers.iter().for_each(|(name, value)| _ = named.entry(name).or_insert_with(|| text(value)));
    named.extend(key.as_deref().map(|key| (KEY, text(key))));
    named.extend(position.as_deref().map(|position| (POSITION, position.into())));
    let scope = format!("postbox.undecodable/{topic}");
    QueueEvent {
        event_id: position.as_ref().map_or_else(Uuid::now_v7, |position| derived_id(&scope, position)),
        topic: topic.replace('\0', "\\0"),
        schema_version: 1,
        content_type: "application/octet-stream".into(),
        headers: serde_json::to_string(&named).expect("a map of strings is valid JSON"),
        fate: Fate::Undecodable(format!(
            "cannot decode the message: {problem}; hint: {hint}, restart the receiver, and retry the event"
        )),
        payload: message.body,
        ..QueueEvent::default()
    }
}

fn gap_event(topic: &str, gap: &str) -> QueueEvent {
    let marker = undecodable(topic.into(), Incoming { position: Some(gap.into()), ..Incoming::default() }, "", "");
    let error = format!(
        "messages of topic {topic} may be lost: {gap}; hint: resend them with `postbox reconcile`, using \
         --consumer and --resend, then discard this event"
    );
    QueueEvent { event_type: GAP.into(), fate: Fate::Undecodable(error), ..marker }
}
