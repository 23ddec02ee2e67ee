//! Parses the messages of `pgoutput`, protocol version 1 with text values. In that version, the server sends a
//! transaction only after it has committed. This module has no I/O.

use super::position::Lsn;
use bytes::{Buf, Bytes};
use postbox_postgres::internal::replication::Replication;

/// One message of the plugin.
pub(super) enum Output {
    /// `commit` is the position of the transaction's commit record. `committed_at` is in microseconds since the Unix
    /// epoch.
    Begin { commit: Lsn, committed_at: i64, xid: u32 },
    /// `end` is the position just after the commit record.
    Commit { end: Lsn },
    /// Precedes the first insert into a table, and the first after each change of its definition.
    Relation { id: u32, relation: EncodedRelation },
    /// `tuple` is for [`values`].
    Insert { relation: u32, tuple: Bytes },
    /// A logical message, as written by `pg_logical_emit_message`.
    Message { is_transactional: bool, prefix: Bytes, content: Bytes },
    /// An update, delete, truncation, origin or type.
    Other,
}

/// A table as it was when a row was written.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Relation {
    pub(super) schema: String,
    pub(super) name: String,
    pub(super) columns: Vec<Attribute>,
    /// Why the relation may not belong to the outbox table. Its rows then become dead events. `receiver` sets this.
    pub(super) doubt: Option<String>,
    /// The name of the table in the option `other_tables` that has the rows. `None` for the source's first table.
    pub(super) other_table: Option<String>,
}

/// A [`Relation`] whose names are in the database's encoding.
pub(super) struct EncodedRelation {
    /// The schema, the table and its columns.
    pub(super) names: Vec<Bytes>,
    /// The type and the type modifier of each column.
    types: Vec<(u32, i32)>,
}

impl EncodedRelation {
    /// Call this after converting `names` from the database's encoding to UTF-8.
    pub(super) fn finish(self) -> Relation {
        let name = |n: usize| String::from_utf8_lossy(&self.names[n]).into_owned();
        // The columns' names start at index 2, after those of the schema and the table.
        let column = |(&(type_id, type_modifier), n)| Attribute { name: name(n), type_id, type_modifier };
        Relation {
            schema: name(0),
            name: name(1),
            columns: self.types.iter().zip(2..).map(column).collect(),
            doubt: None,
            other_table: None,
        }
    }
}

/// A column of a [`Relation`]. It is serialized into the payload of an unreadable event, so its field names are stored
/// data.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub(super) struct Attribute {
    pub(super) name: String,
    pub(super) type_id: u32,
    pub(super) type_modifier: i32,
}

/// `None` if the message is malformed or unknown.
pub(super) fn parse(mut body: Bytes) -> Option<Output> {
    Some(match body.try_get_u8().ok()? {
        b'B' => Output::Begin {
            commit: Lsn(body.try_get_u64().ok()?),
            committed_at: Replication::unix_micros(body.try_get_i64().ok()?),
            xid: body.try_get_u32().ok()?,
        },
        b'C' => {
            take(&mut body, 9)?; // the flags, and the start of the commit record
            Output::Commit { end: Lsn(body.try_get_u64().ok()?) }
        }
        b'R' => Output::Relation { id: body.try_get_u32().ok()?, relation: relation(&mut body)? },
        b'I' => {
            let relation = body.try_get_u32().ok()?;
            let is_new_tuple = body.try_get_u8().ok()? == b'N';
            if !is_new_tuple {
                return None;
            }
            Output::Insert { relation, tuple: body }
        }
        b'M' => {
            let is_transactional = take(&mut body, 9)?[0] & 1 == 1; // the flags, and a WAL position
            Output::Message { is_transactional, prefix: string(&mut body)?, content: counted(&mut body)? }
        }
        b'U' | b'D' | b'T' | b'O' | b'Y' => Output::Other,
        _ => return None,
    })
}

/// The values of an inserted row. Unlike an update, an insert always carries its large values.
pub(super) fn values(mut tuple: Bytes) -> Option<Vec<Option<Bytes>>> {
    let count = tuple.try_get_u16().ok()?;
    // Each value starts with a tag: `n` for NULL, or `t` for text.
    let mut values = Vec::with_capacity(count.into());
    for _ in 0..count {
        values.push(match tuple.try_get_u8().ok()? {
            b'n' => None,
            b't' => Some(counted(&mut tuple)?),
            _ => return None,
        });
    }
    Some(values)
}

fn relation(body: &mut Bytes) -> Option<EncodedRelation> {
    let mut relation = EncodedRelation { names: vec![string(body)?, string(body)?], types: Vec::new() };
    take(body, 1)?; // the replica identity

    for _ in 0..body.try_get_u16().ok()? {
        take(body, 1)?; // whether the column is part of that identity
        relation.names.push(string(body)?);
        let type_id = body.try_get_u32().ok()?;
        let type_modifier = body.try_get_i32().ok()?;
        relation.types.push((type_id, type_modifier));
    }
    Some(relation)
}

fn take(body: &mut Bytes, length: usize) -> Option<Bytes> {
    (length <= body.len()).then(|| body.split_to(length))
}

/// Reads bytes that follow their length.
fn counted(body: &mut Bytes) -> Option<Bytes> {
    let length = body.try_get_u32().ok()?;
    take(body, length as usize)
}

/// Reads bytes that end with a zero.
fn string(body: &mut Bytes) -> Option<Bytes> {
    let length = body.iter().position(|byte| *byte == 0)?;
    Some(take(body, length + 1)?.slice(..length))
}

#[cfg(test)]
mod tests {
    use super::{Output, parse, values};
    use bytes::Bytes;
    use proptest::prelude::*;

    const INSERT: &[u8] = b"I\0\0\0\x07N\0\x03t\0\0\0\x02hint\0\0\0\0";

    fn inserted(bytes: &[u8]) -> Option<Vec<Option<Bytes>>> {
        match parse(Bytes::copy_from_slice(bytes))? {
            Output::Insert { tuple, .. } => values(tuple),
            _ => None,
        }
    }

    #[test]
    fn null_and_empty_values_differ() {
        assert_eq!(inserted(INSERT), Some(vec![Some("hi".into()), None, Some("".into())]));
    }

    #[test]
    fn a_cut_message_is_an_error() {
        assert!((0..INSERT.len()).all(|length| inserted(&INSERT[..length]).is_none()));
    }

    proptest! {
        #![proptest_config(crate::seeded())]

        #[test]
        fn any_row_is_read_back(row in prop::collection::vec(prop::option::of(any::<Vec<u8>>()), 0..6)) {
            let mut message = [b"I\0\0\0\x07N\0", &[row.len() as u8][..]].concat();
            for value in &row {
                message.extend(value.as_ref().map_or(b"n".to_vec(), |v| [&b"t"[..], &(v.len() as u32).to_be_bytes(), v].concat()));
            }
            prop_assert_eq!(inserted(&message), Some(row.into_iter().map(|value| value.map(Bytes::from)).collect()));
        }

        #[test]
        fn no_input_panics(tag in prop::sample::select(&b"BCRIM"[..]), rest in prop::collection::vec(0..4u8, 0..40)) {
            prop_assert!(inserted(&[&[tag], &rest[..]].concat()).is_none());
        }
    }
}
