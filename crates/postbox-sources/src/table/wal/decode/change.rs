//! A row or message as the server sent it, and its JSON form. An event that cannot be mapped keeps that form as its
//! payload, so that nothing is lost and a retry can map it again.

use crate::table::wal::pgoutput::{Attribute, Relation};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use postbox_engine::HeldId;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// An inserted row or a logical message, which becomes one event.
pub(crate) struct Change {
    /// The event's number in its stream, and its replay number, which is 0 for a first delivery.
    pub(crate) id: HeldId,
    /// The key that a copy of the event has in `wal_event`.
    pub(crate) key: String,
    /// In microseconds since the Unix epoch.
    pub(crate) committed_at: i64,
    /// The transaction's id, if the change comes from the WAL.
    pub(crate) xid: Option<u32>,
    /// The server's time when the change was read, which decides whether its event is due.
    pub(crate) read_at: i64,
    pub(crate) content: Content,
}

pub(crate) enum Content {
    /// Values in PostgreSQL's text form.
    Row { relation: Arc<Relation>, values: Vec<Option<Bytes>> },
    /// `position` identifies a message that has no id of its own.
    Message { position: String, content: Bytes },
}

/// The JSON form of a `Content`. This is a stored format.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Original {
    Row(Vec<OriginalColumn>),
    /// A row of one of the `other_tables`.
    OtherRow {
        table: String,
        row: Vec<OriginalColumn>,
    },
    Message {
        position: String,
        content: Value,
    },
}

#[derive(Serialize, Deserialize)]
struct OriginalColumn {
    #[serde(flatten)]
    attribute: Attribute,
    value: Option<Value>,
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Value {
    Text(String),
    Binary { base64: String },
}

impl Value {
    fn new(bytes: &Bytes) -> Value {
        match std::str::from_utf8(bytes) {
            Ok(text) => Value::Text(text.into()),
            Err(_) => Value::Binary { base64: BASE64_STANDARD.encode(bytes) },
        }
    }

    fn into_bytes(self) -> Option<Bytes> {
        match self {
            Value::Text(text) => Some(text.into()),
            Value::Binary { base64 } => BASE64_STANDARD.decode(base64).ok().map(Into::into),
        }
    }
}

impl Content {
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Content::Row { values, .. } => values.iter().flatten().map(Bytes::len).sum(),
            Content::Message { content, .. } => content.len(),
        }
    }

    pub(super) fn to_json(&self) -> Vec<u8> {
        let original = match self {
            Content::Row { relation, values } => {
                let column = |(attribute, value): (&Attribute, &Option<Bytes>)| OriginalColumn {
                    attribute: attribute.clone(),
                    value: value.as_ref().map(Value::new),
                };
                let row = relation.columns.iter().zip(values).map(column).collect();
                match relation.other_table.clone() {
                    Some(table) => Original::OtherRow { table, row },
                    None => Original::Row(row),
                }
            }
            Content::Message { position, content } => {
                Original::Message { position: position.clone(), content: Value::new(content) }
            }
        };
        serde_json::to_vec(&original).expect("strings and numbers always serialize")
    }

    /// `None` unless this is the output of [`Content::to_json`].
    pub(super) fn from_json(json: &[u8]) -> Option<Content> {
        let (other_table, originals) = match serde_json::from_slice(json).ok()? {
            Original::Row(row) => (None, row),
            Original::OtherRow { table, row } => (Some(table), row),
            Original::Message { position, content } => {
                return Some(Content::Message { position, content: content.into_bytes()? });
            }
        };

        let mut columns = Vec::new();
        let mut values = Vec::new();
        for OriginalColumn { attribute, value } in originals {
            columns.push(attribute);
            values.push(match value {
                Some(value) => Some(value.into_bytes()?),
                None => None,
            });
        }
        Some(Content::Row { relation: Arc::new(Relation { columns, other_table, ..Relation::default() }), values })
    }
}

#[cfg(test)]
mod tests {
    use super::Content;

    #[test]
    fn the_stored_form_is_stable() {
        let column = |value| format!(r#"{{"name":"a","type_id":25,"type_modifier":-1,"value":{value}}}"#);
        let row = format!(r#"{{"row":[{}]}}"#, [r#""text""#, "null", r#"{"base64":"/w=="}"#].map(column).join(","));
        let other = format!(r#"{{"other_row":{{"table":"public.b","row":[{}]}}}}"#, column("null"));
        for json in [&*row, &*other, r#"{"message":{"position":"0/1:2","content":"{}"}}"#] {
            assert_eq!(Content::from_json(json.as_bytes()).unwrap().to_json(), json.as_bytes());
        }
    }
}
