//! The files that a schema can import: its references, and the common types. Nothing is read from disk.

use base64::prelude::{BASE64_STANDARD, Engine};
use prost::Message;
use prost_reflect::prost_types::FileDescriptorProto;
use protox::file::{File, FileResolver, GoogleFileResolver};

/// Google's and Confluent's common types, which Confluent's clients import without registering them. Each section is one
/// proto3 file without its `syntax` line.
const COMMON_TYPES: &str = include_str!("common_types.txt");

/// The name and the text of the schema itself, and of each of its references.
pub(super) struct Files(pub(super) Vec<(String, String)>);

impl FileResolver for Files {
    fn open_file(&self, name: &str) -> Result<File, protox::Error> {
        let Some((_, text)) = self.0.iter().find(|(known, _)| known == name) else { return open_common(name) };

        // Some clients register a compiled file in base64.
        let compiled = BASE64_STANDARD.decode(text).ok().and_then(|bytes| FileDescriptorProto::decode(&*bytes).ok());
        match compiled {
            Some(file) => Ok(File::from_file_descriptor_proto(FileDescriptorProto { name: Some(name.into()), ..file })),
            None => File::from_source(name, text),
        }
    }
}

fn open_common(name: &str) -> Result<File, protox::Error> {
    // Older releases of Confluent's Python client have the plural.
    let wanted = name.replace("confluent/types/", "confluent/type/");
    let mut sections = COMMON_TYPES.split("// file: ").filter_map(|section| section.split_once('\n'));

    match sections.find(|(known, _)| known.trim_end() == wanted) {
        Some((_, text)) => File::from_source(name, &format!("syntax = \"proto3\"; {text}")),
        None => GoogleFileResolver::new().open_file(name),
    }
}
