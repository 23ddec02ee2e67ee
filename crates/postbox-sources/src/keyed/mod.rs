//! Sources whose database keeps a change log, and stores items by key instead of running SQL: DynamoDB and MongoDB.
//!
//! Such a source implements [`Outbox`] for its change log and [`items::Items`] for its storage. This module builds the rest
//! on those two: `state` lays out the lease, the checkpoint and the held events as items. `leases`, `reader` and `progress`
//! implement the traits of `shared::capture`, and `admin` serves the commands.

mod admin;
#[cfg(feature = "dynamodb")]
pub mod dynamodb;
mod held;
pub(crate) mod items;
mod leases;
#[cfg(feature = "mongodb")]
pub(crate) mod mongodb;
mod outbox;
mod progress;
mod reader;
pub(crate) mod state;

pub(crate) use admin::KeyedAdmin;
pub(crate) use outbox::{Feed, Kept, Outbox, ReadError, Unread, Wording, Written};

use crate::config::SourceConfig;
use crate::shared::boxed::BoxGroup;
use crate::shared::capture::CaptureTerm;
use crate::shared::lease::LeasedGroup;
use postbox_engine::{Hands, SourceError};
use std::sync::Arc;

/// Opens a stream for a relay, which reads the change log while it holds the lease.
pub(crate) fn open_group(
    outbox: Arc<dyn Outbox>,
    config: &SourceConfig,
    event_bytes_max: usize,
    in_flight: Arc<Hands>,
) -> Result<BoxGroup, SourceError> {
    let store = state::store::Store::new(&outbox, &config.stream);
    let leases = move || leases::KeyedLeases::new(store.clone());
    LeasedGroup::<CaptureTerm<reader::Reader>>::new(leases, config, event_bytes_max, in_flight).map(BoxGroup::new)
}

/// Microseconds since the Unix epoch. Due times use this host's clock, and leases use none.
pub(crate) fn now() -> i64 {
    jiff::Timestamp::now().as_microsecond()
}

/// A duration as it is stored. Saturates at `i64::MAX`.
fn micros(duration: std::time::Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
}
