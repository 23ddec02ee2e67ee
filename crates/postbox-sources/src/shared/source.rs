//! Builds the engine's [`LogSource`] in the same way for every database.

use crate::config::SourceConfig;
use postbox_engine::internal::with_write_pause;
use postbox_engine::{ClaimLimit, Hands, Log, LogSource};
use std::sync::Arc;
use std::time::Duration;

/// Turns a shard's log into its source. A trickle of events is recorded once per `write_pause`. `in_flight` is the
/// accounting that all streams of the process share.
pub(crate) fn log_source<L: Log>(
    log: L,
    config: &SourceConfig,
    window: ClaimLimit,
    in_flight: Arc<Hands>,
    write_pause: Duration,
) -> LogSource<L> {
    let source = LogSource::new(log, config.policy).with_letters(config.letters).for_hand(window).beside(in_flight);
    with_write_pause(source, write_pause)
}
