//! Options for a stream that runs for one *turn*: the time in which a tenant's streams hold connections and leases.
//! Unlike other streams, it stops while its process continues.

use crate::Stream;
use tokio::sync::watch;

/// The settings of one turn.
#[derive(Clone, Debug)]
pub struct TurnOptions {
    /// Closes when the process shuts down. `drain_timeout` starts only then, so any other stop waits for its sends.
    pub shutdown: watch::Receiver<()>,
    /// Retention has run in a recent turn, so the source need not begin with a round of it.
    pub defers_retention: bool,
}

/// Prepares a stream for one turn.
pub fn for_turn<G, K>(mut stream: Stream<G, K>, options: TurnOptions) -> Stream<G, K> {
    stream.turn = Some(options);
    stream
}
