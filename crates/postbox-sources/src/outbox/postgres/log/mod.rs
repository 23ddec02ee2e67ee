//! Reads the outbox as a log. This is the top layer, which the engine calls.
//!
//! `group` creates one `shard` log per shard. When a shard takes its lease, it starts the `reader` and the retention
//! task. The reader runs the statements of `read_sql` at the rate that `pacing` sets. Shards in the same process read
//! together through `shared_reader`.

mod group;
mod pacing;
mod read_sql;
mod reader;
mod resources;
mod shard;
mod shared_reader;

pub use group::PostgresGroup;
pub(crate) use group::ShardedGroup;
pub(crate) use resources::SharedResources;
pub use shard::PostgresLog;
