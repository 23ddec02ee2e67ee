//! Turns an outbox row into a record, as Debezium's `EventRouter` transform does.

use super::converter::Encoder;
use super::data::{Schema, Type, Value};
use super::expand::{Expansion, expand};
use super::options::Placement;
use super::row::{Field, Row, Shape};
use super::topic::TopicRule;
use super::value::{Envelope, EnvelopeName, ValueRule};
use super::{Column, DebeziumOptions, column::Parser};
use postbox_engine::Verbatim;

/// Room for a header with a short name and a UUID.
const HEADER_BYTES: usize = 64;

/// Routes the rows of one table. It must be rebuilt when the table's columns change.
pub(crate) struct Router {
    /// The field whose value selects the topic.
    route_by: Field,
    topic: TopicRule,
    key: Field,
    key_encoder: Encoder,
    value: ValueRule,
    /// `id` and then the additional headers.
    headers: Vec<Header>,
    partition: Option<Field>,
    /// The field, and how many of its units make a millisecond.
    timestamp: Option<(Field, i64)>,
}

/// A field that becomes a header of each record.
struct Header {
    name: String,
    field: Field,
    encoder: Encoder,
}

/// A record.
pub(crate) struct Routed {
    pub(crate) topic: String,
    /// `None` is a tombstone.
    pub(crate) value: Option<Vec<u8>>,
    /// The key, partition, timestamp and headers, as an encoded `Verbatim`: the engine's form for the parts of a record
    /// that the source dictates.
    pub(crate) verbatim: Vec<u8>,
}

impl Router {
    /// Fails if a configured column is missing, or has a type that postbox does not reproduce.
    pub(crate) fn new(
        options: &DebeziumOptions,
        schema: &str,
        table: &str,
        columns: &[Column],
    ) -> Result<Router, String> {
        // An envelope is an object around the payload, for additional fields. Its schema is named
        // `PREFIX.SCHEMA.TABLE.ROUTE.Value`, where `ROUTE` is the value of the routing column.
        let prefix = options.topic_prefix.as_deref().unwrap_or_default();
        let envelope_name = EnvelopeName { prefix: format!("{prefix}.{schema}.{table}."), suffix: ".Value" };
        Router::for_shape(options, &Shape::Table(columns), envelope_name)
    }

    /// Routes a row, given as PostgreSQL's text output in column order (DateStyle ISO, TimeZone UTC, bytea as hex).
    pub(crate) fn route(&self, values: &[Option<&[u8]>]) -> Result<Routed, String> {
        self.route_row(&Row::Table(values))
    }

    /// Routes a logical message whose content is a JSON object, as Debezium does after its transform
    /// `DecodeLogicalDecodingMessageContent`.
    pub(crate) fn route_message(options: &DebeziumOptions, prefix: &str, content: &[u8]) -> Result<Routed, String> {
        match expand(&String::from_utf8_lossy(content), None, options.keep_message_nulls)? {
            Expansion::Object(Schema { of: Type::Struct(fields), .. }, Value::Struct(members)) => {
                let envelope_name = EnvelopeName { prefix: String::new(), suffix: "" };
                let router = Router::for_shape(options, &Shape::Message(&fields), envelope_name)?;
                router.route_row(&Row::Message(&members))
            }
            _ => Err(format!(
                "a logical message with the prefix {prefix:?} is not a JSON object that Debezium can decode; \
                 hint: emit an object whose arrays each hold one type, and discard this event"
            )),
        }
    }

