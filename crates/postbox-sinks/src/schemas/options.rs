//! The options in the table `registry` of a stream or a consumer, and their validation.

use crate::connector::InvalidOption;
use crate::secret::SecretUrl;
use crate::settings::secret;
use secrecy::SecretString;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::PathBuf;

/// The event type of an entry that applies to all events without an entry of their own.
pub(super) const ANY_TYPE: &str = "*";

/// The configuration reference describes the keys.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[doc(hidden)]
pub struct RegistryOptions {
    pub(super) url: SecretUrl,
    pub(super) username: Option<String>,
    #[serde(default, deserialize_with = "secret")]
    pub(super) password: Option<SecretString>,
    pub(super) password_file: Option<PathBuf>,
    #[serde(default, deserialize_with = "secret")]
    pub(super) token: Option<SecretString>,
    pub(super) token_file: Option<PathBuf>,
    pub(super) ca_file: Option<PathBuf>,
    pub(super) certificate_file: Option<PathBuf>,
    pub(super) key_file: Option<PathBuf>,
    #[serde(default)]
    pub(super) subjects: Strategy,
    #[serde(default)]
    pub(super) schemas: Vec<Entry>,
    pub(super) message_indexes: Option<MessageIndexes>,
    /// For a consumer: whether the producer encodes Kafka keys with a schema too.
    pub encoded_keys: Option<bool>,
}

/// How to count the index by which Confluent's wire format names a nested Protobuf message. Clients disagree about it.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
pub(super) enum MessageIndexes {
    /// Counts the messages that the schema's text declares, as Confluent's Java client does.
    Text,
    /// Also counts the hidden message of each `map` field, as Confluent's Go client does.
    Descriptor,
}

/// How a schema's subject is named. Confluent's class names work too.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Strategy {
    #[default]
    #[serde(alias = "TopicNameStrategy")]
    Topic,
    #[serde(alias = "RecordNameStrategy")]
    Record,
    #[serde(alias = "TopicRecordNameStrategy", alias = "topic_record")]
    TopicRecord,
}

/// The schema of one event type and version.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Entry {
    pub(super) event_type: String,
    pub(super) schema_version: Option<i32>,
    pub(super) file: Option<PathBuf>,
    /// The version of the subject, for a schema that somebody else has registered.
    pub(super) version: Option<u32>,
    pub(super) subject: Option<String>,
    /// Chooses a Protobuf message or a branch of an Avro union, and may name the subject.
    pub(super) record: Option<String>,
    #[serde(default)]
    pub(super) references: Vec<Reference>,
    #[serde(default)]
    /// Sends the whole payload as one Avro string.
    pub(super) as_text: bool,
}

/// Another registered schema, which a schema imports as `name`.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Reference {
    pub(super) name: String,
    pub(super) subject: String,
    pub(super) version: i64,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize, PartialEq)]
#[serde(rename_all = "UPPERCASE")]
pub(super) enum Format {
    Avro,
    Protobuf,
    Json,
}

impl Entry {
    /// An entry without a version applies to version 1, which is also the default of an event.
    pub(super) fn schema_version(&self) -> i32 {
        self.schema_version.unwrap_or(1)
    }

    pub(super) fn file_format(&self) -> Option<Format> {
        match self.file.as_ref()?.extension()?.to_str()? {
            "avsc" => Some(Format::Avro),
            "proto" => Some(Format::Protobuf),
            "json" => Some(Format::Json),
            _ => None,
        }
    }

    /// The problem and its hint.
    fn problem(&self, strategy: Strategy) -> Option<(&'static str, &'static str)> {
        // Two strategies derive the subject from the record's name. A file supplies that name, and `subject` makes it
        // unnecessary.
        let has_name = self.file.is_some() || self.record.is_some() || self.subject.is_some();
        // A subject becomes a segment of the registry's URL, in which `.` and `..` name nothing.
        let has_empty_name =
            [&self.subject, &self.record].iter().any(|name| matches!(name.as_deref(), Some("" | "." | "..")));

        Some(match (&self.file, self.version) {
            (Some(_), Some(_)) => {
                ("has both `file` and `version`", "keep one; the event's version is `schema_version`")
            }
            (None, None) => ("has no schema", "set `file`, or the `version` of its subject"),
            (Some(_), None) if self.file_format().is_none() => (
                "has a file of an unknown format",
                "name it .avsc for Avro, .proto for Protobuf or .json for JSON Schema",
            ),
            (None, Some(0)) => ("has the version 0", "the versions of a subject start at 1"),
            (None, Some(_)) if !self.references.is_empty() => {
                ("has `references` without a file", "remove them; the registry knows those of its schemas")
            }
            _ if strategy != Strategy::Topic && !has_name => {
                ("does not say which record names its subject", "set `record` to the full name, or set `subject`")
            }
            _ if has_empty_name => ("has an empty `subject` or `record`", "name it, or remove the key"),
            _ => return None,
        })
    }
}

impl RegistryOptions {
    /// The event types that have an entry.
    #[doc(hidden)]
    pub fn event_types(&self) -> impl Iterator<Item = &str> {
        self.schemas.iter().map(|entry| &*entry.event_type)
    }

    /// Checks a stream's table without reading files.
    #[doc(hidden)]
    pub fn validate_for_stream(&self) -> Result<(), InvalidOption> {
        if self.schemas.is_empty() {
            let hint = "list them, as in schemas = [{ event_type = \"order.placed\", file = \"order_placed.avsc\" }]";
            return Err(InvalidOption::new("schemas", "is empty, so every event would be dead", hint));
        }
        if self.encoded_keys.is_some() {
            return Err(InvalidOption::new(
                "encoded_keys",
                "applies only to a consumer",
                "remove it; a stream's keys are text",
            ));
        }

        let mut seen = BTreeSet::new();
        for entry in &self.schemas {
            let is_repeated = !seen.insert((&entry.event_type, entry.schema_version()));
            let repeated = is_repeated.then_some(("is listed twice", "give each `schema_version` one entry"));
            if let Some((problem, hint)) = entry.problem(self.subjects).or(repeated) {
                let problem = format!("has an entry for {:?} that {problem}", entry.event_type);
                return Err(InvalidOption::new("schemas", problem, hint));
            }
        }
        Ok(())
    }

    /// Checks a consumer's table.
    #[doc(hidden)]
    pub fn validate_for_consumer(&self) -> Result<(), InvalidOption> {
        if self.schemas.is_empty() {
            Ok(())
        } else {
            Err(InvalidOption::new("schemas", "is not used", "remove it; each message names its own schema"))
        }
    }
}
