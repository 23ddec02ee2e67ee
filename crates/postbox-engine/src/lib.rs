//! The relay's engine. It knows where events come from ([`Source`]), where they go ([`Sink`]), in which order
//! they may be sent ([`Lanes`]) and what to do when that fails ([`Retry`]); [`Relay`] is the loop that joins them.
//!
//! No database, no broker and no wall clock: durations come from tokio's timer, which the simulator drives in
//! virtual time, and randomness comes from a seed. The engine that is simulated is the engine that runs.

mod backlog;
#[allow(missing_docs, reason = "a getter says what its field in EventParts says")]
mod event;
pub mod failpoint;
mod held;
mod histogram;
mod lanes;
mod log;
mod log_source;
mod message;
mod meter;
#[cfg(feature = "planted")]
pub mod planted;
#[cfg(not(feature = "planted"))]
mod planted;
mod poison;
mod read_ahead;
mod relay;
mod retry;
mod route;
mod sequence;
mod share;
mod sink;
mod source;
mod stream;
mod telemetry;

pub use backlog::Backlog;
pub use event::{Event, EventParts, HeldId, PageBuilder, key_of, replay_key_of};
pub use held::{DeadPolicy, HeldChange, HeldEvent, HeldPage, HeldQuery, HeldState, Loaded};
pub use histogram::Histogram;
pub use lanes::{Batch, Lanes, Outcome};
pub use log::{Changes, Log, LogPage};
pub use log_source::LogSource;
pub use message::{Headers, Message};
pub use meter::SourceMeter;
pub use poison::{Crashes, Hands};
pub use read_ahead::repeated_max;
pub use relay::{Relay, RelayOptions, Stopped};
pub use retry::{Retry, Rng};
pub use route::{Envelope, Route, RouteError, Rule};
pub use share::{Closed, View};
pub use sink::{Limits, SendError, SendErrorKind, Sink};
pub use source::{Claim, ClaimLimit, Claimed, Letter, Settlement, Source, SourceError, SourceErrorKind, Verdict};
pub use stream::{Group, Stream};
pub use telemetry::{Counters, Snapshot, StreamCounters};