    /// Finds each configured field in the input, and prepares its encoder.
    fn for_shape(options: &DebeziumOptions, shape: &Shape<'_>, envelope_name: EnvelopeName) -> Result<Router, String> {
        let names = options.fields();
        let header_serializer = options.header_serializer()?;
        let header = |name: &str, field: Field| {
            let encoder = header_serializer.encoder(&field.name, Some(&field.schema))?;
            Ok::<_, String>(Header { name: name.to_owned(), field, encoder })
        };

        let mut headers = vec![header("id", shape.require(names.id, "id_column")?)?];
        let mut members = Vec::new();
        let mut partition = None;
        let additional = options.additional()?;
        for entry in &additional {
            if options.ignore_missing_fields && shape.find(entry.column)?.is_none() {
                continue;
            }
            let field = shape.require(entry.column, "additional_fields")?;
            match entry.placement {
                Placement::Header => headers.push(header(entry.alias, field)?),
                Placement::Envelope => members.push((entry.alias.to_owned(), field)),
                Placement::Partition => {
                    partition = Some(field.of_type(&Type::Int32, "integer", "additional_fields")?)
                }
            }
        }

        // The envelope exists even if all its additional columns are missing.
        let envelope = if additional.iter().any(|entry| entry.placement == Placement::Envelope) {
            let key = "schema_version_column";
            let version = |name: &String| shape.require(name, key)?.of_type(&Type::Int32, "integer", key);
            let version = options.schema_version_column.as_ref().map(version).transpose()?;
            Some(Envelope { members, version, name: envelope_name })
        } else {
            None
        };

        let key = shape.require(names.key, "key_column")?;
        let key_encoder = options.key_serializer()?.encoder(&key.name, Some(&key.schema))?;
        let route_by = shape.require(names.route_by, "route_by_column")?;
        Ok(Router {
            route_by: route_by.of_type(&Type::String, "text", "route_by_column")?,
            topic: TopicRule::new(&options.topic_regex, &options.topic_replacement)?,
            key,
            key_encoder,
            value: ValueRule::new(options, shape, envelope)?,
            headers,
            partition,
            timestamp: options.timestamp_column.as_ref().map(|name| timestamp_field(shape, name)).transpose()?,
        })
    }

    fn route_row(&self, row: &Row<'_>) -> Result<Routed, String> {
        let Value::Text(route) = self.route_by.value(row)? else {
            return Err(format!(
                "{:?} is NULL, so the event has no topic; hint: publish a corrected event and discard this one",
                self.route_by.name
            ));
        };

        let partition = match &self.partition {
            Some(field) => not_negative(field, row, "partition")?,
            None => None,
        };
        let timestamp_ms = match &self.timestamp {
            Some((field, units_per_ms)) => not_negative(field, row, "timestamp")?.map(|units| units / units_per_ms),
            None => None,
        };

        let key = self.key_encoder.encode(self.key.value_or_default(row)?);
        let mut verbatim = Verbatim::new(key.as_deref())
            .with_partition(partition.and_then(|partition| partition.try_into().ok()))
            .with_timestamp_ms(timestamp_ms)
            .encoder(HEADER_BYTES * self.headers.len());
        for Header { name, field, encoder } in &self.headers {
            verbatim.header(name, encoder.encode(field.value_or_default(row)?).as_deref());
        }

        Ok(Routed {
            topic: self.topic.topic(&route),
            value: self.value.value(row, &route)?,
            verbatim: verbatim.finish(),
        })
    }
}

/// The field, and how many of its units make a millisecond.
fn timestamp_field(shape: &Shape<'_>, name: &str) -> Result<(Field, i64), String> {
    let field = shape.require(name, "timestamp_column")?;
    match field.parser {
        Parser::Timestamp { micros_per_unit } => Ok((field, 1_000 / micros_per_unit)),
        _ => Err(format!(
            "{name:?} is not a timestamp without time zone, which Debezium requires; hint: change `timestamp_column`"
        )),
    }
}

/// Reads an integer field. `purpose` names it in the error.
fn not_negative(field: &Field, row: &Row<'_>, purpose: &str) -> Result<Option<i64>, String> {
    match field.integer(row)? {
        Some(..0) => Err(format!(
            "{:?} gives a negative {purpose}, which Kafka does not allow; \
             hint: publish a corrected event and discard this one",
            field.name
        )),
        other => Ok(other),
    }
}
