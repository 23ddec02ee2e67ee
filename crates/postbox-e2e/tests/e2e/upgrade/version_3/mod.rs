//! Upgrades from format version 3. Release 0.3.0 wrote the data in `tests/fixtures/v3`. Its own outboxes have the same
//! tables as in version 2, so they have no fixture here. That on MySQL has the side tables of an existing table.
//!
//! Each test replaces the stored times that postbox compares with the clock, so that no fixture expires.

mod mongodb;
mod receive;
mod table;
mod wal;

use super::fixture::Version;

const VERSION: Version = Version(3);
