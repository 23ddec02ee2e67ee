//! The `postbox` binary. It sets the process-wide allocator and TLS provider, then calls the library.

use std::process::ExitCode;

/// librdkafka also uses this allocator. For events with headers, the system allocator needs twice the CPU.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// A single arena lets any thread reuse freed memory, and the per-thread caches keep it from costing CPU. Sending 2
/// million events from memory to Kafka peaks at 43 MB with one arena, 65 MB with two, and 73 MB with one per thread and
/// core.
#[cfg(feature = "jemalloc")]
#[allow(unsafe_code)] // jemalloc reads its configuration from a symbol of this name
#[unsafe(export_name = "malloc_conf")]
pub static MALLOC_CONF: &[u8; 47] = b"narenas:1,dirty_decay_ms:1000,muzzy_decay_ms:0\0";

fn main() -> ExitCode {
    postbox_relay::cli::main()
}
