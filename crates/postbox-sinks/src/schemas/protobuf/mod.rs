//! Protobuf schemas, and the conversion between Protobuf's JSON mapping and its binary encoding.

mod encode;
#[cfg(test)]
mod tests;

use super::json::{Fit, Json};
use super::number::{put_zigzag, take_zigzag};
use base64::prelude::{BASE64_STANDARD, Engine};
use prost::Message;
use prost_reflect::prost_types::FileDescriptorProto;
use prost_reflect::{DynamicMessage, MessageDescriptor, SerializeOptions};
use protox::file::{File, FileResolver, GoogleFileResolver};

const ROOT: &str = "postbox-root.proto";

pub(super) struct Protobuf {
    /// The type of the messages that are encoded.
    message: MessageDescriptor,
}

/// The schema, its references and Google's well-known types. Nothing is read from disk.
struct Files(Vec<(String, String)>);

impl FileResolver for Files {
    fn open_file(&self, name: &str) -> Result<File, protox::Error> {
        let Some((_, text)) = self.0.iter().find(|(known, _)| known == name) else {
            return GoogleFileResolver::new().open_file(name);
        };
        // Some clients register a compiled file in base64.
        match BASE64_STANDARD.decode(text).ok().and_then(|bytes| FileDescriptorProto::decode(&*bytes).ok()) {
            Some(file) => Ok(File::from_file_descriptor_proto(FileDescriptorProto { name: Some(name.into()), ..file })),
            None => File::from_source(name, text),
        }
    }
}

impl Protobuf {
    /// Without `record`, the file's first message is encoded.
    pub(super) fn compile(text: &str, imports: &[(String, String)], record: Option<&str>) -> Result<Protobuf, String> {
        let files = Files([&[(ROOT.into(), text.into())], imports].concat());
        let mut compiler = protox::Compiler::with_file_resolver(files);
        compiler.open_file(ROOT).map_err(|error| format!("{error:?}").replace(ROOT, "line"))?;
        let pool = compiler.descriptor_pool();
        let file = pool.get_file_by_name(ROOT).ok_or("it has no file")?;
        let message = match record {
            None => file.messages().next().ok_or("it defines no message")?,
            Some(name) => {
                let in_package = || pool.get_message_by_name(&format!("{}.{name}", file.package_name()));
                let found = pool.get_message_by_name(name).or_else(in_package);
                found
                    .filter(|found| found.parent_file() == file)
                    .ok_or_else(|| format!("it defines no message {name}"))?
            }
        };
        Ok(Protobuf { message })
    }

    pub(super) fn record(&self) -> &str {
        self.message.full_name()
    }

    /// The data follows the message's position in its file: a count, then an index for each level of nesting.
    pub(super) fn encode(&self, document: &Json<'_>, out: &mut Vec<u8>) -> Fit {
        // A descriptor's path alternates between the number of a field and an index.
        match self.message.path() {
            [_, 0] => out.push(0),
            path => {
                put_zigzag(out, path.len() as i64 / 2);
                path.iter().skip(1).step_by(2).for_each(|index| put_zigzag(out, (*index).into()));
            }
        }
        encode::message(&self.message, document, out)
    }

    pub(super) fn decode(&self, mut data: &[u8]) -> Result<Vec<u8>, String> {
        let descriptor = self.indexed(&mut data).ok_or("it names a Protobuf message that its schema lacks")?;
        let mismatch = "its Protobuf data does not match the schema";
        let message = DynamicMessage::decode(descriptor, data).map_err(|_| mismatch)?;
        if has_unknown_fields(&message) {
            return Err(mismatch.into());
        }
        let options = SerializeOptions::new()
            .use_proto_field_name(true)
            .stringify_64_bit_integers(false)
            .skip_default_fields(false);
        let mut json = serde_json::Serializer::new(Vec::with_capacity(data.len() * 2));
        message.serialize_with_options(&mut json, &options).map_err(|_| "its Protobuf data has no JSON form")?;
        Ok(json.into_inner())
    }

    fn indexed(&self, data: &mut &[u8]) -> Option<MessageDescriptor> {
        let mut next = || usize::try_from(take_zigzag(data)?).ok();
        let count = next()?;
        let outer = self.message.parent_file().messages().nth(if count == 0 { 0 } else { next()? })?;
        (1..count).try_fold(outer, |outer, _| outer.child_messages().nth(next()?))
    }
}

/// JSON would drop them without a trace.
fn has_unknown_fields(message: &DynamicMessage) -> bool {
    fn in_value(value: &prost_reflect::Value) -> bool {
        value.as_message().is_some_and(has_unknown_fields)
            || value.as_list().is_some_and(|items| items.iter().any(in_value))
            || value.as_map().is_some_and(|entries| entries.values().any(in_value))
    }
    message.unknown_fields().next().is_some() || message.fields().any(|(_, value)| in_value(value))
}
