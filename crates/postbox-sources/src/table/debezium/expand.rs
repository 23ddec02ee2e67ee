//! Turns JSON text into a typed value, as Debezium does for expanded payloads and for logical messages.
//!
//! Debezium first infers a schema and then fills it. The two steps fail differently, and consumers can see which
//! failed, so this module keeps them apart.

use super::data::{Schema, Type, Value};
use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;
use std::collections::HashMap;

/// Bounds the recursion. This is also `serde_json`'s limit.
const DEPTH_MAX: usize = 128;

pub(super) enum Expansion {
    Object(Schema, Value<'static>),
    /// The text is not JSON, or no schema can be inferred. Debezium sends the text.
    Unchanged,
    /// The text is an empty array. Debezium sends the text without a schema.
    Schemaless,
    /// The document does not fit its inferred schema. Debezium sends the text if the converter ignores schemas, and
    /// otherwise fails.
    Mismatch,
}

/// A parsed JSON value, before its schema is known.
enum Node {
    Scalar(Type, Value<'static>),
    /// An integer beyond 64 bits. Debezium infers a double, and then fails to store the number as one.
    Huge,
    Null,
    Array(Vec<Node>),
    Object(Vec<(String, Node)>),
}

/// The document has no schema, because an array mixes types or holds only nulls.
struct NoSchema;

/// Expands a document. `name` is the name of its schema. Null members are dropped unless `keep_nulls` is set.
pub(super) fn expand(text: &str, name: Option<&str>, keep_nulls: bool) -> Result<Expansion, String> {
    // Like Jackson, ignore what follows the document.
    let raw = <&RawValue>::deserialize(&mut serde_json::Deserializer::from_str(text));
    let Ok(raw) = raw else { return Ok(Expansion::Unchanged) };
    if !text.starts_with(['{', '[']) {
        return Ok(Expansion::Unchanged);
    }

    let node = parse(raw, DEPTH_MAX).ok_or_else(|| {
        format!(
            "the JSON document is nested more than {DEPTH_MAX} levels deep, or has an invalid Unicode escape; \
             hint: publish a corrected event and discard this one"
        )
    })?;

    Ok(match infer(&node, name, keep_nulls) {
        Err(NoSchema) => Expansion::Unchanged,
        Ok(None) => Expansion::Schemaless,
        Ok(Some(schema)) => match fill(node, &schema) {
            Some(value @ Value::Struct(_)) => Expansion::Object(schema, value),
            _ => Expansion::Mismatch,
        },
    })
}

/// Parses one level at a time, because `serde_json::Value` loses the order of members and the spelling of numbers.
fn parse(raw: &RawValue, depth_left: usize) -> Option<Node> {
    let text = raw.get();
    let depth_left = depth_left.checked_sub(1)?;

    Some(match text.bytes().next()? {
        b'{' => {
            let members = serde_json::Deserializer::from_str(text).deserialize_map(Members).ok()?;
            let members = members.into_iter().map(|(name, raw)| Some((name, parse(raw, depth_left)?)));
            Node::Object(members.collect::<Option<_>>()?)
        }
        b'[' => {
            let items: Vec<&RawValue> = serde_json::from_str(text).ok()?;
            Node::Array(items.into_iter().map(|raw| parse(raw, depth_left)).collect::<Option<_>>()?)
        }
        b'"' => Node::Scalar(Type::String, Value::Text(serde_json::from_str::<String>(text).ok()?.into())),
        b'n' => Node::Null,
        b't' | b'f' => Node::Scalar(Type::Boolean, Value::Boolean(text == "true")),
        _ if text.contains(['.', 'e', 'E']) => Node::Scalar(Type::Double, Value::Double(text.parse().ok()?)),
        _ => match text.parse::<i64>() {
            Ok(number) if i32::try_from(number).is_ok() => Node::Scalar(Type::Int32, Value::Integer(number)),
            Ok(number) => Node::Scalar(Type::Int64, Value::Integer(number)),
            Err(_) => Node::Huge,
        },
    })
}

/// Reads an object's members in order. A repeated name keeps its first position and its last value.
struct Members;

impl<'de> Visitor<'de> for Members {
    type Value = Vec<(String, &'de RawValue)>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut members = Self::Value::new();
        let mut positions = HashMap::new();
        while let Some((name, raw)) = map.next_entry::<String, &RawValue>()? {
            let position = *positions.entry(name.clone()).or_insert(members.len());
            match members.get_mut(position) {
                Some(member) => member.1 = raw,
                None => members.push((name, raw)),
            }
        }
        Ok(members)
    }
}

/// Infers a node's schema. `None` means that the node is dropped from its object.
fn infer(node: &Node, name: Option<&str>, keep_nulls: bool) -> Result<Option<Schema>, NoSchema> {
    Ok(match node {
        Node::Scalar(of, _) => Some(Schema::optional(of.clone())),
        Node::Huge => Some(Schema::optional(Type::Double)),
        // A null has no type of its own, so a kept one gets the type bytes, which no other JSON value has.
        Node::Null => keep_nulls.then(|| Schema::optional(Type::Bytes)),
        Node::Array(items) if items.is_empty() => None,
        Node::Array(items) => Some(Schema::optional(Type::Array(Box::new(infer_items(items, name, keep_nulls)?)))),
        Node::Object(members) => {
            let mut fields = Vec::with_capacity(members.len());
            for (member, node) in members {
                let path = name.map_or_else(|| member.clone(), |name| format!("{name}.{member}"));
                fields.extend(infer(node, Some(&path), keep_nulls)?.map(|schema| (member.clone(), schema)));
            }
            Some(Schema { name: name.map(Into::into), ..Schema::optional(Type::Struct(fields)) })
        }
    })
}

/// The schema of an array's items. The first item that is not null decides it, and further objects add their fields.
fn infer_items(items: &[Node], name: Option<&str>, keep_nulls: bool) -> Result<Schema, NoSchema> {
    let mut present = items.iter().filter(|item| !matches!(item, Node::Null));
    let first = present.next().unwrap_or(&Node::Null);
    let name = if matches!(first, Node::Object(_)) { name } else { None };
    let mut schema = infer(first, name, keep_nulls)?.ok_or(NoSchema)?;

    for item in present {
        match (item, &schema.of) {
            (Node::Object(_), Type::Struct(_)) => {
                let other = infer(item, name, keep_nulls)?.ok_or(NoSchema)?;
                // Debezium's merge forgets that the objects are optional.
                schema.optional &= other.of == schema.of;
                merge(&mut schema, other);
            }
            (Node::Array(_), Type::Array(_)) | (Node::Huge, Type::Double) => {}
            (Node::Scalar(of, _), first) if of == first => {}
            _ => return Err(NoSchema),
        }
    }
    Ok(schema)
}

/// Adds the fields of another object in the same array.
///
/// If nested objects differ, Debezium keeps the fields of an arbitrary one and drops the rest. This keeps them all.
fn merge(into: &mut Schema, other: Schema) {
    match (&mut into.of, other.of) {
        (Type::Struct(fields), Type::Struct(others)) => {
            for (name, other) in others {
                match fields.iter_mut().find(|(known, _)| *known == name) {
                    // Only a null has the type bytes.
                    Some((_, schema)) if schema.of == Type::Bytes => *schema = other,
                    Some((_, schema)) => merge(schema, other),
                    None => fields.push((name, other)),
                }
            }
        }
        (Type::Array(items), Type::Array(others)) => merge(items, *others),
        _ => {}
    }
}

/// Converts a node to a value of `schema`, or returns `None` if the node does not fit.
fn fill(node: Node, schema: &Schema) -> Option<Value<'static>> {
    match (node, &schema.of) {
        (Node::Null, _) => schema.optional.then_some(Value::Null),
        (Node::Scalar(of, value), expected) => (of == *expected).then_some(value),
        (Node::Array(items), Type::Array(schema)) => {
            items.into_iter().map(|item| fill(item, schema)).collect::<Option<_>>().map(Value::Array)
        }
        (Node::Object(members), Type::Struct(fields)) => {
            let mut members: HashMap<String, Node> = members.into_iter().collect();
            let member = |(name, schema): &(String, Schema)| {
                Some((name.clone().into(), fill(members.remove(name).unwrap_or(Node::Null), schema)?))
            };
            fields.iter().map(member).collect::<Option<_>>().map(Value::Struct)
        }
        _ => None,
    }
}
