//! Finds the schema that a received message names, and decodes the message with it.
//!
//! In Confluent's wire format, the body starts with a zero byte (`MAGIC`) and the schema's id in four bytes. Newer producers
//! may instead put that prefix, or a GUID, into the header `__value_schema_id`.

use super::client::{Client, Fault};
use super::codec::{Codec, MAGIC};
use super::options::MessageIndexes;
use super::{Decoded, Decoder};
use async_trait::async_trait;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

/// In the header, this byte precedes a GUID.
const GUID_MAGIC: u8 = 1;

/// Bounds the memory of the cache, which is cleared at this size.
const SCHEMAS_MAX: usize = 1_000;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum SchemaId {
    Number(u32),
    Guid(uuid::Uuid),
}

pub(super) struct SchemaDecoder {
    client: Client,
    /// How the wire format numbers the nested messages of a Protobuf schema.
    counting: Option<MessageIndexes>,
    /// A registered schema never changes.
    cache: Mutex<HashMap<SchemaId, Arc<Codec>>>,
}

/// The schema's id, and the bytes after it.
fn split(bytes: &[u8]) -> Option<(SchemaId, &[u8])> {
    match bytes.split_first()? {
        (&MAGIC, rest) => rest.split_first_chunk().map(|(id, rest)| (SchemaId::Number(u32::from_be_bytes(*id)), rest)),
        (&GUID_MAGIC, rest) => {
            rest.split_first_chunk().map(|(id, rest)| (SchemaId::Guid(uuid::Uuid::from_bytes(*id)), rest))
        }
        _ => None,
    }
}

impl SchemaId {
    /// The last two segments of the schema's URL.
    fn path(self) -> (&'static str, String) {
        match self {
            SchemaId::Number(number) => ("ids", number.to_string()),
            SchemaId::Guid(guid) => ("guids", guid.to_string()),
        }
    }
}

impl SchemaDecoder {
    pub(super) fn new(client: Client, counting: Option<MessageIndexes>) -> SchemaDecoder {
        SchemaDecoder { client, counting, cache: Mutex::default() }
    }

    async fn codec(&self, id: SchemaId) -> Result<Arc<Codec>, Fault> {
        let cache = || self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(codec) = cache().get(&id) {
            return Ok(codec.clone());
        }

        let (kind, name) = id.path();
        let definition = self.client.schema(kind, &name).await?;
        let imports = self.client.imports(&definition).await?;
        // No record name is needed for decoding, because each message says which type it has.
        let codec = Arc::new(Codec::compile(&definition, &imports, None, self.counting).map_err(Fault::Refused)?);

        let mut cache = cache();
        if cache.len() >= SCHEMAS_MAX {
            cache.clear();
        }
        cache.insert(id, codec.clone());
        Ok(codec)
    }
}

#[async_trait]
impl Decoder for SchemaDecoder {
    async fn decode(&self, body: &[u8], header: Option<&[u8]>) -> Result<Decoded, String> {
        if header.is_none() && body.first() != Some(&MAGIC) {
            return Ok(Decoded::Unchanged);
        }
        let Some((id, after)) = split(header.unwrap_or(body)) else {
            return Ok(Decoded::Invalid("its schema id is incomplete".into()));
        };

        // A missing or unusable schema makes only this message invalid, so it becomes a dead event. An outage or a missing
        // permission says nothing about the message, and so fails the call instead.
        let decoded = match self.codec(id).await {
            // After the id, the header has the indexes of a Protobuf message's type, which must precede the data.
            Ok(codec) if header.is_some() => codec.decode(&[after, body].concat()),
            Ok(codec) => codec.decode(after),
            Err(Fault::Missing) => Err(format!("the registry has no schema {}", id.path().1)),
            Err(Fault::Refused(problem)) => Err(format!("its schema {} cannot be used: {problem}", id.path().1)),
            Err(Fault::Unavailable(error) | Fault::Forbidden(error)) => return Err(error),
        };
        Ok(decoded.map_or_else(Decoded::Invalid, Decoded::Json))
    }

    async fn check(&self) -> Result<(), String> {
        self.client.check().await
    }
}
