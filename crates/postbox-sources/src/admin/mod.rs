//! What operators can ask of a source: the [`Admin`] interface and its results. The engine does not use this module.

mod interface;
pub(crate) mod progress;
pub(crate) mod sample;
mod types;

pub(crate) use interface::find_part;
pub use interface::{Admin, Progress, StatusUpdates};
pub use types::{Finding, Migrated, Preview, Resend, Roles, RoutingSample, SlotStatus, StreamStatus, Trace};
