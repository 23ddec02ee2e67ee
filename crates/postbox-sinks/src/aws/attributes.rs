//! The message format that SQS and SNS share: a text body, at most ten attributes, and the ids of a FIFO message.
//!
//! SNS follows SQS's rules too, because it silently drops a message that a subscribed queue would refuse.

use super::fault::Fault;
use super::service::{Entry, Results, is_name};
use crate::portable;
use postbox_engine::{Message, SendError};

/// The limits of SQS for message attributes.
const ATTRIBUTES_MAX: usize = 10;
const NAME_BYTES_MAX: usize = 256;
/// The data type of every attribute. Its name counts towards the message's size.
pub(crate) const STRING: &str = "String";

pub(crate) fn entry(message: &Message) -> Result<Entry, SendError> {
    // The body must be text of XML characters. For any other payload, an extra header says how the body represents it.
    let (body, encoding) = portable::text_body(message, is_xml_char);
    let mut headers = portable::headers(message)?;
    headers.splice(0..0, encoding); // first, so that it is never packed
    let attributes = portable::pack(headers, ATTRIBUTES_MAX, is_plain_attribute);

    let attribute_bytes: usize = attributes.iter().map(|(name, value)| name.len() + STRING.len() + value.len()).sum();
    let is_fifo = message.destination.ends_with(".fifo");
    Ok(Entry {
        bytes: attribute_bytes + body.len(),
        body: body.into_owned(),
        attributes: attributes.into_iter().map(|(name, value)| (name.into_owned(), value.into_owned())).collect(),
        fifo: is_fifo.then(|| (portable::group_id(message), portable::deduplication_id(message))),
        ..Entry::default()
    })
}

/// SQS accepts only the characters of XML 1.0.
fn is_xml_char(c: char) -> bool {
    matches!(c, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..)
}

/// Whether SQS accepts a header as an attribute of its own. `pack` combines the others, and those beyond the limit of ten,
/// into one attribute.
fn is_plain_attribute(name: &str, value: &str) -> bool {
    let first = name.split('.').next().unwrap_or_default();
    let is_reserved = ["aws", "amazon"].iter().any(|prefix| first.eq_ignore_ascii_case(prefix));
    let is_valid_name = is_name(name, NAME_BYTES_MAX, "_-.") && !name.split('.').any(str::is_empty);
    is_valid_name && !is_reserved && !value.trim().is_empty() && value.chars().all(is_xml_char)
}

/// Whether the text can name a queue or a topic. The suffix `.fifo` counts towards `max`, and has the only dot allowed.
pub(crate) fn is_destination_name(name: &str, max: usize) -> bool {
    name.len() <= max && is_name(name.strip_suffix(".fifo").unwrap_or(name), max, "_-")
}

/// Orders the entries of a response, whose ids are the indices in the request. Only a clear success proves storage, so an
/// id in both lists has failed, and an id in neither counts as unanswered.
pub(crate) fn results<'a>(
    count: usize,
    successful: impl Iterator<Item = &'a str>,
    failed: impl Iterator<Item = (&'a str, Fault)>,
) -> Results {
    let successes = successful.map(|id| (id, Ok(())));
    let failures = failed.map(|(id, fault)| (id, Err(fault)));

    let mut results = vec![Err(Fault::unlisted()); count];
    for (id, result) in successes.chain(failures) {
        if let Some(slot) = id.parse().ok().and_then(|index: usize| results.get_mut(index)) {
            *slot = result;
        }
    }
    results
}
