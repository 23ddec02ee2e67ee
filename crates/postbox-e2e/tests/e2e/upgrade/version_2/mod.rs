//! Upgrades from format version 2. Release 0.2.0 wrote the data in `tests/fixtures/v2`, with the same events and one
//! stream of one shard in every source. Each submodule restores some of the sources, and [`Fixture::delivers`] tests them.

mod dynamodb;
mod mysql;
mod postgres;
mod sqlite;
pub(super) mod wal;

use super::fixture::{Fixture, Version, insert, refresh_held_times};

const VERSION: Version = Version(2);
const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/v2");
