//! How long a round of expiry may take, and when a row that is still there is overdue.

use postbox_db::internal::admin::Finding;
use std::time::Duration;

/// How long a round works on one store, so that a large backlog does not hold up the others.
pub const SLICE: Duration = Duration::from_secs(1);
/// A row is overdue this long after it has expired, which leaves time for a daily job.
pub const GRACE: Duration = Duration::from_secs(24 * 3600);

const RUN_HINT: &str = "run `postbox relay` or `postbox receive` on this database; if one is running, start it with \
    RUST_LOG=debug, which logs any privilege that it lacks";

pub fn overdue(table: &str) -> Finding {
    let what = format!("expiry is overdue: table {table} has rows that expired more than a day ago");
    Finding::warning(what).with_remedy(RUN_HINT.into())
}
