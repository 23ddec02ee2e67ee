//! Parses an Avro schema. The registry has validated it, so this module checks only what the conversion relies on.

use super::time::Time;
use super::{Avro, Content, Field, Named, PRECISION_MAX, Shape, Type};
use serde_json::Value;

struct Parser<'a> {
    /// The records, enums and fixed types so far. `Type::Named` is an index into this list, which allows recursive types.
    named: Vec<Named>,
    /// The name and text of each referenced schema that has not been needed yet.
    imports: Vec<&'a (String, String)>,
}

impl Avro {
    pub(in crate::schemas) fn compile(text: &str, imports: &[(String, String)]) -> Result<Avro, String> {
        let mut parser = Parser { named: Vec::new(), imports: imports.iter().collect() };
        let root = parser.document(text)?;
        // `branch` would restrict all payloads to one branch of a root union. The schema itself does not choose one.
        Ok(Avro { root, branch: None, named: parser.named })
    }
}

fn full_name(name: &str, namespace: &str) -> String {
    if name.contains('.') || namespace.is_empty() { name.into() } else { format!("{namespace}.{name}") }
}

fn text_of<'a>(schema: &'a Value, key: &str) -> Result<&'a str, String> {
    schema[key].as_str().ok_or_else(|| format!("a type or field has no `{key}`"))
}

fn list_of<'a>(schema: &'a Value, key: &str) -> Result<&'a Vec<Value>, String> {
    schema[key].as_array().ok_or_else(|| format!("a type has no list `{key}`"))
}

/// What the bytes of a `bytes` or `fixed` type mean. As the specification demands, an invalid logical type is ignored.
fn content(kind: &str, schema: &Value) -> Content {
    match (kind, schema["logicalType"].as_str()) {
        (_, Some("decimal")) => decimal(schema).unwrap_or(Content::Raw),
        ("bytes", Some("big-decimal")) => Content::BigDecimal,
        ("fixed", Some("uuid")) if schema["size"] == 16 => Content::Uuid,
        _ => Content::Raw,
    }
}

fn decimal(schema: &Value) -> Option<Content> {
    let precision = schema["precision"].as_u64().filter(|precision| (1..=PRECISION_MAX.into()).contains(precision))?;
    let scale = schema.get("scale").map_or(Some(0), Value::as_u64).filter(|scale| *scale <= precision)?;
    Some(Content::Decimal { precision: precision as u32, scale: scale as u32 })
}

impl Parser<'_> {
    fn document(&mut self, text: &str) -> Result<Type, String> {
        let schema: Value = serde_json::from_str(text).map_err(|error| format!("it is not JSON: {error}"))?;
        self.parse(&schema, "")
    }

    fn parse(&mut self, schema: &Value, namespace: &str) -> Result<Type, String> {
        let kind = match schema {
            Value::Array(branches) => {
                return branches
                    .iter()
                    .map(|branch| self.parse(branch, namespace))
                    .collect::<Result<_, _>>()
                    .map(Type::Union);
            }
            Value::String(name) => name,
            _ if schema["type"].is_object() || schema["type"].is_array() => {
                return self.parse(&schema["type"], namespace);
            }
            _ => text_of(schema, "type")?,
        };

        let logical = schema["logicalType"].as_str().unwrap_or_default();
        Ok(match kind {
            "null" => Type::Null,
            "boolean" => Type::Boolean,
            "int" => Time::named(kind, logical).map_or(Type::Int, Type::Time),
            "long" => Time::named(kind, logical).map_or(Type::Long, Type::Time),
            "float" => Type::Float,
            "double" => Type::Double,
            "bytes" => Type::Bytes(content(kind, schema)),
            "string" if logical == "uuid" => Type::Uuid,
            "string" => Type::String,
            "array" => Type::Array(self.parse(&schema["items"], namespace)?.into()),
            "map" => Type::Map(self.parse(&schema["values"], namespace)?.into()),
            // Avro's `error` is a record. Only an object defines a type, so a bare string with such a word is a type's name.
            "record" | "error" | "enum" | "fixed" if schema.is_object() => self.define(kind, schema, namespace)?,
            name => self.find(name, namespace)?,
        })
    }

    fn define(&mut self, kind: &str, schema: &Value, outer: &str) -> Result<Type, String> {
        let name = full_name(text_of(schema, "name")?, schema["namespace"].as_str().unwrap_or(outer));
        let namespace = name.rsplit_once('.').map_or("", |(namespace, _)| namespace).to_owned();
        let index = self.named.len();

        // A placeholder registers the name first, because a record's fields may refer to the record.
        self.named.push(Named { name, shape: Shape::Enum(Vec::new()) });
        self.named[index].shape = match kind {
            "enum" => {
                let symbols = list_of(schema, "symbols")?.iter().map(|symbol| symbol.as_str().map(Into::into));
                Shape::Enum(symbols.collect::<Option<_>>().ok_or("a symbol of an enum is not a string")?)
            }
            "fixed" => {
                let size = schema["size"].as_u64().and_then(|size| u16::try_from(size).ok());
                let size = size.ok_or("a fixed type needs a `size` below 65,536")?;
                Shape::Fixed(size.into(), content(kind, schema))
            }
            _ => {
                let fields = list_of(schema, "fields")?.iter().map(|field| self.field(field, &namespace));
                Shape::Record(fields.collect::<Result<_, _>>()?)
            }
        };
        Ok(Type::Named(index))
    }

    fn field(&mut self, field: &Value, namespace: &str) -> Result<Field, String> {
        Ok(Field {
            name: text_of(field, "name")?.into(),
            kind: self.parse(&field["type"], namespace)?,
            default: field.get("default").map(Value::to_string),
        })
    }

    /// Resolves a type's name, and parses imports until one defines it. Any import may define it as a nested type.
    fn find(&mut self, name: &str, namespace: &str) -> Result<Type, String> {
        let full = full_name(name, namespace);
        loop {
            let position = |wanted: &str| self.named.iter().position(|named| named.name == wanted);
            // The second lookup finds a type that was defined without a namespace.
            if let Some(index) = position(&full).or_else(|| position(name)) {
                return Ok(Type::Named(index));
            }

            // The import with the type's name is tried first, and then the others. Each is removed before it is parsed, so
            // imports that refer to each other cannot cause a loop.
            let likely = self.imports.iter().position(|(import, _)| *import == full);
            let next = likely.or(self.imports.len().checked_sub(1));
            let next =
                next.ok_or_else(|| format!("it uses the unknown type {full}, which `references` may have to name"))?;
            let (_, text) = self.imports.remove(next);
            self.document(text)?;
        }
    }
}
