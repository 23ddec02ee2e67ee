//! The log source, whatever the database: a [`Backlog`] in memory, kept in step with a [`Log`] in a database.
//! It decides nothing about order or held events (the backlog does) and nothing about SQL (the log does).

use crate::event::{Event, HeldId};
use crate::held::{HeldChange, HeldPage, HeldQuery, Loaded};
use crate::meter::SourceMeter;
use crate::poison::Crashes;
use crate::source::{ClaimLimit, SourceError};
use std::fmt::Debug;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// An insert-only log of events in a database, with its cursor, its lease and its held rows.
pub trait Log: Send + Sync + 'static {
    /// A position in the log: all before it is published or held. Opaque to the engine.
    type Mark: Clone + Debug + Send + Sync + 'static;

    /// Tries once to take the lease, or to prolong our own under a new epoch; checks that the cursor may be trusted;
    /// and begins reading anew from the stored cursor. `Err(remaining)` inside: another relay holds it that long.
    fn acquire(&self) -> impl Future<Output = Result<Result<Duration, Duration>, SourceError>> + Send;
    /// See [`Source::renew`]; with the newest act of an operator on this stream, see [`Loaded::acts`].
    fn renew(&self) -> impl Future<Output = Result<(Duration, i64), SourceError>> + Send;
    /// See [`Source::trouble`].
    fn trouble(&self, _: Option<&str>) {}
    /// See [`Source::meter`].
    fn meter(&self) -> Arc<SourceMeter> {
        Arc::default()
    }
    /// What the lease's row told of earlier relays when it was taken. Each must then count an end in silence, and blame it on
    /// the last suspect unless the destination was out.
    fn crashes(&self) -> Crashes {
        Crashes::default()
    }
    /// Writes down that this event is about to be alone in hand; or, with `None`, that earlier crashes are past.
    fn suspect(&self, _: Option<HeldId>) -> impl Future<Output = Result<(), SourceError>> + Send {
        std::future::ready(Ok(()))
    }
    /// See [`Source::release`].
    fn release(&self) -> impl Future<Output = Result<(), SourceError>> + Send;
    /// The keys in trouble, as the held rows tell it, those of `known` left out; called after `acquire`, and when an
    /// operator has changed held rows.
    fn load(&self, known: &[HeldId]) -> impl Future<Output = Result<Loaded, SourceError>> + Send;
    /// The page after the one returned last, waiting until there is one (adaptive polling, a wake-up, ..). May
    /// return an empty page that only moves the mark. Safe to drop: what was read is returned by the next call.
    fn read(&self, limit: ClaimLimit) -> impl Future<Output = Result<LogPage<Self::Mark>, SourceError>> + Send;
    /// Held events that may be sent now: those whose time has come by the database's clock, and those waiting under
    /// an open key; in id order.
    fn held(&self, query: &HeldQuery) -> impl Future<Output = Result<HeldPage, SourceError>> + Send;
    /// Writes the changes in one statement or transaction, fenced by the lease's epoch. Calls that did not fail take
    /// effect in their order, those whose future was dropped too.
    fn record(&self, changes: &Changes<Self::Mark>) -> impl Future<Output = Result<(), SourceError>> + Send;
}

/// Consecutive events of the log, in its order.
#[derive(Clone, Debug)]
pub struct LogPage<M> {
    /// Oldest first; none when only the mark moves.
    pub events: Vec<Event>,
    /// Those that are not available yet: index in `events`, ascending, and until when, by the clock of [`HeldPage::due_until`].
    pub delays: Vec<(u32, i64)>,
    /// Where the log stands once all of them are passed.
    pub mark: M,
}

/// What settling changes in the database, all or none.
#[derive(Clone, Debug)]
pub struct Changes<M> {
    /// The cursor's new position, if it moves.
    pub mark: Option<M>,
    /// Events that the cursor passes by this move.
    pub events: u32,
    /// The greatest event id among them; zero without any.
    pub max_id: i64,
    /// By when the relay had handed all of them to the sink that it has handed over; grows from move to move. `None` as
    /// long as nothing was sent.
    pub sent: Option<Instant>,
    /// Held rows to insert or to update.
    pub held: Vec<HeldChange>,
}
