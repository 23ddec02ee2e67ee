//! Takes the events that consumers ignore out of a stream's batch, so that such a consumer costs almost nothing.
//!
//! The module `store::ignored` explains the shared rows and the samples.

use super::targets::Target;
use crate::database::link::Link;
use crate::roster::list::Roster;
use crate::store::event::QueueEvent;
use crate::store::ignored::{SAMPLE_INTERVAL, SharedRows};
use crate::sync::locked;
use postbox_engine::SourceError;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex};
use tokio::time::Instant;

/// One consumer's events. It shares them with the other consumers, so that it needs no copy of those that it ignores.
pub(super) type Batch = (Target, Vec<Arc<QueueEvent>>);

/// A consumer, its revision and an event type.
type Sample = (String, i64, String);

/// What one database's consumers have ignored recently.
#[derive(Default)]
pub(super) struct Ignoring {
    sampled_at: Mutex<HashMap<Sample, Instant>>,
    /// By consumer, the events that its total in the database lacks. A crash loses only this count.
    uncounted: Mutex<BTreeMap<String, u64>>,
}

/// What [`Ignoring::separate`] has done with a batch.
#[derive(Default)]
pub(super) struct Separated {
    samples: HashMap<Sample, Instant>,
    counts: BTreeMap<String, u64>,
}

impl Ignoring {
    /// Stores the shared rows, and leaves each consumer the events that it needs its own rows for.
    pub(super) async fn separate(
        &self,
        link: &Link,
        roster: &Roster,
        batches: &mut [Batch],
    ) -> Result<Separated, SourceError> {
        let mut separated = Separated::default();
        let mut rows = SharedRows::default();

        for (target, events) in batches {
            for (index, outcome) in link.admit_unlisted(&target.policy, events).await? {
                Arc::make_mut(&mut events[index]).outcome = outcome;
            }

            let revision = roster.get(&target.name).map_or(0, |consumer| consumer.revision);
            let sampled_at = locked(&self.sampled_at);
            let mut seen_types = HashSet::new();
            let before = events.len();

            events.retain(|event| {
                // The consumer may have applied a repeated event at a time when it listed that type.
                if !event.is_unlisted(&target.policy) || event.repeat_of.is_some() {
                    return true;
                }

                if !seen_types.contains(&event.event_type) {
                    seen_types.insert(event.event_type.clone());

                    let sample = (target.name.clone(), revision, event.event_type.clone());
                    if sampled_at.get(&sample).is_none_or(|at| at.elapsed() >= SAMPLE_INTERVAL) {
                        separated.samples.insert(sample, Instant::now());
                        return true;
                    }
                }

                rows.add(event, &target.name);
                false
            });

            if events.len() < before {
                separated.counts.insert(target.name.clone(), (before - events.len()) as u64);
            }
        }

        link.store_shared(rows).await?;
        Ok(separated)
    }

    /// Call this once the batch is stored.
    pub(super) fn confirm(&self, Separated { samples, counts }: Separated) {
        locked(&self.sampled_at).extend(samples);

        let mut uncounted = locked(&self.uncounted);
        for (consumer, events) in counts {
            *uncounted.entry(consumer).or_default() += events;
        }
    }

    /// Adds to the totals in the database, and forgets the old samples.
    pub(super) async fn flush(&self, link: &Link) -> Result<(), SourceError> {
        locked(&self.sampled_at).retain(|_, at| at.elapsed() < SAMPLE_INTERVAL);

        let counts = std::mem::take(&mut *locked(&self.uncounted));
        if counts.is_empty() {
            return Ok(());
        }

        let result = link.count_ignored(&counts).await;
        if result.is_err() {
            self.confirm(Separated { counts, ..Separated::default() });
        }
        result
    }

    pub(super) fn has_counts(&self) -> bool {
        !locked(&self.uncounted).is_empty()
    }
}
