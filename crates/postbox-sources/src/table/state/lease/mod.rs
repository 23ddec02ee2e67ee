//! A stream's row in `table_lease`, in the order in which a relay uses it:
//!
//! 1. `stored` reads the row. It remembers what the stream reads, so that its state is never applied to another table.
//! 2. `candidate` registers the stream and takes its lease. `takeover` lets it do so early if the holder has crashed.
//! 3. `fence` renews and releases the lease, and keeps a former owner from writing.
//!
//! A term is one relay's unbroken hold on the lease. Its number, the epoch, is a condition of the holder's writes.

mod candidate;
mod fence;
mod stored;
mod takeover;

pub(crate) use candidate::{Candidate, store_error};
pub(crate) use fence::{Lease, is_paused, release};
pub(super) use stored::mappings;
pub(crate) use stored::{Stored, find, has_sink, other_streams, read, streams};
pub(crate) use takeover::{announce, held};
