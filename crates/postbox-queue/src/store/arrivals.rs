//! Records which event types have reached each consumer, so that commands can name a handled type that never has. Its name may be
//! mistyped, or its topic may not be read.

use super::event::{Outcome, QueueEvent};
use super::new_types::{TYPES_MAX, can_be_listed};
use super::writer::Writer;
use crate::database::queue::Queue;
use crate::sync::locked;
use postbox_engine::SourceError;
use std::collections::BTreeSet;

impl Writer {
    /// `queue_type` must have the types of these events. It costs a statement only for the first event of a type.
    pub(super) async fn record_arrivals(&self, events: &[QueueEvent]) -> Result<(), SourceError> {
        let is_recorded = |event: &&QueueEvent| {
            event.repeat_of.is_none() && matches!(event.outcome, Outcome::Apply | Outcome::Offer | Outcome::Aside)
        };
        let types = events.iter().filter(is_recorded).map(|event| &event.event_type);

        let unknown = {
            let arrived = locked(&self.link.arrived);
            let known = arrived.get(&self.consumer);
            BTreeSet::from_iter(
                types.filter(|name| known.is_none_or(|known| !known.contains(*name)) && can_be_listed(name)),
            )
        };
        if unknown.is_empty() {
            return Ok(());
        }

        let has_type = format!("event_type IN {}", self.queue.dialect.literals(&unknown));
        self.query("record the event types", self.queue.add_arrival_sql(&self.consumer, &has_type)).await?;

        let mut arrived = locked(&self.link.arrived);
        let known = arrived.entry(self.consumer.clone()).or_default();
        if known.len() > TYPES_MAX {
            known.clear();
        }
        known.extend(unknown.into_iter().cloned());
        Ok(())
    }
}

impl Queue {
    /// The types that a consumer lists, and that have never arrived. One that `has_topics` must have received them itself.
    pub async fn never_arrived(&self, consumer: &str, has_topics: bool) -> Result<Vec<String>, SourceError> {
        // The first row has the list.
        let read_types = format!(
            "SELECT event_types FROM {schema}.queue_consumer WHERE {own_row};
             SELECT event_type FROM {schema}.queue_type WHERE NOT {has_topics} OR {has_arrived}",
            schema = self.schema,
            own_row = self.consumers_sql(Some(consumer)),
            has_arrived = self.has_arrived_sql(consumer),
        );
        let rows = self.query("read the event types", read_types).await?;
        let Some((list, arrived)) = rows.split_first() else { return Ok(Vec::new()) };

        let mut types: BTreeSet<String> = serde_json::from_str(&list.text(0)).unwrap_or_default();
        for row in arrived {
            types.remove(&row.text(0));
        }
        Ok(types.into_iter().collect())
    }

    /// Records that `to` has received the types that `from` has.
    pub(crate) fn share_arrivals_sql(&self, from: &str, to: &str) -> String {
        self.add_arrival_sql(to, &self.has_arrived_sql(from))
    }

    fn add_arrival_sql(&self, consumer: &str, condition: &str) -> String {
        format!(
            "UPDATE {schema}.queue_type
             SET consumers = concat(coalesce(consumers, {line_feed}), {entry})
             WHERE {condition} AND ({has_arrived}) IS NOT TRUE",
            schema = self.schema,
            line_feed = self.dialect.literal("\n"),
            entry = self.dialect.literal(&format!("{consumer}\n")),
            has_arrived = self.has_arrived_sql(consumer),
        )
    }

    fn has_arrived_sql(&self, consumer: &str) -> String {
        format!("position({} IN consumers) > 0", self.dialect.literal(&format!("\n{consumer}\n")))
    }
}
