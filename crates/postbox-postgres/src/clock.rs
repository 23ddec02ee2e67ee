//! Reads the server's clock, from which the relay computes the age of events. Each lease renewal reads it again.
//!
//! A lease is the time-limited lock in the database that a relay holds while it delivers events.

use super::error::{STATEMENT_TIMEOUT, with_timeout};
use super::session::Session;
use postbox_engine::{SourceError, SourceMeter};
use tokio::time::Instant;

/// SQL for the server's time in microseconds since 1970-01-01 UTC.
pub const NOW_US: &str = "(extract(epoch FROM clock_timestamp()) * 1000000)::bigint";

/// Gives `meter` an initial clock reading, which is used until the first lease renewal.
pub async fn synchronize(session: &Session, meter: &SourceMeter) -> Result<(), SourceError> {
    let sql = format!("SELECT {NOW_US}");
    let queried_at = Instant::now();
    let row = with_timeout(STATEMENT_TIMEOUT, "read the clock", session.query_one(&sql, &[])).await?;
    meter.clock_was(queried_at, row.get(0));
    Ok(())
}
