//! Decides about the events for which the presence of an id in the inbox is not the whole answer.
//!
//! - An event with the id of a different one is no duplicate. It gets an id of its own, and is dead.
//! - A repeated message whose id the inbox may have forgotten is set aside: it is stored as discarded.
//!
//! Both are rare, so an ordinary batch is stored without a lookup.

use super::digest::Digest;
use super::event::{Outcome, QueueEvent};
use super::writer::Writer;
use postbox_db::internal::sql::{Dialect, join};
use postbox_engine::SourceError;
use std::collections::{HashMap, HashSet};
use uuid::Uuid;

/// Is part of the error of each event that was set aside, so that an operator can select those.
pub(crate) const SET_ASIDE: &str = "may have been applied";

/// What the inbox has for the ids of a batch.
#[derive(Default)]
struct Records {
    digests: HashMap<Uuid, Digest>,
    /// The events that were never applied, because of their type.
    ignored: HashSet<Uuid>,
}

/// Whether the batch has a repeated message, or one id with two digests.
pub(super) fn is_needed(events: &[QueueEvent]) -> bool {
    let mut digests = HashMap::with_capacity(events.len());

    events.iter().any(|event| {
        let first = *digests.entry(event.event_id).or_insert(event.digest);
        event.repeat_of.is_some() || first != event.digest
    })
}

impl Writer {
    /// The events as they are to be stored.
    pub(super) async fn screen(&self, events: &[QueueEvent]) -> Result<Vec<QueueEvent>, SourceError> {
        // In this order, an id that expires meanwhile shows in one of the two.
        let mut records = self.records(events).await?;
        let horizon = self.link.horizon(&self.consumer).await?;
        let additions = self.link.confirm_additions(&self.consumer, &self.policy.additions).await?;

        let mut events = events.to_vec();
        let mut set_aside = 0;
        let mut reused_ids = Vec::new();
        for event in &mut events {
            let id = event.event_id;
            let is_known = records.digests.contains_key(&id);
            let stored = *records.digests.entry(id).or_insert(event.digest);

            if !stored.matches(event.digest) {
                self.separate(event);
                reused_ids.push(id);
                continue;
            }
            event.digest = stored;

            // Sequence numbers never expire, and so show a repeat by themselves.
            let can_repeat = self.wants(event) && !records.ignored.contains(&id) && !self.policy.requires_sequence;
            let Some(written_at) = event.repeat_of.filter(|_| can_repeat) else { continue };

            let wanted_since = additions.wanted_since(&event.topic, &event.event_type);
            let may_be_forgotten = horizon.is_some_and(|horizon| written_at.max(wanted_since) <= horizon);

            // A known event is dropped as a duplicate, unless its id expires before the batch is stored.
            if is_known || may_be_forgotten {
                set_aside += usize::from(!is_known);
                event.outcome = Outcome::Discarded(format!(
                    "the event came again, and {SET_ASIDE} before its id expired from the inbox; hint: to apply it \
                     anyway, retry it with --state discarded"
                ));
            }
        }

        self.log(set_aside, &reused_ids);
        Ok(events)
    }

    fn wants(&self, event: &QueueEvent) -> bool {
        matches!(event.outcome, Outcome::Apply | Outcome::Dead(_)) && !event.is_unlisted(&self.policy)
    }

    /// The new id is the same for each delivery. Inboxes store it, so this rule must never change.
    fn separate(&self, event: &mut QueueEvent) {
        let id = event.event_id;
        let name = format!("postbox.reused_id\n{id}\n{}", event.digest.0);
        event.event_id = postbox::to_event_id(&name).expect("the name is not empty");
        event.is_repeat = false;
        event.has_reused_id = true;

        if self.wants(event) {
            event.outcome = Outcome::Skipped(format!(
                "its id {id} belongs to an earlier event of another type or aggregate; hint: have the producer give each \
                 event its own id; to apply this one too, retry it by its new id {}",
                event.event_id
            ));
        } else if matches!(event.outcome, Outcome::Offer | Outcome::Aside) {
            // A later handler must not apply it unnoticed, so it is ignored like any other event of an unlisted type.
            event.outcome = Outcome::Apply;
        }
    }

    fn log(&self, set_aside: usize, reused_ids: &[Uuid]) {
        let consumer = &self.consumer;

        if set_aside > 0 {
            tracing::warn!(
                %consumer,
                events = set_aside,
                "set aside repeated events that are older than the inbox remembers; hint: see `postbox check`"
            );
        }
        if let Some(first) = reused_ids.first() {
            tracing::warn!(
                %consumer,
                %first,
                events = reused_ids.len(),
                "events have the ids of other events; hint: `postbox events list --state dead` shows those that \
                 still need a retry"
            );
        }
    }

    async fn records(&self, events: &[QueueEvent]) -> Result<Records, SourceError> {
        let queue = &self.queue;
        let schema = &queue.schema;
        let name = self.name();
        let event_id = queue.uuid_text_sql("e.event_id");
        let ids = Vec::from_iter(events.iter().map(|event| event.event_id));
        let ignored = HashSet::<Uuid>::from_iter(self.link.find_in("queue_ignored", &self.consumer, &ids).await?);

        // The last column tells whether the row is from the inbox.
        let columns = format!("{event_id}, coalesce(e.digest, 0), 1");
        let mut find_events = self.link.lookup_sql(&columns, "inbox", &self.consumer, &ids);

        // An event can outstay its row in the inbox. On PostgreSQL, an attempt to store the batch restores that row.
        if queue.dialect == Dialect::MySql {
            let ids = join(ids.iter().map(|id| queue.uuid_sql(*id)), ",");
            find_events += &format!(
                "; SELECT {event_id}, e.digest, FALSE
                 FROM {schema}.queue e FORCE INDEX (queue_event_id)
                 WHERE e.consumer = {name} AND e.event_id IN ({ids}) AND e.digest IS NOT NULL"
            );
        }

        let mut records = Records::default();
        for row in self.query("look up repeated events", find_events).await? {
            let id: Uuid = row.text(0).parse().expect("the column holds a UUID");
            records.digests.insert(id, Digest(row.int(1)?));
            if row.flag(2)? {
                records.ignored.extend(ignored.get(&id).copied());
            }
        }
        Ok(records)
    }
}
