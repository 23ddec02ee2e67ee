//! The part of Kafka Connect's data model that outbox records use: schemas, values, and their JSON and text forms.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use std::borrow::Cow;
use std::fmt::Write as _;

#[derive(Clone, PartialEq)]
pub(super) enum Type {
    Boolean,
    Int16,
    Int32,
    Int64,
    Double,
    String,
    Bytes,
    Array(Box<Schema>),
    Struct(Vec<(String, Schema)>),
}

#[derive(Clone, PartialEq)]
pub(super) struct Schema {
    pub(super) of: Type,
    pub(super) optional: bool,
    pub(super) name: Option<String>,
    pub(super) version: Option<i64>,
    /// The labels of an enum, separated by commas.
    pub(super) allowed: Option<String>,
    /// Replaces NULL wherever the router reads the field as a key, a payload or an additional field.
    pub(super) default: Value<'static>,
}

#[derive(Clone, PartialEq)]
pub(super) enum Value<'a> {
    Null,
    Boolean(bool),
    Integer(i64),
    Double(f64),
    Text(Cow<'a, str>),
    Bytes(Vec<u8>),
    Array(Vec<Value<'a>>),
    /// One member for each field of the schema, in the schema's order.
    Struct(Vec<(Cow<'a, str>, Value<'a>)>),
}

impl Schema {
    pub(super) fn optional(of: Type) -> Schema {
        Schema { of, optional: true, name: None, version: None, allowed: None, default: Value::Null }
    }

    /// The schema as `JsonConverter` writes it.
    pub(super) fn to_json(&self) -> String {
        let mut out = String::new();
        self.write_json(None, &mut out);
        out
    }

    fn write_json(&self, field: Option<&str>, out: &mut String) {
        out.push_str(r#"{"type":"#);
        match &self.of {
            Type::Boolean => out.push_str(r#""boolean""#),
            Type::Int16 => out.push_str(r#""int16""#),
            Type::Int32 => out.push_str(r#""int32""#),
            Type::Int64 => out.push_str(r#""int64""#),
            Type::Double => out.push_str(r#""double""#),
            Type::String => out.push_str(r#""string""#),
            Type::Bytes => out.push_str(r#""bytes""#),
            Type::Array(items) => {
                out.push_str(r#""array","items":"#);
                items.write_json(None, out);
            }
            Type::Struct(fields) => {
                out.push_str(r#""struct","fields":"#);
                write_list(["[", ",", "]"], fields, out, |(name, schema), out| schema.write_json(Some(name), out));
            }
        }

        let _ = write!(out, r#","optional":{}"#, self.optional); // writing to a string cannot fail
        if let Some(name) = &self.name {
            out.push_str(r#","name":"#);
            write_json_string(name, out);
        }
        if let Some(version) = self.version {
            let _ = write!(out, r#","version":{version}"#);
        }
        if let Some(allowed) = &self.allowed {
            out.push_str(r#","parameters":{"allowed":"#);
            write_json_string(allowed, out);
            out.push('}');
        }
        if self.default != Value::Null {
            out.push_str(r#","default":"#);
            self.default.write_json(out);
        }
        if let Some(field) = field {
            out.push_str(r#","field":"#);
            write_json_string(field, out);
        }
        out.push('}');
    }
}

impl Value<'_> {
    /// Writes the value as `JsonConverter` does.
    pub(super) fn write_json(&self, out: &mut String) {
        match self {
            Value::Text(text) => write_json_string(text, out),
            Value::Array(items) => write_list(["[", ",", "]"], items, out, Value::write_json),
            Value::Struct(members) => write_list(["{", ",", "}"], members, out, |(name, value), out| {
                write_json_string(name, out);
                out.push(':');
                value.write_json(out);
            }),
            Value::Double(number) if number.is_finite() => self.write_text(out),
            // Base64, NaN and the infinities are written as JSON strings.
            Value::Bytes(_) | Value::Double(_) => {
                out.push('"');
                self.write_text(out);
                out.push('"');
            }
            Value::Null | Value::Boolean(_) | Value::Integer(_) => self.write_text(out),
        }
    }

    /// Writes the value as Java's `toString` does, except that bytes become base64, as in headers.
    pub(super) fn write_text(&self, out: &mut String) {
        match self {
            Value::Null => out.push_str("null"),
            Value::Boolean(flag) => _ = write!(out, "{flag}"),
            Value::Integer(number) => _ = write!(out, "{number}"),
            Value::Double(number) => write_double(*number, out),
            Value::Text(text) => out.push_str(text),
            Value::Bytes(bytes) => BASE64.encode_string(bytes, out),
            Value::Array(items) => write_list(["[", ", ", "]"], items, out, Value::write_text),
            Value::Struct(members) => {
                let present = members.iter().filter(|(_, value)| *value != Value::Null);
                write_list(["Struct{", ",", "}"], present, out, |(name, value), out| {
                    let _ = write!(out, "{name}=");
                    value.write_text(out);
                });
            }
        }
    }
}

fn write_list<T>(
    [open, separator, close]: [&str; 3],
    items: impl IntoIterator<Item = T>,
    out: &mut String,
    write: impl Fn(T, &mut String),
) {
    out.push_str(open);
    for (n, item) in items.into_iter().enumerate() {
        if n > 0 {
            out.push_str(separator);
        }
        write(item, out);
    }
    out.push_str(close);
}

/// Java's `Double.toString`: plain from 0.001 up to ten million, otherwise with an exponent.
fn write_double(number: f64, out: &mut String) {
    if number.is_infinite() {
        return out.push_str(if number < 0.0 { "-Infinity" } else { "Infinity" });
    }

    let plain = number == 0.0 || number.is_nan() || (1e-3..1e7).contains(&number.abs());
    let text = if plain { format!("{number:?}") } else { format!("{number:E}") };
    // Java always writes a fraction: `1.0E7` where Rust has `1E7`.
    out.push_str(&if text.contains('.') { text } else { text.replace('E', ".0E") });
}

/// Quotes a string as Jackson does. Unlike `serde_json`, Jackson uses uppercase hex digits and escapes the characters
/// beyond the Basic Multilingual Plane.
fn write_json_string(text: &str, out: &mut String) {
    out.push('"');
    let mut rest = text;
    // 0xF0 and above start a character of four bytes.
    while let Some(at) = rest.bytes().position(|byte| matches!(byte, ..0x20 | b'"' | b'\\' | 0xF0..)) {
        out.push_str(&rest[..at]);
        let mut characters = rest[at..].chars();
        match characters.next().unwrap_or_default() {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\u{8}' => out.push_str("\\b"),
            '\u{c}' => out.push_str("\\f"),
            other => {
                for unit in other.encode_utf16(&mut [0; 2]) {
                    let _ = write!(out, "\\u{unit:04X}");
                }
            }
        }
        rest = characters.as_str();
    }
    out.push_str(rest);
    out.push('"');
}
