//! Turns a message into an AMQP publish, and rejects a message that would break the connection for all others.

use super::address::Address;
use crate::integer_header;
use crate::outcome::{invalid_topic, rejected};
use crate::portable::{self, Header};
use lapin::BasicProperties;
use lapin::types::{AMQPValue, FieldTable, ShortString};
use postbox_engine::{Message, SendError};

/// The delivery mode that makes a durable queue write the message to disk before it confirms.
const PERSISTENT: u8 = 2;
/// The part of the header frame that is left for the other properties, and for headers that the server adds.
const FRAME_RESERVE: usize = 1024;
/// The two lengths and the type tag of an encoded header.
const HEADER_OVERHEAD: usize = 6;

/// A message that AMQP can carry.
pub(super) struct Publish<'a> {
    pub(super) message: &'a Message,
    pub(super) address: Address<'a>,
    headers: Vec<Header<'a>>,
}

impl<'a> Publish<'a> {
    pub(super) fn new(
        message: &'a Message,
        exchange: &ShortString,
        body_max: usize,
        frame_max: usize,
    ) -> Result<Publish<'a>, SendError> {
        let address = Address::new(exchange, &message.destination).map_err(invalid_topic)?;

        let bytes = message.body().unwrap_or_default().len();
        if bytes > body_max {
            return Err(rejected(format!(
                "the body has {bytes} bytes, above the limit of {body_max}; hint: raise `message_bytes_max` and the \
                 server's max_message_size, then retry the event"
            )));
        }

        // Headers that are not plain move into one JSON header. The number of headers has no limit.
        let headers = portable::pack(portable::headers(message)?, usize::MAX, |name, _| is_plain_header(name));
        // AMQP can split a body over several frames, but all properties and headers must fit into one.
        let bytes: usize = headers.iter().map(|(name, value)| HEADER_OVERHEAD + name.len() + value.len()).sum();
        let headers_max = frame_max.saturating_sub(FRAME_RESERVE);
        if bytes > headers_max {
            return Err(rejected(format!(
                "the headers have {bytes} bytes, but one frame holds {headers_max}; hint: shorten them or raise the \
                 server's frame_max, then retry the event"
            )));
        }

        Ok(Publish { message, address, headers })
    }

    pub(super) fn properties(&self) -> BasicProperties {
        let event = &self.message.event;
        let mut table = FieldTable::default();
        for (name, value) in &self.headers {
            // An existing table can mark a header as an integer, as in `{"$int64": 7}`. Other values are strings.
            let integer = integer_header::parse(self.message, value.as_bytes()).map(AMQPValue::LongLongInt);
            table.insert((&**name).into(), integer.unwrap_or_else(|| AMQPValue::LongString(value.as_bytes().into())));
        }

        let mut properties = BasicProperties::default()
            .with_delivery_mode(PERSISTENT)
            .with_message_id(self.message.id_text().into())
            .with_headers(table);

        // The headers carry these values too, so a value that does not fit its property is not lost.
        let short = |text: &str| (!text.is_empty() && is_short_string(text)).then(|| ShortString::from(text));
        if let Some(event_type) = short(event.event_type()) {
            properties = properties.with_type(event_type);
        }

        // The event's content type describes only its payload. An envelope's header describes the body that is sent.
        let of_envelope = self.headers.iter().find(|(name, _)| *name == "content-type");
        let content_type = short(of_envelope.map_or(event.content_type(), |(_, value)| value));
        // Frameworks would try to parse a tombstone's empty body as JSON.
        if let Some(content_type) = content_type.filter(|_| self.message.body().is_some()) {
            properties = properties.with_content_type(content_type);
        }
        properties
    }
}

/// `CC` and `BCC` add routing keys. The server and its plugins interpret or overwrite `x-` headers.
fn is_plain_header(name: &str) -> bool {
    is_short_string(name) && !matches!(name, "" | "CC" | "BCC") && !name.starts_with("x-")
}

/// Whether the text fits AMQP's type for names. Converting a longer text to a `ShortString` panics.
pub(super) fn is_short_string(text: &str) -> bool {
    text.len() <= 255 && !text.contains('\0')
}
