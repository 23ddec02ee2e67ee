//! Writes Protobuf's JSON mapping as Protobuf. Fields go out by number and map entries in the payload's order, so the same
//! payload always gives the same bytes. The conversion in `prost_reflect` rounds floats and shuffles maps.
//!
//! `Fit` is a `Result` whose error, a `Mismatch`, says where and why the payload does not fit the schema.

use crate::schemas::json::{Fit, Json, Mismatch};
use crate::schemas::number::{integer, put_varint, put_zigzag, real};
use prost::Message;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor};
use std::str::FromStr;

/// The wire types.
const VARINT: u64 = 0;
const FIXED_64: u64 = 1;
const LENGTH_DELIMITED: u64 = 2;
const FIXED_32: u64 = 5;

/// Google's wrapper types, such as `DoubleValue`, which JSON writes as the bare value.
const WRAPPERS: [&str; 9] = ["Double", "Float", "Int64", "UInt64", "Int32", "UInt32", "Bool", "String", "Bytes"];

/// Writes a message's fields, without a tag or a length.
pub(super) fn message(descriptor: &MessageDescriptor, value: &Json<'_>, out: &mut Vec<u8>) -> Fit {
    // For several of Google's well-known types, the whole JSON value belongs in a single field. That field is missing
    // only if the schema defines its own type under Google's name.
    let as_field = |number, out: &mut Vec<u8>| match descriptor.get_field(number) {
        Some(only) => field(&only, value, out),
        None => Err(Mismatch::new("has a type that replaces one of Google's")),
    };

    match descriptor.full_name().strip_prefix("google.protobuf.") {
        Some("Timestamp" | "Duration" | "FieldMask") => from_string(descriptor, value, out),
        Some("Any") => Err(Mismatch::new("has the type Any, which postbox cannot encode")),
        Some("Struct" | "ListValue") => as_field(1, out),
        Some("Value") => {
            // The numbers of the fields in the `oneof` of `google.protobuf.Value`.
            let number = match value {
                Json::Null => 1,
                Json::Number(_) => 2,
                Json::String(_) => 3,
                Json::Bool(_) => 4,
                Json::Object(_) => 5,
                Json::Array(_) => 6,
            };
            as_field(number, out)
        }
        Some(name) if name.strip_suffix("Value").is_some_and(|base| WRAPPERS.contains(&base)) => as_field(1, out),
        _ => fields(descriptor, value, out),
    }
}

/// The library parses these types without loss. Its errors are replaced, because they quote the value, and no payload may
/// reach the logs.
fn from_string(descriptor: &MessageDescriptor, value: &Json<'_>, out: &mut Vec<u8>) -> Fit {
    let text = value.as_str().ok_or_else(|| Mismatch::expected("a string", value))?;
    let parsed = DynamicMessage::deserialize(descriptor.clone(), serde_json::Value::from(text));
    let parsed = parsed.map_err(|_| Mismatch::new(format!("is not a valid {}", descriptor.name())))?;

    out.extend(parsed.encode_to_vec());
    Ok(())
}

fn fields(descriptor: &MessageDescriptor, value: &Json<'_>, out: &mut Vec<u8>) -> Fit {
    let Json::Object(members) = value else { return Err(Mismatch::expected("an object", value)) };

    let mut present = Vec::<(FieldDescriptor, &str, &Json<'_>)>::with_capacity(members.len());
    for (name, value) in members {
        let known = descriptor.get_field_by_name(name).or_else(|| descriptor.get_field_by_json_name(name));
        let known = known.ok_or_else(|| Mismatch::new("is not in the schema").in_field(name))?;
        if *value == Json::Null && !takes_null(&known) {
            continue;
        }

        // A payload can name a field twice, by its two spellings, or name two fields of a `oneof`. A reader would
        // silently keep only the last value.
        let oneof = known.containing_oneof();
        let conflicts =
            |other: &FieldDescriptor| *other == known || (oneof.is_some() && other.containing_oneof() == oneof);
        if let Some((other, ..)) = present.iter().find(|(other, ..)| conflicts(other)) {
            return Err(Mismatch::new(format!("would replace the field {}", other.name())).in_field(name));
        }
        present.push((known, name, value));
    }

    let is_missing = |known: &FieldDescriptor| known.is_required() && present.iter().all(|(other, ..)| other != known);
    if let Some(missing) = descriptor.fields().find(is_missing) {
        return Err(Mismatch::new("is missing").in_field(missing.name()));
    }

    present.sort_by_key(|(known, ..)| known.number());
    for (known, name, value) in &present {
        field(known, value, out).map_err(|mismatch| mismatch.in_field(name))?;
    }
    Ok(())
}

/// Whether null is a value of this field. For any other field, null means that the field is absent.
fn takes_null(field: &FieldDescriptor) -> bool {
    if field.is_list() {
        return false;
    }

    match field.kind() {
        Kind::Message(message) => message.full_name() == "google.protobuf.Value",
        Kind::Enum(symbols) => symbols.full_name() == "google.protobuf.NullValue",
        _ => false,
    }
}

fn field(field: &FieldDescriptor, value: &Json<'_>, out: &mut Vec<u8>) -> Fit {
    let number = field.number();
    let kind = field.kind();

    match (value, &kind) {
        _ if field.is_group() => Err(Mismatch::new("is a group, which postbox cannot encode")),
        (Json::Object(members), Kind::Message(entry)) if field.is_map() => {
            for (name, value) in members {
                length_delimited(number, out, |out| map_entry(entry, name, value, out))
                    .map_err(|mismatch| mismatch.in_field(name))?;
            }
            Ok(())
        }
        _ if field.is_map() => Err(Mismatch::expected("an object", value)),
        // An empty list goes to the next arm, which writes nothing, not even a tag.
        (Json::Array(items), _) if field.is_packed() && !items.is_empty() => {
            length_delimited(number, out, |out| each(items, |item| untagged(&kind, item, out)))
        }
        (Json::Array(items), _) if field.is_list() => each(items, |item| tagged(number, &kind, item, out).map(drop)),
        _ if field.is_list() => Err(Mismatch::expected("an array", value)),
        _ => {
            let start = out.len();
            let is_zero = tagged(number, &kind, value, out)?;
            // As in protoc's code, a default value is omitted unless the field tracks its presence.
            if is_zero && !field.supports_presence() {
                out.truncate(start);
            }
            Ok(())
        }
    }
}

fn each(items: &[Json<'_>], mut write: impl FnMut(&Json<'_>) -> Fit) -> Fit {
    for (n, item) in items.iter().enumerate() {
        write(item).map_err(|mismatch| mismatch.in_item(n))?;
    }
    Ok(())
}

/// Two spellings of one integer would be one key, so only the plain spelling is accepted.
fn map_entry(entry: &MessageDescriptor, name: &str, value: &Json<'_>, out: &mut Vec<u8>) -> Fit {
    let kind = entry.map_entry_key_field().kind();
    let key = match (&kind, name) {
        (Kind::Bool, "true" | "false") => Json::Bool(name == "true"),
        (Kind::String, _) => Json::String(name.into()),
        _ if name.parse::<i128>().is_ok_and(|number| number.to_string() == name) => Json::Number(name),
        _ => return Err(Mismatch::new("is not a key of the map's type")),
    };

    // A map's entry is a message with the key as field 1 and the value as field 2.
    tagged(1, &kind, &key, out)?;
    tagged(2, &entry.map_entry_value_field().kind(), value, out).map(drop)
}

fn length_delimited(number: u32, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>) -> Fit) -> Fit {
    let mut content = Vec::new();
    write(&mut content)?;

    put_varint(out, u64::from(number) << 3 | LENGTH_DELIMITED);
    put_with_length(out, &content);
    Ok(())
}

