//! Avro schemas, and the conversion between plain JSON and Avro's binary encoding.
//!
//! docs/decisions/0023-schema-registry.md says why this module does not use Apache's crate.

mod decode;
mod encode;
mod schema;
#[cfg(test)]
mod tests;
mod time;

use super::json::{Fit, Json};
use time::Time;

pub(super) struct Avro {
    root: Type,
    /// Records, enums and fixed types, which may be recursive.
    named: Vec<Named>,
}

#[derive(Debug, PartialEq)]
enum Type {
    Null,
    Boolean,
    Int,
    Long,
    Float,
    Double,
    Bytes(Option<Decimal>),
    String,
    Uuid,
    Time(Time),
    Array(Box<Type>),
    Map(Box<Type>),
    Union(Vec<Type>),
    /// An index into [`Avro::named`].
    Named(usize),
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Decimal {
    precision: u32,
    scale: u32,
}

struct Named {
    name: String,
    shape: Shape,
}

enum Shape {
    Record(Vec<Field>),
    Enum(Vec<String>),
    Fixed(usize, Option<Decimal>),
}

struct Field {
    name: String,
    kind: Type,
    /// As JSON.
    default: Option<String>,
}

impl Avro {
    pub(super) fn record(&self) -> Option<&str> {
        if let Type::Named(index) = self.root { Some(&self.named[index].name) } else { None }
    }

    /// Whether the schema is a string, or an optional one.
    pub(super) fn is_text(&self) -> bool {
        match &self.root {
            Type::Union(branches) => {
                branches.len() == 2 && branches.contains(&Type::Null) && branches.contains(&Type::String)
            }
            root => *root == Type::String,
        }
    }

    /// `bytes` is the size of the document's text.
    pub(super) fn encode(&self, document: &Json<'_>, bytes: usize, out: &mut Vec<u8>) -> Fit {
        encode::Writer::new(self, bytes, out).write(&self.root, document)
    }

    pub(super) fn decode(&self, data: &[u8]) -> Result<Vec<u8>, String> {
        decode::read(self, data).map_err(|problem| format!("its Avro data {problem}"))
    }
}
