//! Reads Avro as plain JSON, in the forms that `encode` accepts.

use super::{Avro, BRANCH_MEMBER, Content, Field, PRECISION_MAX, Shape, Type};
use crate::schemas::json::DEPTH_MAX;
use crate::schemas::number::take_zigzag;
use base64::prelude::{BASE64_STANDARD, Engine};
use num_bigint::{BigInt, Sign};
use serde::Serialize;

/// A few bytes can describe billions of nulls.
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
        Type::Bytes(content) => reader.take(data.len()).and_then(|bytes| reader.bytes(bytes, *content))?,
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
            Type::Null => self.put(&()),
            Type::Boolean => match self.take(1)? {
                [flag @ (0 | 1)] => self.put(&(*flag == 1)),
                _ => return Err(MISMATCH),
            },
            Type::Int | Type::Long => self.long().map(|number| self.put(&number))?,
            Type::Time(time) => match self.long().map(|number| (time.format(number), number))? {
                (Some(text), _) => self.put(&text),
                (None, number) => self.put(&number),
            },
            Type::Float => self.array().map(f32::from_le_bytes).map(|number| self.float(number))?,
            Type::Double => self.array().map(f64::from_le_bytes).map(|number| self.float(number))?,
            Type::Bytes(content) => self.sized().and_then(|bytes| self.bytes(bytes, *content))?,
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
            Shape::Enum(symbols) => self.one_of(symbols).map(|symbol| self.put(symbol)),
            Shape::Fixed(size, content) => self.take(*size).and_then(|bytes| self.bytes(bytes, *content)),
            Shape::Record(fields) => self.record(fields, None, depth),
        }
    }

    /// A record says its name if another branch could give the same JSON.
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
        self.record(fields, branches.iter().any(looks_alike).then(|| avro.name_of(branch)), depth)
    }

    fn record(&mut self, fields: &[Field], name: Option<&str>, depth: usize) -> Read {
        self.out.push(b'{');
        if let Some(name) = name {
            self.put(BRANCH_MEMBER);
            self.out.push(b':');
            self.put(name);
        }

        for (n, field) in fields.iter().enumerate() {
            self.out.extend((n > 0 || name.is_some()).then_some(b','));
            self.put(&field.name);
            self.out.push(b':');
            self.value(&field.kind, depth + 1)?;
        }
        self.out.push(b'}');
        Ok(())
    }

    fn blocks(&mut self, [open, close]: [u8; 2], item: impl Fn(&mut Self) -> Read) -> Read {
        self.out.push(open);
        let start = self.out.len();
        loop {
            let count = self.long()?;
            match count {
                0 => break,
                ..0 => _ = self.long()?, // the block's size in bytes
                _ => {}
            }
            for _ in 0..count.unsigned_abs() {
                self.out.extend((self.out.len() > start).then_some(b','));
                item(self)?;
            }
        }
        self.out.push(close);
        Ok(())
    }

    fn bytes(&mut self, bytes: &[u8], content: Content) -> Read {
        match content {
            Content::Raw => self.put(&BASE64_STANDARD.encode(bytes)),
            Content::Uuid => self.put(&uuid::Uuid::from_slice(bytes).map_err(|_| MISMATCH)?.to_string()),
            Content::Decimal { scale, .. } => self.decimal(bytes, scale as usize)?,
            Content::BigDecimal => {
                let (number, scale) = split_big_decimal(bytes).ok_or(MISMATCH)?;
                if (0..=PRECISION_MAX as i32).contains(&scale) {
                    return self.decimal(number, scale as usize);
                }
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
        let mut digits = format!("{:0>width$}", number.magnitude().to_string(), width = scale + 1);
        if scale > 0 {
            digits.insert(digits.len() - scale, '.');
        }
        self.out.extend((number.sign() == Sign::Minus).then_some(b'-'));
        self.out.extend(digits.bytes());
        Ok(())
    }

    /// JSON has no numbers that are not finite.
    fn float<T: Copy + Into<f64> + Serialize>(&mut self, number: T) {
        match number.into() {
            f64::INFINITY => self.put("Infinity"),
            f64::NEG_INFINITY => self.put("-Infinity"),
            wide if wide.is_nan() => self.put("NaN"),
            _ => self.put(&number),
        }
    }

    fn string(&mut self) -> Read {
        let text = std::str::from_utf8(self.sized()?).map_err(|_| "has a string that is not UTF-8")?;
        self.put(text);
        Ok(())
    }

    fn put(&mut self, value: &(impl Serialize + ?Sized)) {
        serde_json::to_writer(&mut self.out, value).expect("writing to memory cannot fail");
    }

    fn one_of<'b, T>(&mut self, choices: &'b [T]) -> Read<&'b T> {
        usize::try_from(self.long()?).ok().and_then(|index| choices.get(index)).ok_or(MISMATCH)
    }

    fn long(&mut self) -> Read<i64> {
        take_zigzag(&mut self.input).ok_or(MISMATCH)
    }

    fn sized(&mut self) -> Read<&'a [u8]> {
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