fn put_with_length(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend(bytes);
}

/// Writes a value after its tag, which has the field's number and wire type. Returns whether the value is its type's zero.
fn tagged(number: u32, kind: &Kind, value: &Json<'_>, out: &mut Vec<u8>) -> Fit<bool> {
    let wire_type = match kind {
        Kind::Double | Kind::Fixed64 | Kind::Sfixed64 => FIXED_64,
        Kind::Float | Kind::Fixed32 | Kind::Sfixed32 => FIXED_32,
        Kind::String | Kind::Bytes | Kind::Message(_) => LENGTH_DELIMITED,
        _ => VARINT,
    };
    put_varint(out, u64::from(number) << 3 | wire_type);

    let start = out.len();
    untagged(kind, value, out)?;
    Ok(out[start..].iter().all(|byte| *byte == 0))
}

fn untagged(kind: &Kind, value: &Json<'_>, out: &mut Vec<u8>) -> Fit {
    match (kind, value) {
        (Kind::Double, _) => out.extend(real::<f64>(digits(value)?)?.to_le_bytes()),
        (Kind::Float, _) => out.extend(real::<f32>(digits(value)?)?.to_le_bytes()),
        // Protobuf sign-extends a negative `int32` or enum number to 64 bits.
        (Kind::Int32, _) => put_varint(out, i64::from(whole::<i32>(value)?) as u64),
        (Kind::Int64, _) => put_varint(out, whole::<i64>(value)? as u64),
        (Kind::Uint32, _) => put_varint(out, whole::<u32>(value)?.into()),
        (Kind::Uint64, _) => put_varint(out, whole(value)?),
        (Kind::Sint32, _) => put_zigzag(out, whole::<i32>(value)?.into()),
        (Kind::Sint64, _) => put_zigzag(out, whole(value)?),
        (Kind::Fixed32, _) => out.extend(whole::<u32>(value)?.to_le_bytes()),
        (Kind::Fixed64, _) => out.extend(whole::<u64>(value)?.to_le_bytes()),
        (Kind::Sfixed32, _) => out.extend(whole::<i32>(value)?.to_le_bytes()),
        (Kind::Sfixed64, _) => out.extend(whole::<i64>(value)?.to_le_bytes()),
        (Kind::Bool, Json::Bool(flag)) => out.push(u8::from(*flag)),
        (Kind::Bool, _) => return Err(Mismatch::expected("a boolean", value)),
        (Kind::String, _) => {
            let text = value.as_str().ok_or_else(|| Mismatch::expected("a string", value))?;
            put_with_length(out, text.as_bytes());
        }
        (Kind::Bytes, _) => put_with_length(out, &value.base64()?),
        (Kind::Enum(symbols), _) => {
            let symbol = match value {
                Json::String(name) => symbols.get_value_by_name(name),
                Json::Null if symbols.full_name() == "google.protobuf.NullValue" => symbols.get_value(0),
                _ => symbols.get_value(whole(value)?),
            };
            let symbol = symbol.ok_or_else(|| Mismatch::new("is not a value of the enum"))?;
            put_varint(out, i64::from(symbol.number()) as u64);
        }
        (Kind::Message(descriptor), _) => {
            let mut content = Vec::new();
            message(descriptor, value, &mut content)?;
            put_with_length(out, &content);
        }
    }
    Ok(())
}

/// The JSON mapping allows every number to be quoted.
fn digits<'a>(value: &'a Json<'_>) -> Fit<&'a str> {
    if let Json::Number(text) = value {
        Ok(text)
    } else {
        value.as_str().ok_or_else(|| Mismatch::expected("a number", value))
    }
}

fn whole<T: FromStr>(value: &Json<'_>) -> Fit<T> {
    integer(digits(value)?)
}
