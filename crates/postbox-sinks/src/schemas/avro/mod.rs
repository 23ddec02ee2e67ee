//! Avro schemas, and the conversion between plain JSON and Avro's binary encoding.
//!
//! docs/internals/decisions/0023-schema-registry.md says why this module does not use Apache's crate.

mod decode;
mod encode;
mod schema;
#[cfg(test)]
mod tests;
mod time;

use super::json::{Fit, Json};
use time::Time;

/// The JSON member that names a value's branch of a union. No Avro field can have this name.
const BRANCH_MEMBER: &str = "-type";

/// The JSON member next to [`BRANCH_MEMBER`] that holds the value, if the branch is not a record.
const VALUE_MEMBER: &str = "-value";

/// Bounds the size of a number. Databases allow 38 to 1,000 digits.
const PRECISION_MAX: u32 = 1_000;

pub(super) struct Avro {
    root: Type,
    /// If the root is a union: the branch that every payload takes.
    branch: Option<usize>,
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
    Bytes(Content),
    String,
    Uuid,
    Time(Time),
    Array(Box<Type>),
    Map(Box<Type>),
    Union(Vec<Type>),
    /// An index into [`Avro::named`].
    Named(usize),
}

/// What the bytes of a `bytes` or `fixed` type mean.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Content {
    Raw,
    Decimal {
        precision: u32,
        scale: u32,
    },
    /// A decimal that carries its own scale.
    BigDecimal,
    Uuid,
}

struct Named {
    name: String,
    shape: Shape,
}

enum Shape {
    Record(Vec<Field>),
    Enum(Vec<String>),
    Fixed(usize, Content),
}

struct Field {
    name: String,
    kind: Type,
    /// As JSON.
    default: Option<String>,
}

impl Avro {
    /// If the root is a union, fixes its branch to `record`. A `record` that is not a branch is no error: it also names
    /// the subject, under which the registry stores the schema.
    pub(super) fn with_record(self, record: Option<&str>) -> Avro {
        let Type::Union(branches) = &self.root else { return self };
        Avro { branch: record.and_then(|record| self.branch_named(branches, record)), ..self }
    }

    fn shape(&self, kind: &Type) -> Option<&Shape> {
        if let Type::Named(index) = kind { Some(&self.named[*index].shape) } else { None }
    }

    /// The name of a union's branch in Avro's JSON encoding.
    fn name_of(&self, kind: &Type) -> &str {
        match kind {
            Type::Null => "null",
            Type::Boolean => "boolean",
            Type::Int | Type::Time(Time { is_int: true, .. }) => "int",
            Type::Long | Type::Time(_) => "long",
            Type::Float => "float",
            Type::Double => "double",
            Type::Bytes(_) => "bytes",
            Type::String | Type::Uuid => "string",
            Type::Array(_) => "array",
            Type::Map(_) => "map",
            Type::Union(_) => "union",
            Type::Named(index) => &self.named[*index].name,
        }
    }

    /// The namespace may be left out if only one branch has the name.
    fn branch_named(&self, branches: &[Type], name: &str) -> Option<usize> {
        let names = || branches.iter().map(|branch| self.name_of(branch));
        let is_short_for = |full: &str| full.rsplit('.').next() == Some(name);

        let by_short_name =
            names().position(is_short_for).filter(|first| names().rposition(is_short_for) == Some(*first));
        names().position(|full| full == name).or(by_short_name)
    }

    /// The root's full name, if it has one. The subject's name can be derived from it.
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

    /// Appends the document to `out`, or says where it violates the schema. `bytes` is the size of the document's text. It
    /// limits the search for a branch of nested unions, which could otherwise take exponential time.
    pub(super) fn encode(&self, document: &Json<'_>, bytes: usize, out: &mut Vec<u8>) -> Fit {
        let mut writer = encode::Writer::new(self, bytes, out);
        match &self.root {
            Type::Union(branches) => writer.union(branches, document, self.branch),
            // Confluent's clients write no length for such a schema.
            Type::Bytes(content) => {
                let data = writer.bytes(*content, document)?;
                out.extend(data);
                Ok(())
            }
            root => writer.write(root, document),
        }
    }

    pub(super) fn decode(&self, data: &[u8]) -> Result<Vec<u8>, String> {
        decode::read(self, data).map_err(|problem| format!("its Avro data {problem}"))
    }
}
