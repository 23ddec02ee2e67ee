//! Deletes the inbox's ids, the stored responses and the queue's records once they have outlived their retention, and warns
//! if that is overdue. The outboxes have their own retention, which must wait for their streams.
//!
//! `server` has the SQL, and `timing` has the limits. Any number of processes may do this at once. Each call opens a
//! connection, and closes it again.

mod server;
mod timing;

pub use timing::{GRACE, SLICE, overdue};

use postbox_db::internal::admin::Finding;
use postbox_db::internal::location::Location;
use postbox_engine::SourceError;
use server::Session;

/// Runs one round of expiry, and returns whether it has finished. A store that fails, for example for lack of a
/// privilege, is logged and skipped.
pub async fn expire(location: &Location) -> Result<bool, SourceError> {
    Box::pin(Session::open(location)).await?.expire().await
}

/// A warning for each store that has overdue rows.
pub async fn check(location: &Location) -> Result<Vec<Finding>, SourceError> {
    Box::pin(Session::open(location)).await?.check().await
}
