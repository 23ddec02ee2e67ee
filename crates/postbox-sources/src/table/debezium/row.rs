//! The router's view of its input, which is either a row of the outbox table or the JSON content of a logical message.

use super::column::{Column, Parser};
use super::data::{Schema, Type, Value};

/// The fields that the input has.
pub(super) enum Shape<'a> {
    Table(&'a [Column]),
    Message(&'a [(String, Schema)]),
}

/// The values of one input, in the order of its [`Shape`].
pub(super) enum Row<'a> {
    /// PostgreSQL's text output.
    Table(&'a [Option<&'a [u8]>]),
    Message(&'a [(std::borrow::Cow<'a, str>, Value<'a>)]),
}

/// A field that the router reads.
pub(super) struct Field {
    pub(super) name: String,
    pub(super) schema: Schema,
    /// Reads a column's text. A message's members are already parsed, so they do not use it.
    pub(super) parser: Parser,
    index: usize,
}

impl Shape<'_> {
    /// Finds a field. Fails if its type is not supported.
    pub(super) fn find(&self, name: &str) -> Result<Option<Field>, String> {
        match self {
            Shape::Table(columns) => {
                let Some(index) = columns.iter().position(|column| column.name == name) else { return Ok(None) };
                let (parser, schema) = columns[index].describe()?;
                Ok(Some(Field { name: name.into(), schema, parser, index }))
            }
            Shape::Message(members) => {
                let Some(index) = members.iter().position(|(member, _)| member == name) else { return Ok(None) };
                let (_, schema) = &members[index];
                Ok(Some(Field { name: name.into(), schema: schema.clone(), parser: Parser::Text, index }))
            }
        }
    }

    /// Finds the field that the configuration key `key` names.
    pub(super) fn require(&self, name: &str, key: &str) -> Result<Field, String> {
        self.find(name)?.ok_or_else(|| match self {
            Shape::Table(columns) => {
                let names: Vec<&str> = columns.iter().map(|column| column.name.as_str()).collect();
                format!("the table has no column {name:?}; hint: set `{key}` to one of {}", names.join(", "))
            }
            Shape::Message(_) => {
                format!("the message has no member {name:?}, or the member is null; hint: add it, or change `{key}`")
            }
        })
    }
}

impl Field {
    /// Fails unless the field has the type `of`. The error calls that type `described`, and names the configuration
    /// `key`.
    pub(super) fn of_type(self, of: &Type, described: &str, key: &str) -> Result<Field, String> {
        if self.schema.of == *of {
            return Ok(self);
        }
        Err(format!("{:?} is not {described}, which Debezium requires; hint: change `{key}`", self.name))
    }

    /// Reads the field, and keeps a NULL even if the column has a default.
    pub(super) fn value<'a>(&self, row: &Row<'a>) -> Result<Value<'a>, String> {
        let value = match row {
            Row::Table(values) => match values.get(self.index) {
                Some(Some(output)) => self.parser.parse(output),
                Some(None) => Some(Value::Null),
                None => None,
            },
            Row::Message(members) => members.get(self.index).map(|(_, value)| value.clone()),
        };
        value.ok_or_else(|| {
            format!(
                "cannot convert column {:?}: text must be UTF-8, and a time must be in the years 1 to 9999; \
                 hint: publish a corrected event and discard this one",
                self.name
            )
        })
    }

    /// Reads the field, and replaces NULL with the column's default as Kafka Connect does.
    pub(super) fn value_or_default<'a>(&self, row: &Row<'a>) -> Result<Value<'a>, String> {
        match self.value(row)? {
            Value::Null => Ok(self.schema.default.clone()),
            value => Ok(value),
        }
    }

    /// Reads an integer field. `None` for NULL, even if the column has a default.
    pub(super) fn integer(&self, row: &Row<'_>) -> Result<Option<i64>, String> {
        match self.value(row)? {
            Value::Integer(number) => Ok(Some(number)),
            _ => Ok(None),
        }
    }
}
