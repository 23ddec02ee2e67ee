//! The faults that the checks inject between a relay and its sink.

use crate::intercept::Interceptor;
use crate::monitor::locked;
use postbox_engine::{Message, SendError, SendErrorKind};
use std::sync::Mutex;

/// Events of this type are always rejected.
pub(super) const POISON: &str = "verify.poison";

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum Fault {
    #[default]
    None,
    /// No message reaches the broker.
    Outage,
    /// The next message reaches the broker, but its acknowledgement is lost.
    LostAcknowledgement,
}

#[derive(Default)]
pub(super) struct Faults(Mutex<State>);

#[derive(Clone, Copy, Default)]
pub(super) struct State {
    fault: Fault,
    /// The messages that a `Fault` has affected. A check waits for this count, to know that the relay has met the fault.
    pub(super) affected: u64,
    /// The messages that the broker has accepted, including those whose acknowledgement was lost.
    pub(super) accepted: u64,
}

impl Faults {
    pub(super) fn set(&self, fault: Fault) {
        locked(&self.0).fault = fault;
    }

    pub(super) fn state(&self) -> State {
        *locked(&self.0)
    }
}

impl Interceptor for Faults {
    fn before(&self, message: &Message) -> Result<(), SendError> {
        let mut state = locked(&self.0);
        if state.fault == Fault::Outage {
            state.affected += 1;
            return Err(SendError::new(SendErrorKind::Unavailable, "injected outage"));
        }
        if message.event.event_type() == POISON {
            return Err(SendError::new(SendErrorKind::Rejected, "injected rejection"));
        }
        Ok(())
    }

    fn after(&self, _message: &Message, outcome: Result<(), SendError>) -> Result<(), SendError> {
        outcome?;

        let mut state = locked(&self.0);
        state.accepted += 1;
        if state.fault == Fault::LostAcknowledgement {
            state.fault = Fault::None;
            state.affected += 1;
            return Err(SendError::new(SendErrorKind::Unknown, "injected timeout"));
        }
        Ok(())
    }
}
