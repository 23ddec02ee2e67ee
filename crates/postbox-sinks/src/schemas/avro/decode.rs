//! Reads Avro as plain JSON, in the forms that `encode` accepts.

use super::{Avro, BRANCH_MEMBER, Content, Field, PRECISION_MAX, Shape, Type};
use crate::schemas::json::DEPTH_MAX;
use crate::schemas::number::take_zigzag;
use base64::prelude::{BASE64_STANDARD, Engine};
use num_bigint::{BigInt, Sign};
use serde::Serialize;

/// Bounds the JSON, because a few bytes of Avro can describe billions of nulls.
const OUTPUT_BYTES_MAX: usize = 64 << 20;

/// Enough for the largest precision. Formatting takes quadratic time.
const DECIMAL_BYTES_MAX: usize = 512;

const MISMATCH: &str = "does not match the schema";

type Read<T = ()> = Result<T, &'static str>;

struct Reader<'a> {
    avro: &'a Avro,
    input: &'a [u8],
    out: Vec<u8>,
}

pub(super) fn read(avro: &Avro, data: &[u8]) -> Read<Vec<u8>> {
    let mut reader = Reader { avro, input: data, out: Vec::with_capacity(data.len() * 2) };
    match &avro.root {
        // Confluent's clients write no length for such a schema.
        Type::Bytes(content) => {
            let bytes = reader.take(data.len())?;
            reader.bytes(bytes, *content)?;
        }
        root => reader.value(root, 0)?,
    }

    if reader.input.is_empty() { Ok(reader.out) } else { Err("has bytes after its end") }
}

/// The unscaled number and the scale.
pub(super) fn split_big_decimal(mut bytes: &[u8]) -> Option<(&[u8], i32)> {
    let size = usize::try_from(take_zigzag(&mut bytes)?).ok()?;
    let number = bytes.split_off(..size)?;
    let scale = take_zigzag(&mut bytes)?.try_into().ok()?;
    bytes.is_empty().then_some((number, scale))
}

impl<'a> Reader<'a> {
    fn value(&mut self, kind: &Type, depth: usize) -> Read {
        if depth > DEPTH_MAX || self.out.len() > OUTPUT_BYTES_MAX {
            return Err("is nested too deeply, or too large as JSON");
        }

        match kind {
            Type::Null => self.write_json(&()),
            Type::Boolean => match self.take(1)? {
                [flag @ (0 | 1)] => self.write_json(&(*flag == 1)),
                _ => return Err(MISMATCH),
            },
            Type::Int | Type::Long => {
                let number = self.long()?;
                self.write_json(&number);
            }
            Type::Time(time) => {
                let number = self.long()?;
                match time.format(number) {
                    Some(text) => self.write_json(&text),
                    // A value without a text form stays a number, which `encode` accepts too.
                    None => self.write_json(&number),
                }
            }
            Type::Float => {
                let number = f32::from_le_bytes(self.array()?);
                self.float(number);
            }
            Type::Double => {
                let number = f64::from_le_bytes(self.array()?);
                self.float(number);
            }
            Type::Bytes(content) => {
                let bytes = self.length_prefixed()?;
                self.bytes(bytes, *content)?;
            }
            Type::String | Type::Uuid => self.string()?,
            Type::Array(item) => self.blocks(*b"[]", |reader| reader.value(item, depth + 1))?,
            Type::Map(item) => self.blocks(*b"{}", |reader| {
                reader.string()?;
                reader.out.push(b':');
                reader.value(item, depth + 1)
            })?,
            Type::Union(branches) => self.union(branches, depth)?,
            Type::Named(index) => self.named(&self.avro.named[*index].shape, depth)?,
        }
        Ok(())
    }

    fn named(&mut self, shape: &Shape, depth: usize) -> Read {
        match shape {
            Shape::Enum(symbols) => {
                let symbol = self.one_of(symbols)?;
                self.write_json(symbol);
                Ok(())
            }
            Shape::Fixed(size, content) => {
                let bytes = self.take(*size)?;
                self.bytes(bytes, *content)
            }
            Shape::Record(fields) => self.record(fields, None, depth),
        }
    }

    /// Adds a record's name to its JSON if another branch could give the same JSON: a record with the same field names, or
    /// any map. `encode` chooses the branch by that member, `BRANCH_MEMBER`.
    fn union(&mut self, branches: &[Type], depth: usize) -> Read {
        let avro = self.avro;
        let branch = self.one_of(branches)?;
        let Some(Shape::Record(fields)) = avro.shape(branch) else { return self.value(branch, depth) };

        let is_shared = |other: &Field| fields.iter().any(|field| field.name == other.name);
        let looks_alike = |other: &Type| match avro.shape(other) {
            Some(Shape::Record(others)) => {
                other != branch && others.len() == fields.len() && others.iter().all(is_shared)
            }
            _ => matches!(other, Type::Map(_)),
        };
        let is_ambiguous = branches.iter().any(looks_alike);

        let name = is_ambiguous.then(|| avro.name_of(branch));
        self.record(fields, name, depth)
    }

