//! Decides whether an event enters the queue although the consumer does not list its type.
//!
//! A worker's next start may bring a new handler, so only the list of a running worker may filter. A worker passes over
//! the queued events that it does not want. To ignore one here only saves that work. An event of a new type is never ignored.

use super::event::{Outcome, QueueEvent};
use super::policy::Policy;
use crate::database::link::Link;
use crate::roster::heartbeats::Unlisted;
use postbox_engine::SourceError;
use std::borrow::Cow;

impl Link {
    /// Marks the unlisted events that enter the queue. It also records the types that have arrived for the first time.
    pub(crate) async fn keep_unlisted<'a>(
        &self,
        policy: &Policy,
        events: &'a [QueueEvent],
    ) -> Result<Cow<'a, [QueueEvent]>, SourceError> {
        let new_types = self.new_types_of(events).await?;
        let mut marked = Cow::Borrowed(events);

        for (index, event) in events.iter().enumerate() {
            // The consumer may have applied a repeated event at a time when it listed that type.
            if event.repeat_of.is_some() || !event.is_unlisted(policy) {
                continue;
            }

            if policy.unlisted == Unlisted::Queue {
                marked.to_mut()[index].outcome = Outcome::Offer;
            } else if new_types.contains(&*event.event_type) {
                marked.to_mut()[index].outcome = Outcome::Keep;
            }
        }
        Ok(marked)
    }
}
