//! Writes plain JSON as Avro, by walking the schema and the payload together. `union` chooses the branches of unions.

mod union;

use super::decode::split_big_decimal;
use super::{Avro, Content, Field, PRECISION_MAX, Shape, Type};
use crate::schemas::json::{DEPTH_MAX, Fit, Json, Mismatch};
use crate::schemas::number::{NON_FINITE, float, integer, put_zigzag, real, unscaled, written_scale};
use num_bigint::BigInt;
use std::borrow::Cow;

/// Nested unions of similar records can take exponential time. A payload may take this many steps per byte.
const STEPS_PER_BYTE: usize = 200;

/// Added to a payload's size for that limit, because a small payload can expand into many defaults.
const ALLOWANCE_BYTES: usize = 1_000;

type Members<'a> = [(Cow<'a, str>, Json<'a>)];

pub(super) struct Writer<'a> {
    avro: &'a Avro,
    out: &'a mut Vec<u8>,
    steps_left: usize,
    /// How many defaults are being written. A default has Avro's own JSON form, in which bytes are Latin-1 text.
    default_depth: usize,
    /// A value fits several branches of a union. An enclosing union must then fail too, instead of taking another branch.
    is_ambiguous: bool,
}

impl<'a> Writer<'a> {
    pub(super) fn new(avro: &'a Avro, bytes: usize, out: &'a mut Vec<u8>) -> Writer<'a> {
        Writer {
            avro,
            out,
            steps_left: STEPS_PER_BYTE * (bytes + ALLOWANCE_BYTES),
            default_depth: 0,
            is_ambiguous: false,
        }
    }

    /// Appends the value's encoding. `Fit` is a result whose error says where the value does not match the schema.
    pub(super) fn write(&mut self, kind: &Type, value: &Json<'_>) -> Fit {
        let exhausted = || Mismatch::new("fits too many branches of nested unions to choose one");
        self.steps_left = self.steps_left.checked_sub(1).ok_or_else(exhausted)?;

        match (kind, value) {
            // `None` means that the option `record` has not chosen a branch here, so the value decides.
            (Type::Union(branches), _) => self.union(branches, value, None)?,
            _ if !self.may_fit(kind, value) => return Err(Mismatch::expected(self.describe(kind), value)),
            (Type::Boolean, Json::Bool(flag)) => self.out.push(u8::from(*flag)),
            (Type::Int, Json::Number(text)) => put_zigzag(self.out, integer::<i32>(text)?.into()),
            (Type::Time(time), Json::Number(text)) if time.is_int => put_zigzag(self.out, integer::<i32>(text)?.into()),
            (Type::Long | Type::Time(_), Json::Number(text)) => put_zigzag(self.out, integer(text)?),
            (Type::Time(time), Json::String(text)) => put_zigzag(self.out, time.parse(text)?),
            // A default may be rounded, while `float` refuses to lose a digit. `real` also accepts "NaN" and the infinities.
            (Type::Float, Json::Number(text)) if self.default_depth > 0 => {
                self.out.extend((float::<f64>(text)? as f32).to_le_bytes())
            }
            (Type::Float, Json::Number(text)) => self.out.extend(float::<f32>(text)?.to_le_bytes()),
            (Type::Double, Json::Number(text)) => self.out.extend(float::<f64>(text)?.to_le_bytes()),
            (Type::Float, Json::String(text)) => self.out.extend(real::<f32>(text)?.to_le_bytes()),
            (Type::Double, Json::String(text)) => self.out.extend(real::<f64>(text)?.to_le_bytes()),
            // Only the payload's UUIDs are validated. A default is written as the schema has it.
            (Type::Uuid, Json::String(text)) if self.default_depth == 0 && hyphenated_uuid(text).is_none() => {
                return Err(Mismatch::new("is not a UUID"));
            }
            (Type::String | Type::Uuid, Json::String(text)) => self.length_prefixed(text.as_bytes()),
            (Type::Bytes(content), _) => {
                let bytes = self.bytes(*content, value)?;
                self.length_prefixed(&bytes);
            }
            (Type::Array(item), Json::Array(items)) => {
                self.block(items.iter().enumerate(), |writer, (n, value)| {
                    writer.write(item, value).map_err(|e| e.in_item(n))
                })?;
            }
            (Type::Map(item), Json::Object(members)) => self.block(members.iter(), |writer, (name, value)| {
                writer.length_prefixed(name.as_bytes());
                writer.write(item, value).map_err(|mismatch| mismatch.in_field(name))
            })?,
            (Type::Named(index), _) => self.named(&self.avro.named[*index].shape, value)?,
            (Type::Null, Json::Null) => {}
            _ => return Err(Mismatch::expected(self.describe(kind), value)),
        }
        Ok(())
    }

    fn named(&mut self, shape: &Shape, value: &Json<'_>) -> Fit {
        match (shape, value) {
            (Shape::Record(fields), Json::Object(members)) => self.record(fields, members)?,
            (Shape::Enum(symbols), Json::String(text)) => {
                let index = symbols.iter().position(|symbol| symbol == text);
                let index = index.ok_or_else(|| Mismatch::new("is not a symbol of the enum"))?;
                put_zigzag(self.out, index as i64);
            }
            (Shape::Fixed(size, content), _) => {
                let bytes = self.bytes(*content, value)?;
                let is_decimal = matches!(content, Content::Decimal { .. });
                let padding = size.checked_sub(bytes.len()).filter(|padding| *padding == 0 || is_decimal);
                let padding = padding.ok_or_else(|| Mismatch::new(format!("does not have {size} bytes")))?;

                // A decimal is in two's complement, so its padding repeats the sign bit.
                let sign = if bytes.first().is_some_and(|first| *first >= 0x80) { 0xff } else { 0 };
                self.out.extend(std::iter::repeat_n(sign, padding).chain(bytes));
            }
            _ => return Err(Mismatch::new("has the wrong type")),
        }
        Ok(())
    }

    fn record(&mut self, fields: &[Field], members: &Members<'_>) -> Fit {
        // Most payloads list their fields in the schema's order, so each search tries the same position first.
        let is_known = |n: usize, name: &str| {
            fields.get(n).is_some_and(|field| field.name == name) || fields.iter().any(|field| field.name == name)
        };
        for (n, (name, _)) in members.iter().enumerate() {
            if !is_known(n, name) {
                return Err(Mismatch::new("is not in the schema").in_field(name));
            }
        }

        for (n, field) in fields.iter().enumerate() {
            let member = members.get(n).into_iter().chain(members).find(|(name, _)| *name == field.name);
            let written = match (member, &field.default) {
                (Some((_, value)), _) => self.write(&field.kind, value),
                (None, Some(default)) => self.default(&field.kind, default),
                // A nullable field may be omitted even if it has no default.
                (None, None) => self.write(&field.kind, &Json::Null).map_err(|_| Mismatch::new("is missing")),
            };
            written.map_err(|mismatch| mismatch.in_field(&field.name))?;
        }
        Ok(())
    }

    fn default(&mut self, kind: &Type, default: &str) -> Fit {
        let invalid = || Mismatch::new("is missing, and its default does not fit the schema");
        // The default of a recursive record can need itself, which would overflow the stack.
        if self.default_depth == DEPTH_MAX {
            return Err(invalid());
        }

        self.default_depth += 1;
        let written = Json::parse(default.as_bytes()).and_then(|value| self.write(kind, &value));
        self.default_depth -= 1;
        written.map_err(|_| invalid())
    }

    /// The content of a `bytes` or `fixed` value, without a length or padding. `content` is its logical type.
    pub(super) fn bytes(&self, content: Content, value: &Json<'_>) -> Fit<Vec<u8>> {
        let text = match value {
            Json::String(text) if self.default_depth > 0 => {
                return text
                    .chars()
                    .map(u8::try_from)
                    .collect::<Result<_, _>>()
                    .map_err(|_| Mismatch::new("is not Latin-1"));
            }
            Json::Number(text) => *text,
            other => other.as_str().unwrap_or_default(),
        };

        match content {
            Content::Raw => value.base64(),
            Content::Uuid => match hyphenated_uuid(text) {
                Some(uuid) => Ok(uuid.as_bytes().into()),
                None => {
                    value.base64().ok().filter(|bytes| bytes.len() == 16).ok_or_else(|| Mismatch::new("is not a UUID"))
                }
            },
            Content::Decimal { precision, scale } => decimal(text, scale, precision),
            // The application may also supply Avro's binary form of the number, in base64.
            Content::BigDecimal => big_decimal(text).or_else(|mismatch| {
                value.base64().ok().filter(|bytes| split_big_decimal(bytes).is_some()).ok_or(mismatch)
            }),
        }
    }

    fn length_prefixed(&mut self, bytes: &[u8]) {
        put_zigzag(self.out, bytes.len() as i64);
        self.out.extend(bytes);
    }

    /// Writes the items of an array or a map as one block. A count of 0 ends the blocks, so an empty array is only that.
    fn block<T>(&mut self, items: impl ExactSizeIterator<Item = T>, write: impl Fn(&mut Self, T) -> Fit) -> Fit {
        if items.len() > 0 {
            put_zigzag(self.out, items.len() as i64);
        }
        for item in items {
            write(self, item)?;
        }
        self.out.push(0);
        Ok(())
    }

    /// Whether the type takes this kind of JSON value at all.
    fn may_fit(&self, kind: &Type, value: &Json<'_>) -> bool {
        let shape = self.avro.shape(kind);
        match value {
            Json::Null => *kind == Type::Null,
            Json::Bool(_) => *kind == Type::Boolean,
            Json::Number(_) => {
                let is_numeric = matches!(kind, Type::Int | Type::Long | Type::Float | Type::Double | Type::Time(_));
                let is_decimal = matches!(kind, Type::Bytes(Content::Decimal { .. } | Content::BigDecimal));
                let is_fixed_decimal = matches!(shape, Some(Shape::Fixed(_, Content::Decimal { .. })));
                is_numeric || is_decimal || is_fixed_decimal
            }
            Json::String(text) if matches!(kind, Type::Float | Type::Double) => NON_FINITE.contains(&&**text),
            Json::String(_) => {
                matches!(kind, Type::String | Type::Uuid | Type::Time(_) | Type::Bytes(_))
                    || matches!(shape, Some(Shape::Enum(_) | Shape::Fixed(..)))
            }
            Json::Array(_) => matches!(kind, Type::Array(_)),
            Json::Object(_) => matches!(kind, Type::Map(_)) || matches!(shape, Some(Shape::Record(_))),
        }
    }

    fn describe(&self, kind: &Type) -> &'static str {
        match kind {
            Type::Null => "null",
            Type::Boolean => "a boolean",
            Type::Int | Type::Long => "a whole number",
            Type::Float | Type::Double | Type::Bytes(Content::Decimal { .. } | Content::BigDecimal) => "a number",
            Type::Bytes(_) => "a base64 string",
            Type::String | Type::Uuid => "a string",
            Type::Time(_) => "a date or time",
            Type::Array(_) => "an array",
            Type::Map(_) => "an object",
            Type::Union(_) => "a branch of the union",
            Type::Named(index) => match self.avro.named[*index].shape {
                Shape::Record(_) => "an object",
                Shape::Enum(_) => "a symbol of the enum",
                Shape::Fixed(_, Content::Decimal { .. }) => "a number",
                Shape::Fixed(_, Content::Uuid) => "a UUID",
                Shape::Fixed(..) => "a base64 string",
            },
        }
    }
}

fn hyphenated_uuid(text: &str) -> Option<uuid::Uuid> {
    uuid::Uuid::try_parse(text).ok().filter(|_| text.len() == uuid::fmt::Hyphenated::LENGTH)
}

fn decimal(text: &str, scale: u32, precision: u32) -> Fit<Vec<u8>> {
    let number: BigInt = unscaled(text, scale, precision)?.parse().expect("the text is an integer");
    Ok(number.to_signed_bytes_be())
}

/// The unscaled number as `bytes`, and the scale as `int`.
fn big_decimal(text: &str) -> Fit<Vec<u8>> {
    // The cap can drop only trailing zeros, because `decimal` refuses to round.
    let scale = written_scale(text).min(PRECISION_MAX);
    let number = decimal(text, scale, PRECISION_MAX)?;

    let mut out = Vec::new();
    put_zigzag(&mut out, number.len() as i64);
    out.extend(number);
    put_zigzag(&mut out, scale.into());
    Ok(out)
}
