//! Changes to held rows that both the relay and the commands make.

pub(super) mod operation;
pub(super) mod orphans;
pub(super) mod replay;
mod timers;
