//! Kafka Connect's converters, which turn a typed value into the bytes of a key, a value or a header.
//!
//! The binary converter passes `bytea` on unchanged, and leaves other types to a second converter, its delegate. An
//! envelope is an object around the payload that carries additional fields.

use super::data::{Schema, Type, Value};
use serde::Deserialize;
use std::borrow::Cow;

/// A Kafka Connect converter that postbox reproduces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Converter {
    /// `StringConverter`.
    String,
    /// `JsonConverter` with `schemas.enable=false`.
    Json,
    /// `JsonConverter` with `schemas.enable=true`, which is Kafka Connect's default.
    JsonWithSchemas,
    /// Debezium's `BinaryDataConverter`, or Kafka's `ByteArrayConverter`.
    Binary,
}

/// How a value becomes bytes.
#[derive(Clone, Copy, PartialEq)]
enum Format {
    /// `SimpleHeaderConverter`.
    Header,
    Text,
    Json,
    JsonWithSchemas,
}

/// A configured converter.
#[derive(Clone, Copy)]
pub(super) struct Serializer {
    /// `key`, `value` or `header`, for errors.
    part: &'static str,
    /// Whether `bytea` is sent as it is, which the binary converter does.
    passes_bytes: bool,
    /// `None` for the binary converter without a delegate.
    format: Option<Format>,
}

/// A serializer that is prepared for one schema.
pub(super) enum Encoder {
    Bytes,
    Text,
    Json,
    /// Holds the text before the payload: `{"schema":..,"payload":`.
    JsonWithSchema(String),
}

impl Serializer {
    pub(super) const SIMPLE_HEADER: Serializer =
        Serializer { part: "header", passes_bytes: false, format: Some(Format::Header) };

    pub(super) fn new(
        part: &'static str,
        converter: Option<Converter>,
        delegate: Option<Converter>,
    ) -> Result<Serializer, String> {
        let converter = converter.ok_or_else(|| {
            format!(
                "`{part}_converter` is required; hint: set it to \"string\", \"json\", \"json_with_schemas\" or \
                 \"binary\", or let `postbox import debezium` derive it"
            )
        })?;

        let passes_bytes = converter == Converter::Binary;
        if delegate.is_some_and(|delegate| !passes_bytes || delegate == Converter::Binary) {
            return Err(format!(
                "`{part}_delegate` needs `{part}_converter = \"binary\"`, and cannot itself be \"binary\"; \
                 hint: remove `{part}_delegate`"
            ));
        }

        let format = match delegate.unwrap_or(converter) {
            Converter::String => Some(Format::Text),
            Converter::Json => Some(Format::Json),
            Converter::JsonWithSchemas => Some(Format::JsonWithSchemas),
            Converter::Binary => None,
        };
        Ok(Serializer { part, passes_bytes, format })
    }

    /// The serializer for the members of an envelope, which the binary converter leaves to its delegate.
    pub(super) fn for_envelope(self) -> Serializer {
        Serializer { passes_bytes: false, ..self }
    }

    pub(super) fn writes_schemas(self) -> bool {
        self.format == Some(Format::JsonWithSchemas)
    }

    /// Whether the output ignores the schema, so that a value need not fit it.
    pub(super) fn ignores_schemas(self) -> bool {
        self.format == Some(Format::Text)
    }

    /// Prepares for values of `schema` that come from the column `name`. Fails if Debezium would fail on every such
    /// value, or would write something that has no use.
    /// `schema` is `None` for a value that Debezium sends without a schema.
    pub(super) fn encoder(self, name: &str, schema: Option<&Schema>) -> Result<Encoder, String> {
        let part = self.part;
        let of = schema.map(|schema| &schema.of);
        match self.format {
            _ if self.passes_bytes && of == Some(&Type::Bytes) => Ok(Encoder::Bytes),
            None => Err(format!(
                "the {part} from {name:?} is not bytea, which the binary converter requires; hint: set `{part}_delegate`"
            )),
            Some(Format::Text) if of == Some(&Type::Bytes) => Err(format!(
                "{name:?} is bytea, for which StringConverter writes the description of a Java object instead of the \
                 data; hint: choose another `{part}_converter`"
            )),
            Some(Format::Header) if matches!(of, Some(Type::Array(_) | Type::Struct(_))) => Err(format!(
                "{name:?} is a JSON object or array, which is not supported in a header; hint: send it as a string"
            )),
            Some(Format::Text | Format::Header) => Ok(Encoder::Text),
            Some(Format::Json) => Ok(Encoder::Json),
            Some(Format::JsonWithSchemas) => {
                let schema = schema.map_or_else(|| "null".into(), Schema::to_json);
                Ok(Encoder::JsonWithSchema(format!(r#"{{"schema":{schema},"payload":"#)))
            }
        }
    }
}

impl Encoder {
    /// Serializes a value. `None` is a null key, a tombstone or a null header.
    pub(super) fn encode<'a>(&self, value: Value<'a>) -> Option<Cow<'a, [u8]>> {
        let (before, after) = match self {
            Encoder::Json => ("", ""),
            Encoder::JsonWithSchema(before) => (before.as_str(), "}"),
            Encoder::Bytes | Encoder::Text => return self.encode_plain(value),
        };

        // A quarter more covers the escaped quotes of a typical JSON payload.
        let length = if let Value::Text(text) = &value { text.len() + text.len() / 4 } else { 0 };
        let mut out = String::with_capacity(before.len() + length + 32);
        out.push_str(before);
        value.write_json(&mut out);
        out.push_str(after);
        Some(out.into_bytes().into())
    }

    /// Serializes a value without JSON. Borrowed text is not copied.
    fn encode_plain<'a>(&self, value: Value<'a>) -> Option<Cow<'a, [u8]>> {
        match value {
            Value::Null => None,
            Value::Text(Cow::Borrowed(text)) => Some(text.as_bytes().into()),
            Value::Bytes(bytes) if matches!(self, Encoder::Bytes) => Some(bytes.into()),
            other => {
                let mut out = String::new();
                other.write_text(&mut out);
                Some(out.into_bytes().into())
            }
        }
    }
}
