//! Converts between JSON and the formats of a schema registry, in Confluent's wire format.
//!
//! `encoder` gets each event's schema and its id from the `catalog`, and `decoder` serves `postbox receive`. Both use
//! `client` for the registry and `codec` for the conversion, which never drops a field or a digit. Without the feature
//! `registry`, only the options exist.

#[cfg(feature = "registry")]
mod avro;
#[cfg(feature = "registry")]
mod catalog;
#[cfg(feature = "registry")]
mod client;
#[cfg(feature = "registry")]
mod codec;
#[cfg(feature = "registry")]
mod decoder;
#[cfg(feature = "registry")]
mod encoder;
#[cfg(feature = "registry")]
mod json;
#[cfg(feature = "registry")]
mod json_schema;
#[cfg(feature = "registry")]
mod number;
#[cfg_attr(not(feature = "registry"), allow(dead_code, reason = "such a build refuses the options"))]
mod options;
#[cfg(test)]
#[cfg(feature = "server-tests")]
mod property_tests;
#[cfg(feature = "registry")]
mod protobuf;

pub use options::RegistryOptions;

use crate::connector::Diagnosis;
use async_trait::async_trait;
use postbox_engine::internal::Encoder;
use postbox_engine::{Message, SendError};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Pairs of an event type and a topic to which such events go.
#[doc(hidden)]
pub type Topics = BTreeSet<(String, String)>;

/// The schemas of one stream.
#[async_trait]
#[doc(hidden)]
pub trait StreamSchemas: Encoder {
    /// Looks up each schema under the subjects that these topics give it.
    async fn diagnose(&self, topics: &Topics) -> Vec<Diagnosis>;

    /// Registers each schema file under those subjects, or only the files of one event type.
    async fn register(&self, topics: &Topics, event_type: Option<&str>, is_dry_run: bool) -> Vec<Diagnosis>;

    /// Encodes a message as the relay would, after waiting for its schema.
    async fn try_message(&self, message: &Message) -> Result<(), SendError>;
}

/// Turns encoded messages back into JSON.
#[async_trait]
#[doc(hidden)]
pub trait Decoder: Send + Sync {
    /// `header` is the value of [`ID_HEADER`]. The error says why the registry is unavailable.
    async fn decode(&self, body: &[u8], header: Option<&[u8]>) -> Result<Decoded, String>;

    /// Tests the connection and the credentials.
    async fn check(&self) -> Result<(), String>;
}

/// Newer producers may name the schema in this header, instead of before the data.
#[doc(hidden)]
pub const ID_HEADER: &str = "__value_schema_id";

#[derive(Clone, Debug, Default, PartialEq)]
#[doc(hidden)]
pub enum Decoded {
    /// The message names no schema.
    #[default]
    Unchanged,
    Json(Vec<u8>),
    /// The text says why the message cannot be decoded.
    Invalid(String),
}

#[cfg(feature = "registry")]
impl RegistryOptions {
    /// Reads the schema files, and does not connect.
    #[doc(hidden)]
    pub fn stream_schemas(&self) -> Result<Arc<dyn StreamSchemas>, String> {
        Ok(Arc::new(encoder::SchemaEncoder::new(self)?))
    }

    /// Does not connect.
    #[doc(hidden)]
    pub fn decoder(&self) -> Result<Box<dyn Decoder>, String> {
        Ok(Box::new(decoder::SchemaDecoder::new(client::Client::new(self)?, self.message_indexes)))
    }
}

#[cfg(not(feature = "registry"))]
impl RegistryOptions {
    const NOT_BUILT: &str =
        "this build has no schema registry; hint: rebuild with `cargo build --release --features registry`";

    #[doc(hidden)]
    pub fn stream_schemas(&self) -> Result<Arc<dyn StreamSchemas>, String> {
        Err(RegistryOptions::NOT_BUILT.into())
    }

    #[doc(hidden)]
    pub fn decoder(&self) -> Result<Box<dyn Decoder>, String> {
        Err(RegistryOptions::NOT_BUILT.into())
    }
}
