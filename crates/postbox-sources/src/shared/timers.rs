//! A timer is a delayed event, whose held row has a copy of its `available_at`. An application may update that column, and
//! the relay follows it in two ways.
//!
//! The relay reads the column again before it sends a timer, so a timer is never early. The search for orphans also
//! compares the timers in rotation, and copies each new time into the held row.

use super::orphans;
use std::time::Duration;

/// The longest wait for the next held event, while any has a due time. The search may have moved a timer forward by then.
pub(crate) const WAIT_MAX: Duration = orphans::INTERVAL;
