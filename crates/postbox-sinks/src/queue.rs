//! The options of `sink = "queue"`. The relay builds that sink itself, from its tables `[receive.NAME]`.
//!
//! The sink needs no broker: it puts events straight into each consumer's queue, a table in the consumer's database.

use crate::connector::{Connector, InvalidOption, RelayContext, SinkOptions};
use crate::error::BuildError;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::collections::BTreeMap;

/// The sink has no keys. They are read only to explain where they belong.
#[derive(Debug, Deserialize)]
pub(crate) struct QueueOptions(pub(crate) BTreeMap<String, IgnoredAny>);

impl SinkOptions for QueueOptions {
    fn validate(&self, _relay: &RelayContext) -> Result<(), InvalidOption> {
        let Some(key) = self.0.keys().next() else { return Ok(()) };

        let hint = "describe each consumer in a table [receive.NAME] with from = \"queue\"; its key `source` names the database";
        Err(InvalidOption::new(key, "is not an option of the queue sink", hint))
    }

    fn build(&self) -> Result<Box<dyn Connector>, BuildError> {
        Err(BuildError::new("queue", "only the relay can build this sink, because it needs the tables [receive.NAME]"))
    }
}
