//! Holds the value of a received body in AMQP's encoding, so that the receiver can store it even if decoding fails.

use fe2o3_amqp::types::primitives::Value;
use serde::de::{Deserialize, Deserializer, Visitor};

/// The client decodes recursively, without a limit of its own.
const DEPTH_MAX: usize = 64;
/// The format code of a value that is preceded by a descriptor.
const DESCRIBED: u8 = 0;

/// Like the client's `LazyValue`, which fails for a message of several frames.
pub(super) struct Encoded(pub(super) Vec<u8>);

impl Encoded {
    /// Returns `None` for a value that the client cannot decode safely. Its decoder misreads the bytes after an empty array,
    /// and then either fails or leaves bytes unread.
    pub(super) fn decode(&self) -> Option<Value> {
        // This pass only checks the structure and the depth, before the client's decoder can overflow the stack.
        skip_values(&mut &self.0[..], 1, DEPTH_MAX)?;

        let mut rest = &self.0[..];
        let value = serde_amqp::from_reader(&mut rest).ok()?;
        rest.is_empty().then_some(value)
    }
}

impl<'de> Deserialize<'de> for Encoded {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Encoded, D::Error> {
        // This is serde_amqp's private name for `LazyValue`. It makes the deserializer pass on the value's raw bytes.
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

/// Skips a constructor and `count` values of its type. Returns `None` if they are malformed or nested too deeply.
///
/// The high four bits of a format code give the value's layout (AMQP 1.0, section 1.2): 0x4 has no data, 0x5 to 0x9 have a
/// fixed size, and the others start with their size. Of those, 0xc and 0xd are lists or maps, and 0xe and 0xf are arrays.
fn skip_values(bytes: &mut &[u8], count: usize, depth: usize) -> Option<()> {
    let depth = depth.checked_sub(1)?;
    let code = *bytes.split_off_first()?;
    if code == DESCRIBED {
        // The descriptor is a value itself, and the actual constructor follows it.
        skip_values(bytes, 1, depth)?;
        return skip_values(bytes, count, depth);
    }

    let layout = code >> 4;
    // A size or a count takes one byte in the layouts 0xa, 0xc and 0xe, and four bytes in 0xb, 0xd and 0xf.
    let width = if layout.is_multiple_of(2) { 1 } else { 4 };
    let read_number =
        |bytes: &mut &[u8]| Some(bytes.split_off(..width)?.iter().fold(0, |n, byte| n << 8 | usize::from(*byte)));

    for _ in 0..count {
        let size = match layout {
            0x4 => break,
            0x5..=0x9 => 1 << (layout - 5),
            0xa..=0xf => read_number(bytes)?,
            _ => return None,
        };

        let content = &mut bytes.split_off(..size)?;
        let is_collection = layout >= 0xc;
        let is_array = layout >= 0xe;
        let items = if is_collection { read_number(content)? } else { 0 };
        if is_array && items > 0 {
            skip_values(content, items, depth)?; // an array's items share one constructor
        } else {
            for _ in 0..items {
                skip_values(content, 1, depth)?;
            }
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

        // Wraps a value in a list: the format code, the size, and a count of one.
        let wrap =
            |inner: Vec<u8>, _| [&[0xd0], &(inner.len() as u32 + 4).to_be_bytes()[..], &[0, 0, 0, 1], &inner].concat();
        let decodes = |depth| Encoded((0..depth).fold(encoded.clone(), wrap)).decode().is_some();
        // The value itself has three levels, so 60 more stay within `DEPTH_MAX`.
        assert_eq!([60, 5_000].map(decodes), [true, false]);
    }
}
