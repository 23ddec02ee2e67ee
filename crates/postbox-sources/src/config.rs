//! The settings of one stream that its source needs.

use crate::location::Location;
use postbox_engine::DeadPolicy;
use std::path::PathBuf;
use std::time::Duration;

/// Which events to carry, and for whom.
#[derive(Clone, Debug)]
pub struct SourceConfig {
    /// Which database, and how to reach it.
    pub location: Location,
    /// The stream's name, which is part of its progress.
    pub stream: String,
    /// Names this relay in the lease and in traces; unique per process.
    pub relay: String,
    /// How long the lease holds when this relay dies.
    pub lease: Duration,
    /// How long published events are kept.
    pub retention: Duration,
    /// The folder where events go before retention deletes them; `None`: nowhere.
    pub archive: Option<PathBuf>,
    /// How long a dead event waits for somebody to decide on it; then the relay gives it up. `None`: for ever.
    pub dead_retention: Option<Duration>,
    /// Where a new stream begins: with what committed so long ago; `None`: with the oldest event that is kept.
    pub begin: Option<Duration>,
    /// What a dead event does to those behind it in its key.
    pub policy: DeadPolicy,
    /// Its relay has a topic for dead letters.
    pub letters: bool,
    /// While an event is dead, the whole stream stands still.
    pub halts: bool,
    /// Where its events go.
    pub told: Told,
    /// Into how many shards the stream is divided; `None`: as it is, and a new one not at all.
    pub shards: Option<u16>,
}

/// What a relay was told of where a stream's events go. Once one was told of a place, nobody gets them who was told nothing: a command typed
/// in a shell, say, would print what the broker waits for, and count it as published.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Told {
    /// Of a place.
    #[default]
    Place,
    /// To print them.
    Print,
    /// Nothing, so that it would print them.
    Nothing,
}
