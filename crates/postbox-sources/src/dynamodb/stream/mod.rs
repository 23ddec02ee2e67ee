//! Reads the outbox table's stream. `fetcher` polls the shards in a task, and `reader` cuts its results into pages.
//! Both track their position with a `checkpoint`, and `shards` has the API calls.

pub(super) mod checkpoint;
mod fetcher;
pub(super) mod reader;
mod scan;
pub(super) mod shards;

use super::error::Fault;
use crate::error::refused;
use postbox_engine::SourceError;

#[derive(Debug)]
pub(super) enum ReadError {
    /// Records after the checkpoint are gone, or may be. The text says why.
    Lost(String),
    Failed(SourceError),
}

impl From<Fault> for ReadError {
    fn from(fault: Fault) -> ReadError {
        ReadError::Failed(fault.into())
    }
}

impl ReadError {
    pub(super) fn for_stream(self, stream: &str) -> SourceError {
        match self {
            ReadError::Lost(reason) => refused(format!(
                "stream {stream} has lost its position: {reason}; hint: run `postbox recover {stream}`"
            )),
            ReadError::Failed(error) => error,
        }
    }
}
