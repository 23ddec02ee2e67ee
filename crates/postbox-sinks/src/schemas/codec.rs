//! Converts between JSON and one compiled schema of any format, for `encoder` and `decoder`.
//!
//! In Confluent's wire format, a message consists of a zero byte, the schema's id and the data.

use super::avro::Avro;
use super::client::Definition;
use super::json::{Fit, Json, Mismatch};
use super::json_schema::JsonSchema;
use super::options::{Format, MessageIndexes};
use super::protobuf::Protobuf;

/// Precedes the schema's id, which has four bytes.
pub(super) const MAGIC: u8 = 0;

/// Room for the magic byte, the id and a short Protobuf message position.
const PREFIX_CAPACITY: usize = 8;

pub(super) enum Codec {
    Avro(Avro),
    Protobuf(Protobuf),
    Json(JsonSchema),
}

impl Codec {
    /// `imports` has the names and texts of the referenced schemas. `record` chooses a Protobuf message or an Avro branch.
    /// `counting` says how the wire format numbers the nested messages of a Protobuf schema.
    pub(super) fn compile(
        definition: &Definition,
        imports: &[(String, String)],
        record: Option<&str>,
        counting: Option<MessageIndexes>,
    ) -> Result<Codec, String> {
        let text = &definition.schema;
        Ok(match definition.format.unwrap_or_else(|| guess_format(text)) {
            Format::Avro => Codec::Avro(Avro::compile(text, imports)?.with_record(record)),
            Format::Protobuf => Codec::Protobuf(Protobuf::compile(text, imports, record, counting)?),
            Format::Json => Codec::Json(JsonSchema::compile(text, imports)?),
        })
    }

    /// The full name of the record or message, or the title of a JSON Schema.
    pub(super) fn record(&self) -> Option<&str> {
        match self {
            Codec::Avro(avro) => avro.record(),
            Codec::Protobuf(protobuf) => Some(protobuf.record()),
            Codec::Json(schema) => schema.title(),
        }
    }

    /// Whether the whole schema is one Avro string, or an optional one.
    pub(super) fn is_text(&self) -> bool {
        matches!(self, Codec::Avro(avro) if avro.is_text())
    }

    /// With `as_text`, the whole payload is one string. The error names the field that does not fit the schema.
    pub(super) fn encode(&self, id: u32, payload: &[u8], as_text: bool) -> Fit<Vec<u8>> {
        let document = if as_text {
            let text = std::str::from_utf8(payload).map_err(|_| Mismatch::new("is not UTF-8"))?;
            Json::String(text.into())
        } else {
            Json::parse(payload)?
        };

        let mut out = Vec::with_capacity(payload.len() + PREFIX_CAPACITY);
        out.push(MAGIC);
        out.extend(id.to_be_bytes());

        match self {
            // The payload's size sets a limit on the steps that the Avro encoder may take.
            Codec::Avro(avro) => avro.encode(&document, payload.len(), &mut out)?,
            Codec::Protobuf(protobuf) => protobuf.encode(&document, &mut out)?,
            Codec::Json(schema) => {
                schema.validate(payload)?;
                out.extend(payload);
            }
        }
        Ok(out)
    }

    /// `data` follows the schema's id.
    pub(super) fn decode(&self, data: &[u8]) -> Result<Vec<u8>, String> {
        let json = match self {
            Codec::Avro(avro) => avro.decode(data)?,
            Codec::Protobuf(protobuf) => protobuf.decode(data)?,
            Codec::Json(_) => data.into(),
        };

        // Debezium writes a JSON column as one string. The consumer gets the document inside it, without the quotes.
        if self.is_text()
            && let Ok(text) = serde_json::from_slice::<String>(&json)
            && Json::parse(text.as_bytes()).is_ok()
        {
            return Ok(text.into_bytes());
        }
        Ok(json)
    }
}

/// Confluent states every format but Avro. Old releases of Apicurio state none.
fn guess_format(text: &str) -> Format {
    match serde_json::from_str::<serde_json::Value>(text) {
        Err(_) => Format::Protobuf,
        Ok(schema) if schema.get("$schema").is_some() || schema["type"] == "object" => Format::Json,
        Ok(_) => Format::Avro,
    }
}
