//! Decides whether an event enters the queue although the consumer does not list its type.
//!
//! A worker's next start may bring a new handler, so only the list of a running worker may filter. A worker passes over
//! the queued events that it does not want. To ignore one here only saves that work. An event of a new type is never ignored.

use super::event::{Outcome, QueueEvent};
use super::policy::Policy;
use crate::database::link::Link;
use crate::roster::heartbeats::Unlisted;
use postbox_engine::SourceError;
use std::borrow::{Borrow, Cow};

impl Link {
    /// Marks the unlisted events that enter the queue. It also records the types that have arrived for the first time.
    pub(crate) async fn keep_unlisted<'a>(
        &self,
        policy: &Policy,
        events: &'a [QueueEvent],
    ) -> Result<Cow<'a, [QueueEvent]>, SourceError> {
        let mut marked = Cow::Borrowed(events);

        for (index, outcome) in self.admit_unlisted(policy, events).await? {
            marked.to_mut()[index].outcome = outcome;
        }
        Ok(marked)
    }

    /// Like [`Link::keep_unlisted`], but returns the index and the new outcome of each such event.
    pub(crate) async fn admit_unlisted(
        &self,
        policy: &Policy,
        events: &[impl Borrow<QueueEvent>],
    ) -> Result<Vec<(usize, Outcome)>, SourceError> {
        let new_types = self.new_types_of(events).await?;
        let mut admitted = Vec::new();

        for (index, event) in events.iter().map(Borrow::borrow).enumerate() {
            // The consumer may have applied a repeated event at a time when it listed that type.
            if event.repeat_of.is_some() || !event.is_unlisted(policy) {
                continue;
            }

            if policy.unlisted == Unlisted::Queue {
                admitted.push((index, Outcome::Offer));
            } else if new_types.contains(&*event.event_type) {
                admitted.push((index, Outcome::Aside));
            }
        }
        Ok(admitted)
    }
}
