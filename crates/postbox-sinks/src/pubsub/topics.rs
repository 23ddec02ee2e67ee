//! Checks that a topic keeps its messages before the sink publishes to it, and caches the result.
//!
//! If a topic has neither a subscription nor a retention of its own, Pub/Sub acknowledges its messages and drops them.
//!
//! The error `held` (`PlaceUnavailable`) delays the event while other aggregates continue.

use super::api::{ListTopicSubscriptionsResponse, Named, Topic};
use super::connection::Connection;
use super::names::Project;
use super::refusal;
use crate::outcome::{Outcome, held};
use postbox_engine::{SendError, SendErrorKind};
use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Code, Status};

/// Lookups count towards a project's quota of 6,000 administrative operations per minute.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(30);
/// The interval between lookups of a topic whose events are held.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Bounds the memory if events choose their own topics.
const TOPICS_MAX: usize = 10_000;

/// What keeps a topic's messages.
pub(super) enum Storage {
    /// The first page of subscriptions. It is empty if the topic retains messages itself.
    Subscriptions(Vec<String>),
    /// The publisher may not look the topic up. The sink then sends unchecked, because publishing needs only
    /// `roles/pubsub.publisher`, while lookups need `roles/pubsub.viewer`.
    Hidden,
}

/// The first page of a topic's subscriptions, or `None` if nothing keeps its messages.
type Lookup = Result<Option<Vec<String>>, Status>;

/// Whether each topic in use takes messages, and until when that is assumed.
#[derive(Default)]
pub(super) struct Topics(Mutex<HashMap<String, (Outcome, Instant)>>);

impl Topics {
    pub(super) async fn require_storage(&self, connection: &Connection, topic: &str) -> Outcome {
        self.cached(topic, subscriptions(connection, topic)).await
    }

    async fn cached(&self, topic: &str, lookup: impl Future<Output = Lookup>) -> Outcome {
        let cache = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let was_kept = match cache().get(topic) {
            Some((outcome, until)) if Instant::now() < *until => return outcome.clone(),
            earlier => matches!(earlier, Some((Ok(()), _))),
        };

        let outcome = match lookup.await {
            // Publishing has a separate quota, so it continues on the result of the last lookup.
            Err(status) if status.code() == Code::ResourceExhausted && was_kept => Ok(()),
            // Nothing shows that this topic keeps its messages, so its events wait.
            Err(status) if status.code() == Code::ResourceExhausted => Err(held(refusal(topic, &status).message)),
            found => match interpret(topic, found) {
                // An outage says nothing about this topic, so it is not cached.
                Err(outage) if outage.kind != SendErrorKind::PlaceUnavailable => return Err(outage),
                result => result.map(drop),
            },
        };

        let mut cache = cache();
        if cache.len() >= TOPICS_MAX {
            cache.clear();
        }
        let interval = if outcome.is_ok() { LOOKUP_INTERVAL } else { RETRY_INTERVAL };
        cache.insert(topic.into(), (outcome.clone(), Instant::now() + interval));
        outcome
    }
}

async fn look_up<R: prost::Message + Default + 'static>(
    connection: &Connection,
    method: &str,
    topic: &str,
) -> Result<R, Status> {
    Box::pin(connection.call(method, ("topic", topic), Named { name: topic.into() })).await
}

/// Looks the topic up without the cache.
///
/// # Errors
/// The topic is missing, would drop its messages, or cannot be reached.
pub(super) async fn storage(connection: &Connection, topic: &str) -> Result<Storage, SendError> {
    interpret(topic, subscriptions(connection, topic).await)
}

async fn subscriptions(connection: &Connection, topic: &str) -> Lookup {
    let list: ListTopicSubscriptionsResponse = look_up(connection, "Publisher/ListTopicSubscriptions", topic).await?;
    // An empty page with a token for the next one does not show that the topic has no subscription.
    let is_kept = !list.subscriptions.is_empty()
        || !list.next_page_token.is_empty()
        || look_up::<Topic>(connection, "Publisher/GetTopic", topic).await?.message_retention_duration.is_some();
    Ok(is_kept.then_some(list.subscriptions))
}

fn interpret(topic: &str, lookup: Lookup) -> Result<Storage, SendError> {
    match lookup {
        Ok(Some(subscriptions)) => Ok(Storage::Subscriptions(subscriptions)),
        Ok(None) => Err(held(format!(
            "{topic} has no subscription, so Pub/Sub would drop its messages; hint: create a subscription with \
             --enable-message-ordering"
        ))),
        Err(status) if status.code() == Code::PermissionDenied => Ok(Storage::Hidden),
        Err(status) => Err(refusal(topic, &status)),
    }
}

/// Shows that the server answers and accepts the credentials. The topic need not exist.
pub(super) async fn probe(connection: &Connection, project: &Project) -> Outcome {
    let topic = format!("projects/{}/topics/postbox-check", project.0);
    match look_up::<Topic>(connection, "Publisher/GetTopic", &topic).await {
        Err(status) if !matches!(status.code(), Code::NotFound | Code::PermissionDenied) => {
            Err(refusal(&topic, &status))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_exhausted_quota_holds_only_new_topics_and_failures_are_remembered() {
        let topics = Topics::default();
        let outcome =
            async |topic, lookup: Lookup| topics.cached(topic, async { lookup }).await.map_err(|error| error.kind);
        let exhausted = || Err(Status::resource_exhausted("administrator operations"));
        let held = Err(SendErrorKind::PlaceUnavailable);

        // `None` is a topic that drops its messages. An empty list is one that retains them without a subscription.
        assert_eq!(outcome("orders", Ok(None)).await, held);
        assert_eq!(outcome("orders", Ok(Some(Vec::new()))).await, held, "not looked up again");
        tokio::time::advance(RETRY_INTERVAL).await;
        assert_eq!(outcome("orders", Ok(Some(Vec::new()))).await, Ok(()));

        tokio::time::advance(LOOKUP_INTERVAL).await;
        assert_eq!(outcome("new", exhausted()).await, held);
        assert_eq!(outcome("orders", exhausted()).await, Ok(()));

        tokio::time::advance(LOOKUP_INTERVAL).await;
        assert_eq!(outcome("orders", Ok(None)).await, held);
    }
}