    fn record(&mut self, fields: &[Field], name: Option<&str>, depth: usize) -> Read {
        self.out.push(b'{');
        if let Some(name) = name {
            self.write_json(BRANCH_MEMBER);
            self.out.push(b':');
            self.write_json(name);
        }

        for (n, field) in fields.iter().enumerate() {
            if n > 0 || name.is_some() {
                self.out.push(b',');
            }
            self.write_json(&field.name);
            self.out.push(b':');
            self.value(&field.kind, depth + 1)?;
        }
        self.out.push(b'}');
        Ok(())
    }

    /// Reads an array or a map. Avro stores their items in blocks, and each block starts with its count.
    fn blocks(&mut self, [open, close]: [u8; 2], item: impl Fn(&mut Self) -> Read) -> Read {
        self.out.push(open);
        let start = self.out.len();
        loop {
            let count = self.long()?;
            if count == 0 {
                break;
            }
            if count < 0 {
                // The block's size in bytes follows a negative count.
                self.long()?;
            }

            for _ in 0..count.unsigned_abs() {
                if self.out.len() > start {
                    self.out.push(b',');
                }
                item(self)?;
            }
        }
        self.out.push(close);
        Ok(())
    }

    fn bytes(&mut self, bytes: &[u8], content: Content) -> Read {
        match content {
            Content::Raw => self.write_json(&BASE64_STANDARD.encode(bytes)),
            Content::Uuid => self.write_json(&uuid::Uuid::from_slice(bytes).map_err(|_| MISMATCH)?.to_string()),
            Content::Decimal { scale, .. } => self.decimal(bytes, scale as usize)?,
            Content::BigDecimal => {
                let (number, scale) = split_big_decimal(bytes).ok_or(MISMATCH)?;
                if (0..=PRECISION_MAX as i32).contains(&scale) {
                    return self.decimal(number, scale as usize);
                }
                // The message supplies the scale. A negative or huge one becomes an exponent instead of a run of zeros.
                self.decimal(number, 0)?;
                self.out.extend(format!("e{}", -i64::from(scale)).bytes());
            }
        }
        Ok(())
    }

    fn decimal(&mut self, bytes: &[u8], scale: usize) -> Read {
        if bytes.len() > DECIMAL_BYTES_MAX {
            return Err(MISMATCH);
        }

        let number = BigInt::from_signed_bytes_be(bytes);
        // The padding leaves a digit before the point: 5 with a scale of 2 becomes 0.05.
        let mut digits = format!("{:0>width$}", number.magnitude().to_string(), width = scale + 1);
        if scale > 0 {
            digits.insert(digits.len() - scale, '.');
        }

        if number.sign() == Sign::Minus {
            self.out.push(b'-');
        }
        self.out.extend(digits.bytes());
        Ok(())
    }

    /// Writes NaN and the infinities as strings, because JSON has no such numbers.
    fn float<T: Copy + Into<f64> + Serialize>(&mut self, number: T) {
        match number.into() {
            f64::INFINITY => self.write_json("Infinity"),
            f64::NEG_INFINITY => self.write_json("-Infinity"),
            wide if wide.is_nan() => self.write_json("NaN"),
            _ => self.write_json(&number),
        }
    }

    fn string(&mut self) -> Read {
        let text = std::str::from_utf8(self.length_prefixed()?).map_err(|_| "has a string that is not UTF-8")?;
        self.write_json(text);
        Ok(())
    }

    fn write_json(&mut self, value: &(impl Serialize + ?Sized)) {
        serde_json::to_writer(&mut self.out, value).expect("writing to memory cannot fail");
    }

    fn one_of<'b, T>(&mut self, choices: &'b [T]) -> Read<&'b T> {
        usize::try_from(self.long()?).ok().and_then(|index| choices.get(index)).ok_or(MISMATCH)
    }

    fn long(&mut self) -> Read<i64> {
        take_zigzag(&mut self.input).ok_or(MISMATCH)
    }

    fn length_prefixed(&mut self) -> Read<&'a [u8]> {
        let size = usize::try_from(self.long()?).map_err(|_| MISMATCH)?;
        self.take(size)
    }

    fn array<const N: usize>(&mut self) -> Read<[u8; N]> {
        self.take(N)?.try_into().map_err(|_| MISMATCH)
    }

    fn take(&mut self, size: usize) -> Read<&'a [u8]> {
        self.input.split_off(..size).ok_or(MISMATCH)
    }
}
