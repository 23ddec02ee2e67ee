//! The server's clock, read so that a relay can tell an event's age. Renewals of the lease read it anew.

use super::error::{STATEMENT_TIMEOUT, with_timeout};
use super::session::Session;
use postbox_engine::{SourceError, SourceMeter};
use tokio::time::Instant;

/// Microseconds since 1970-01-01 UTC.
pub(crate) const NOW_US: &str = "(extract(epoch FROM clock_timestamp()) * 1000000)::bigint";

/// Reads it once, for the time until the first renewal.
pub(crate) async fn synchronize(session: &Session, meter: &SourceMeter) -> Result<(), SourceError> {
    let (sql, asked) = (format!("SELECT {NOW_US}"), Instant::now());
    let row = with_timeout(STATEMENT_TIMEOUT, "read the clock", session.query_one(&sql, &[])).await?;
    meter.clock_was(asked, row.get(0));
    Ok(())
}
