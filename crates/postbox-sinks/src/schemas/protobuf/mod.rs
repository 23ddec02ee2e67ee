//! Protobuf schemas, and the conversion between Protobuf's JSON mapping and its binary encoding.
//!
//! A message's position is the path of indexes to its type in the schema's file. Clients count these in two ways: in the
//! text, or in the compiled descriptor, where each `map` field adds a hidden message.

mod encode;
mod files;
mod position;
#[cfg(test)]
mod tests;

use super::json::{Fit, Json};
use super::options::MessageIndexes;
use files::Files;
use position::Positions;
use prost_reflect::prost_types::FileDescriptorProto;
use prost_reflect::{DynamicMessage, MessageDescriptor, ReflectMessage, SerializeOptions, Value};
use protox::file::File;

/// The compiler needs a file name, and a registered schema has none.
const ROOT: &str = "postbox-root.proto";

pub(super) struct Protobuf {
    /// The type of the messages that are encoded.
    message: MessageDescriptor,
    /// Its position, which precedes the data.
    prefix: Vec<u8>,
    positions: Positions,
    /// The option `registry.message_indexes`. Without it, encoding counts in the text, as Confluent's Java client does.
    counting: Option<MessageIndexes>,
}

impl Protobuf {
    /// `imports` has the name and the text of each referenced schema. `record` names the message to encode, with or without
    /// its package. Without it, the file's first message is encoded.
    pub(super) fn compile(
        text: &str,
        imports: &[(String, String)],
        record: Option<&str>,
        counting: Option<MessageIndexes>,
    ) -> Result<Protobuf, String> {
        // `Positions` needs the uncompiled file, in which only the hidden messages are marked as map entries.
        let parsed = File::from_source(ROOT, text).ok().map(FileDescriptorProto::from);
        if parsed.is_none() && text.lines().any(|line| line.trim_start().starts_with("edition")) {
            return Err("it uses Protobuf editions, and postbox reads only proto2 and proto3".into());
        }

        let files = Files([&[(ROOT.into(), text.into())], imports].concat());
        let mut compiler = protox::Compiler::with_file_resolver(files);
        // The invented file name would mean nothing to the user, so the error's location says "line" instead.
        compiler.open_file(ROOT).map_err(|error| format!("{error:?}").replace(ROOT, "line"))?;
        let pool = compiler.descriptor_pool();
        let file = pool.get_file_by_name(ROOT).ok_or("it has no file")?;

        let message = match record {
            None => file.messages().next().ok_or("it defines no message")?,
            Some(name) => {
                let in_package = || pool.get_message_by_name(&format!("{}.{name}", file.package_name()));
                let found = pool.get_message_by_name(name).or_else(in_package);
                // A position can only refer to this file, so an imported message does not qualify.
                found
                    .filter(|found| found.parent_file() == file)
                    .ok_or_else(|| format!("it defines no message {name}"))?
            }
        };

        let positions = Positions { file, parsed: parsed.map(Box::new) };
        let prefix = positions.encode(&message, counting.unwrap_or(MessageIndexes::Text));
        Ok(Protobuf { message, prefix, positions, counting })
    }

    pub(super) fn record(&self) -> &str {
        self.message.full_name()
    }

    /// Appends the position and the data to `out`. The error says which field of the document does not fit the schema.
    pub(super) fn encode(&self, document: &Json<'_>, out: &mut Vec<u8>) -> Fit {
        out.extend(&self.prefix);
        encode::message(&self.message, document, out)
    }

    pub(super) fn decode(&self, data: &[u8]) -> Result<Vec<u8>, String> {
        // Without the option, both ways of counting are tried, and they must not name different messages.
        let named = |counting| self.positions.split(data, self.counting.unwrap_or(counting));

        match (named(MessageIndexes::Text), named(MessageIndexes::Descriptor)) {
            (Some((first, _)), Some((second, _))) if first != second => Err(format!(
                "it is a {} if registry.message_indexes is \"text\", as for Confluent's Java client, and a {} if that key is \
                 \"descriptor\"",
                first.full_name(),
                second.full_name()
            )),
            (Some((descriptor, data)), _) | (_, Some((descriptor, data))) => to_json(descriptor, data),
            (None, None) => Err("it names a Protobuf message that its schema lacks".into()),
        }
    }
}

fn to_json(descriptor: MessageDescriptor, data: &[u8]) -> Result<Vec<u8>, String> {
    let mismatch = "its Protobuf data does not match the schema";
    let mut message = DynamicMessage::decode(descriptor, data).map_err(|_| mismatch)?;
    if has_unknown_fields(&message) {
        return Err(mismatch.into());
    }
    spell_out_infinities(&mut message);

    // The manual promises consumers this form, which differs from the canonical JSON mapping in all three options.
    let options =
        SerializeOptions::new().use_proto_field_name(true).stringify_64_bit_integers(false).skip_default_fields(false);
    let mut json = serde_json::Serializer::new(Vec::with_capacity(data.len() * 2));
    message.serialize_with_options(&mut json, &options).map_err(|_| "its Protobuf data has no JSON form")?;
    Ok(json.into_inner())
}

/// The library would write `null` for a wrapped NaN or infinity, so those become wrapped strings.
fn spell_out_infinities(message: &mut DynamicMessage) {
    fn in_value(value: &mut Value) {
        match value {
            Value::Message(message) => spell_out_infinities(message),
            Value::List(items) => {
                for item in items {
                    in_value(item);
                }
            }
            Value::Map(entries) => {
                for entry in entries.values_mut() {
                    in_value(entry);
                }
            }
            _ => {}
        }
    }

    let descriptor = message.descriptor();
    if !["google.protobuf.FloatValue", "google.protobuf.DoubleValue"].contains(&descriptor.full_name()) {
        for (_, value) in message.fields_mut() {
            in_value(value);
        }
        return;
    }

    let number = message.get_field_by_number(1).and_then(|value| value.as_f64().or(value.as_f32().map(f64::from)));
    let text = match number {
        Some(f64::INFINITY) => "Infinity",
        Some(f64::NEG_INFINITY) => "-Infinity",
        Some(number) if number.is_nan() => "NaN",
        _ => return,
    };
    *message = text.to_owned().transcode_to_dynamic();
}

/// Whether the data has fields that the schema lacks, which the conversion to JSON would silently drop.
fn has_unknown_fields(message: &DynamicMessage) -> bool {
    fn in_value(value: &Value) -> bool {
        value.as_message().is_some_and(has_unknown_fields)
            || value.as_list().is_some_and(|items| items.iter().any(in_value))
            || value.as_map().is_some_and(|entries| entries.values().any(in_value))
    }

    message.unknown_fields().next().is_some() || message.fields().any(|(_, value)| in_value(value))
}
