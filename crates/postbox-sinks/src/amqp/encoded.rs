//! A body's value as it arrived, so that it can be kept if the client cannot decode it.

use fe2o3_amqp::types::primitives::Value;
use serde::de::{Deserialize, Deserializer, Visitor};

/// The client decodes recursively, without a limit of its own.
const DEPTH_MAX: usize = 64;
const DESCRIBED: u8 = 0;

/// Like the client's `LazyValue`, which fails for a message of several frames.
pub(super) struct Encoded(pub(super) Vec<u8>);

impl Encoded {
    /// The decoder misreads what follows an empty array. It then fails, or leaves bytes over.
    pub(super) fn decode(&self) -> Option<Value> {
        skip_values(&mut &self.0[..], 1, DEPTH_MAX)?;

        let mut rest = &self.0[..];
        let value = serde_amqp::from_reader(&mut rest).ok()?;
        rest.is_empty().then_some(value)
    }
}

impl<'de> Deserialize<'de> for Encoded {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Encoded, D::Error> {
        from.deserialize_newtype_struct("__LAZY_VALUE", EncodedVisitor)
    }
}

struct EncodedVisitor;

impl Visitor<'_> for EncodedVisitor {
    type Value = Encoded;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an encoded value")
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Encoded, E> {
        Ok(Encoded(bytes.into()))
    }
}

/// Passes a constructor and `count` values of its type. `None` if they are nested too deeply. The high half of a format code
/// gives the value's layout (AMQP 1.0, 1.2).
fn skip_values(bytes: &mut &[u8], count: usize, depth: usize) -> Option<()> {
    let depth = depth.checked_sub(1)?;
    let code = *bytes.split_off_first()?;
    if code == DESCRIBED {
        skip_values(bytes, 1, depth)?;
        return skip_values(bytes, count, depth);
    }

    let layout = code >> 4;
    let width = if layout.is_multiple_of(2) { 1 } else { 4 };
    let number =
        |bytes: &mut &[u8]| Some(bytes.split_off(..width)?.iter().fold(0, |n, byte| n << 8 | usize::from(*byte)));

    for _ in 0..count {
        let size = match layout {
            0x4 => break,
            0x5..=0x9 => 1 << (layout - 5),
            0xa..=0xf => number(bytes)?,
            _ => return None,
        };

        let content = &mut bytes.split_off(..size)?;
        let items = if layout >= 0xc { number(content)? } else { 0 };
        if layout >= 0xe && items > 0 {
            skip_values(content, items, depth)?;
        } else {
            (0..items).try_for_each(|_| skip_values(content, 1, depth))?;
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_value_that_would_overflow_the_stack_is_refused() {
        let array = Value::Array(vec![Value::String("a".into()), Value::String("b".repeat(300))].into());
        let value = Value::List(vec![array, Value::Null, Value::Long(1 << 40), Value::Uuid([7; 16].into())]);
        let encoded = serde_amqp::to_vec(&value).unwrap();
        assert_eq!(Encoded(encoded.clone()).decode(), Some(value));

        let wrap =
            |inner: Vec<u8>, _| [&[0xd0], &(inner.len() as u32 + 4).to_be_bytes()[..], &[0, 0, 0, 1], &inner].concat();
        let decodes = |depth| Encoded((0..depth).fold(encoded.clone(), wrap)).decode().is_some();
        assert_eq!([60, 5_000].map(decodes), [true, false]);
    }
}
