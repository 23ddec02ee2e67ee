//! Parses the headers that an event's row holds as a JSON object, and appends them to the envelope's headers.

use super::RouteError;
use crate::{Event, Headers};
use serde::de::{DeserializeSeed, Deserializer, Error as _, MapAccess, Visitor};
use serde_json::value::RawValue;
use std::borrow::Cow;
use std::fmt;

/// The correlation id from the event's headers, if any. Used in log lines.
pub(crate) fn correlation_id(event: &Event) -> Option<String> {
    let mut headers = Headers::default();
    push(event, &mut headers).ok()?;
    let id = headers.get("correlation_id").or_else(|| headers.get("correlation-id"))?;
    Some(String::from_utf8_lossy(id).into_owned())
}

/// Appends the headers from the outbox row, in order.
pub(super) fn push(event: &Event, into: &mut Headers) -> Result<(), RouteError> {
    let text = event.headers();
    if text.is_empty() || text == "{}" {
        return Ok(());
    }
    let mut json = serde_json::Deserializer::from_str(text);
    let parsed = match event.origin() {
        None => Pairs(into).deserialize(&mut json),
        // The parser's own error would quote the value, which may be secret.
        Some(_) if !text.trim_start().starts_with('{') => Err(serde_json::Error::custom("expected a JSON object")),
        Some(_) => json.deserialize_map(ForeignPairs(into)),
    };
    parsed.and_then(|()| json.end()).map_err(|e| RouteError::BadHeaders(e.to_string()))
}

/// Reads the headers of a table that postbox did not define. A null is omitted, and any other value that is not a string
/// is sent as JSON text.
struct ForeignPairs<'a>(&'a mut Headers);

impl<'de> Visitor<'de> for ForeignPairs<'_> {
    type Value = ();
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }
    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(name) = map.next_key_seed(Text)? {
            check_token(&name).map_err(A::Error::custom)?;
            match map.next_value::<&RawValue>()?.get() {
                "null" => {}
                json if json.starts_with('"') => {
                    let text = Text.deserialize(&mut serde_json::Deserializer::from_str(json));
                    self.0.replace(&name, text.map_err(A::Error::custom)?.as_bytes());
                }
                json => self.0.replace(&name, json.as_bytes()),
            }
        }
        Ok(())
    }
}

/// Reads a JSON object of strings straight into the headers.
struct Pairs<'a>(&'a mut Headers);

impl<'de> DeserializeSeed<'de> for Pairs<'_> {
    type Value = ();
    fn deserialize<D: Deserializer<'de>>(self, d: D) -> Result<(), D::Error> {
        // The default error would quote the value, which may be secret.
        struct Object<'a>(&'a mut Headers);
        impl<'de> Visitor<'de> for Object<'_> {
            type Value = ();
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a JSON object of strings")
            }
            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
                while let Some(name) = map.next_key_seed(Text)? {
                    check_name(&name).map_err(A::Error::custom)?;
                    let value = map.next_value_seed(Text);
                    let value =
                        value.map_err(|_| A::Error::custom(format_args!("the value of {name:?} is not a string")))?;
                    self.0.push(&name, value.as_bytes());
                }
                Ok(())
            }
        }
        d.deserialize_map(Object(self.0))
    }
}

/// A string, borrowed where it holds no escapes.
struct Text;

impl<'de> DeserializeSeed<'de> for Text {
    type Value = Cow<'de, str>;
    fn deserialize<D: Deserializer<'de>>(self, d: D) -> Result<Self::Value, D::Error> {
        d.deserialize_str(self)
    }
}

impl<'de> Visitor<'de> for Text {
    type Value = Cow<'de, str>;
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }
    fn visit_borrowed_str<E>(self, text: &'de str) -> Result<Self::Value, E> {
        Ok(Cow::Borrowed(text))
    }
    fn visit_str<E>(self, text: &str) -> Result<Self::Value, E> {
        Ok(Cow::Owned(text.to_owned()))
    }
}

fn check_name(name: &str) -> Result<(), String> {
    if Headers::is_own(name) {
        return Err(format!("the name {name:?} is reserved by postbox"));
    }
    check_token(name)
}

/// Requires an RFC 9110 token, which HTTP and every broker accept.
fn check_token(name: &str) -> Result<(), String> {
    let token = |b: u8| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b);
    if name.is_empty() || !name.bytes().all(token) {
        return Err(format!("{name:?} is not a valid name (allowed: ASCII letters, digits, and !#$%&'*+-.^_`|~)"));
    }
    Ok(())
}
