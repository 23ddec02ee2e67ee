//! Reads the outbox table's stream. `fetcher` polls the shards in a task, and `reader` hands out its results. Both track
//! their position with a `checkpoint`, and `shards` has the API calls.

pub(super) mod checkpoint;
mod fetcher;
pub(super) mod reader;
mod scan;
pub(super) mod shards;

use super::error::Fault;
use crate::keyed::ReadError;

impl From<Fault> for ReadError {
    fn from(fault: Fault) -> ReadError {
        ReadError::Failed(fault.into())
    }
}
