//! The keys of `[source.wal.debezium]`. Each corresponds to an option of Debezium's event router or of a converter.

use super::Converter;
use super::converter::Serializer;
use super::topic::TopicRule;
use serde::Deserialize;

/// Describes the records that Debezium writes for an outbox table. `postbox import debezium` derives these options from
/// a connector's configuration. The defaults are Debezium's, except that both converters are required.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct DebeziumOptions {
    /// Serializes the key. Required.
    pub key_converter: Option<Converter>,
    /// Serializes the value. Required.
    pub value_converter: Option<Converter>,
    /// Serializes header values. `None` is Kafka Connect's default, which writes plain text.
    pub header_converter: Option<Converter>,
    /// With the binary key converter, serializes a key that is not `bytea`.
    pub key_delegate: Option<Converter>,
    /// With the binary value converter, serializes a value that is not `bytea`.
    pub value_delegate: Option<Converter>,
    /// The column for the header `id`.
    pub id_column: String,
    /// The column for the key.
    pub key_column: String,
    /// The column for the value.
    pub payload_column: String,
    /// The column that selects the topic.
    pub route_by_column: String,
    /// The column for the record's timestamp.
    pub timestamp_column: Option<String>,
    /// The column for the version of the envelope's schema.
    pub schema_version_column: Option<String>,
    /// Further columns, each as `column:placement` or `column:placement:alias`.
    pub additional_fields: Vec<String>,
    /// Skips an additional field whose column does not exist.
    pub ignore_missing_fields: bool,
    /// Parses a JSON payload, so that the value is an object instead of a string.
    pub expand_json_payload: bool,
    /// Keeps the null members of an expanded payload.
    pub keep_payload_nulls: bool,
    /// Keeps the null members of a logical message.
    pub keep_message_nulls: bool,
    /// Sends a tombstone for a payload that is NULL or blank.
    pub tombstone_on_empty_payload: bool,
    /// The pattern that the routing column must match entirely. Otherwise the column's value is the topic.
    pub topic_regex: String,
    /// The topic, with `$1` or `${name}` for the groups of `topic_regex`.
    pub topic_replacement: String,
    /// The connector's `topic.prefix`, which starts the name of the envelope's schema.
    pub topic_prefix: Option<String>,
}

impl Default for DebeziumOptions {
    fn default() -> DebeziumOptions {
        DebeziumOptions {
            key_converter: None,
            value_converter: None,
            header_converter: None,
            key_delegate: None,
            value_delegate: None,
            id_column: "id".into(),
            key_column: "aggregateid".into(),
            payload_column: "payload".into(),
            route_by_column: "aggregatetype".into(),
            timestamp_column: None,
            schema_version_column: None,
            additional_fields: Vec::new(),
            ignore_missing_fields: false,
            expand_json_payload: false,
            keep_payload_nulls: false,
            keep_message_nulls: false,
            tombstone_on_empty_payload: false,
            topic_regex: super::topic::DEFAULT_REGEX.into(),
            topic_replacement: "outbox.event.${routedByValue}".into(),
            topic_prefix: None,
        }
    }
}

/// The names of the columns that every event needs.
pub(crate) struct Fields<'a> {
    pub(crate) id: &'a str,
    pub(crate) key: &'a str,
    pub(crate) payload: &'a str,
    pub(crate) route_by: &'a str,
}

/// Where an additional field goes.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Placement {
    Header,
    /// Into the value, which becomes an object with the member `payload` and one member for each such field.
    Envelope,
    /// The column's value is the number of the Kafka partition.
    Partition,
}

/// One parsed entry of `additional_fields`.
pub(super) struct AdditionalField<'a> {
    pub(super) column: &'a str,
    pub(super) placement: Placement,
    /// The name of the header or of the envelope's member. It defaults to the column's name.
    pub(super) alias: &'a str,
}

impl DebeziumOptions {
    /// Checks everything that does not depend on the table.
    ///
    /// # Errors
    /// Returns the problem with a hint, and names the key.
    pub fn validate(&self) -> Result<(), String> {
        self.key_serializer()?;
        let value = self.value_serializer()?;
        self.header_serializer()?;
        TopicRule::new(&self.topic_regex, &self.topic_replacement)?;

        let mut members = vec!["payload"];
        for field in self.additional()?.iter().filter(|field| field.placement == Placement::Envelope) {
            if members.contains(&field.alias) {
                return Err(format!(
                    "`additional_fields` puts {:?} into the envelope twice; hint: give the field another alias",
                    field.alias
                ));
            }
            members.push(field.alias);
        }

        if members.len() > 1 && value.writes_schemas() && self.topic_prefix.is_none() {
            return Err("`topic_prefix` is missing, but the name of the envelope's schema starts with it; \
                        hint: set it to the connector's `topic.prefix`"
                .into());
        }
        Ok(())
    }

    pub(crate) fn fields(&self) -> Fields<'_> {
        Fields {
            id: &self.id_column,
            key: &self.key_column,
            payload: &self.payload_column,
            route_by: &self.route_by_column,
        }
    }

    pub(super) fn key_serializer(&self) -> Result<Serializer, String> {
        Serializer::new("key", self.key_converter, self.key_delegate)
    }

    pub(super) fn value_serializer(&self) -> Result<Serializer, String> {
        Serializer::new("value", self.value_converter, self.value_delegate)
    }

    pub(super) fn header_serializer(&self) -> Result<Serializer, String> {
        match self.header_converter {
            None => Ok(Serializer::SIMPLE_HEADER),
            Some(Converter::Binary) => Err("`header_converter` cannot be \"binary\"; \
                                            hint: remove it, or use \"string\", \"json\" or \"json_with_schemas\""
                .into()),
            converter => Serializer::new("header", converter, None),
        }
    }

    pub(super) fn additional(&self) -> Result<Vec<AdditionalField<'_>>, String> {
        self.additional_fields.iter().map(|entry| AdditionalField::parse(entry)).collect()
    }
}

impl AdditionalField<'_> {
    fn parse(entry: &str) -> Result<AdditionalField<'_>, String> {
        let invalid = || {
            format!(
                "invalid entry {entry:?} in `additional_fields`; hint: write `column:placement` or \
                 `column:placement:alias`, where the placement is header, envelope or partition"
            )
        };

        let parts: Vec<&str> = entry.split(':').map(str::trim).collect();
        let (column, placement, alias) = match parts[..] {
            _ if parts.contains(&"") => return Err(invalid()),
            [column, placement] => (column, placement, column),
            [column, placement, alias] => (column, placement, alias),
            _ => return Err(invalid()),
        };

        let placement = match placement.to_ascii_lowercase().as_str() {
            "header" => Placement::Header,
            "envelope" => Placement::Envelope,
            "partition" => Placement::Partition,
            _ => return Err(invalid()),
        };
        Ok(AdditionalField { column, placement, alias })
    }
}
