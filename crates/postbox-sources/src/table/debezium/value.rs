//! Builds a record's value: the payload, optionally expanded, and optionally in an envelope with further fields.

use super::DebeziumOptions;
use super::converter::{Encoder, Serializer};
use super::data::{Schema, Type, Value};
use super::expand::{Expansion, expand};
use super::row::{Field, Row, Shape};
use std::borrow::Cow;

/// How the values of one table's records are built.
pub(super) struct ValueRule {
    payload: Field,
    serializer: Serializer,
    /// Prepared for the payload as it is stored. `None` with an envelope, whose schema depends on the row.
    encoder: Option<Encoder>,
    envelope: Option<Envelope>,
    /// Whether a payload of JSON text is parsed, so that the value is an object instead of a string.
    expands: bool,
    keeps_nulls: bool,
    tombstone_on_empty: bool,
}

/// An object around the payload, for the additional fields with the placement `envelope`.
pub(super) struct Envelope {
    /// The members after `payload`, with their aliases.
    pub(super) members: Vec<(String, Field)>,
    /// The column for the version of the envelope's schema.
    pub(super) version: Option<Field>,
    pub(super) name: EnvelopeName,
}

/// The text before and after the routing value in the name of the envelope's schema.
pub(super) struct EnvelopeName {
    pub(super) prefix: String,
    pub(super) suffix: &'static str,
}

impl ValueRule {
    pub(super) fn new(
        options: &DebeziumOptions,
        shape: &Shape<'_>,
        envelope: Option<Envelope>,
    ) -> Result<ValueRule, String> {
        let payload = shape.require(options.fields().payload, "payload_column")?;
        let serializer = options.value_serializer()?;
        let encoder = serializer.encoder(&payload.name, Some(&payload.schema))?;

        // Refuses a member that cannot be serialized now, instead of at each row.
        if let Some(envelope) = &envelope {
            let serializer = serializer.for_envelope();
            for field in envelope.members.iter().map(|(_, field)| field).chain([&payload]) {
                serializer.encoder(&field.name, Some(&field.schema))?;
            }
        }

        Ok(ValueRule {
            payload,
            serializer,
            encoder: envelope.is_none().then_some(encoder),
            envelope,
            expands: options.expand_json_payload,
            keeps_nulls: options.keep_payload_nulls,
            tombstone_on_empty: options.tombstone_on_empty_payload,
        })
    }

    /// Returns the serialized value, or `None` for a tombstone.
    /// `route` is the value of the routing column, which is part of the name of an envelope's schema.
    pub(super) fn value(&self, row: &Row<'_>, route: &str) -> Result<Option<Vec<u8>>, String> {
        let name = &self.payload.name;
        let payload = self.payload.value_or_default(row)?;
        if self.tombstone_on_empty && is_empty(&payload) {
            return Ok(None);
        }

        let expansion = match &payload {
            Value::Text(text) if self.expands => expand(text, Some(name), self.keeps_nulls)?,
            _ => Expansion::Unchanged,
        };
        if let (Expansion::Unchanged, Some(encoder)) = (&expansion, &self.encoder) {
            return Ok(encoder.encode(payload).map(Cow::into_owned));
        }

        // `Schemaless` is an empty array, and `Mismatch` a document that does not fit the schema inferred from it.
        // Where Debezium accepts those at all, it sends the original text without a schema.
        let (schema, value) = match (expansion, &self.envelope) {
            (Expansion::Object(schema, value), None) => (Some(schema), value),
            (Expansion::Object(schema, value), Some(envelope)) => envelope.wrap(schema, value, row, route)?,
            (Expansion::Unchanged, Some(envelope)) => {
                envelope.wrap(self.payload.schema.clone(), payload, row, route)?
            }
            (Expansion::Schemaless, None) => (None, payload),
            (Expansion::Mismatch, None) if self.serializer.ignores_schemas() => (None, payload),
            _ => {
                return Err(format!(
                    "cannot expand {name:?}, and neither can Debezium: it is an array, has an integer beyond 64 bits, \
                     or has an array of objects that do not fit one schema; \
                     hint: publish a corrected event and discard this one"
                ));
            }
        };
        Ok(self.serializer.encoder(name, schema.as_ref())?.encode(value).map(Cow::into_owned))
    }
}

/// Whether a payload is NULL, or blank in the sense of Java's `trim`.
fn is_empty(payload: &Value<'_>) -> bool {
    match payload {
        Value::Text(text) => text.bytes().all(|byte| byte <= b' '),
        other => *other == Value::Null,
    }
}

impl Envelope {
    /// The envelope's schema and value for one row.
    fn wrap<'a>(
        &'a self,
        schema: Schema,
        payload: Value<'a>,
        row: &Row<'a>,
        route: &str,
    ) -> Result<(Option<Schema>, Value<'a>), String> {
        let mut fields = vec![("payload".into(), schema)];
        let mut members = vec![("payload".into(), payload)];
        for (alias, field) in &self.members {
            fields.push((alias.clone(), field.schema.clone()));
            members.push((alias.into(), field.value_or_default(row)?));
        }

        let EnvelopeName { prefix, suffix } = &self.name;
        let schema = Schema {
            optional: false,
            name: Some(format!("{prefix}{route}{suffix}")),
            version: self.version.as_ref().map(|field| field.integer(row)).transpose()?.flatten(),
            ..Schema::optional(Type::Struct(fields))
        };
        Ok((Some(schema), Value::Struct(members)))
    }
}
