//! The validated options of `postbox init`, from which every file is rendered.

use super::choices::{Database, Existing, Language, Order};
use super::names::EventType;
use postbox_sinks::registry::SinkType;
use std::time::Duration;

pub(super) struct Answers {
    pub(super) domain: String,
    /// At least one event type. The service publishes the first.
    pub(super) events: Vec<EventType>,
    pub(super) sink: SinkType,
    /// Peak events per second.
    pub(super) volume: u32,
    pub(super) order: Order,
    pub(super) retention: Duration,
    pub(super) language: Language,
    pub(super) database: Database,
    pub(super) existing: Existing,
}
