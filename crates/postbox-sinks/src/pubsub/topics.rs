//! Looks up topics. Pub/Sub acknowledges a message that no subscription and no retention keeps, and drops it.

use super::api::{ListTopicSubscriptionsResponse, Named, Topic};
use super::connection::Connection;
use super::names::Project;
use super::refusal;
use crate::outcome::{Outcome, held};
use postbox_engine::SendError;
use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use tonic::{Code, Status};

/// Lookups count towards a project's quota of 6,000 administrative operations per minute.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(30);

/// What keeps a topic's messages.
pub(super) enum Storage {
    /// The first page of subscriptions. It is empty if the topic retains messages itself.
    Subscriptions(Vec<String>),
    /// The publisher may not look the topic up.
    Hidden,
}

/// When each topic in use was last seen to keep messages.
#[derive(Default)]
pub(super) struct Topics(Mutex<HashMap<String, Instant>>);

impl Topics {
    pub(super) async fn require_storage(&self, connection: &Connection, topic: &str) -> Outcome {
        let seen = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if seen().get(topic).is_none_or(|at| at.elapsed() > LOOKUP_INTERVAL) {
            storage(connection, topic).await?;
            seen().retain(|_, at| at.elapsed() <= LOOKUP_INTERVAL);
            seen().insert(topic.into(), Instant::now());
        }
        Ok(())
    }
}

async fn look_up<R: prost::Message + Default + 'static>(
    connection: &Connection,
    method: &str,
    topic: &str,
) -> Result<R, Status> {
    Box::pin(connection.call(method, ("topic", topic), Named { name: topic.into() })).await
}

/// # Errors
/// The topic is missing, would drop its messages, or cannot be reached.
pub(super) async fn storage(connection: &Connection, topic: &str) -> Result<Storage, SendError> {
    let kept = async {
        let list: ListTopicSubscriptionsResponse =
            look_up(connection, "Publisher/ListTopicSubscriptions", topic).await?;
        let is_kept = !list.subscriptions.is_empty()
            || !list.next_page_token.is_empty()
            || look_up::<Topic>(connection, "Publisher/GetTopic", topic).await?.message_retention_duration.is_some();
        Ok::<_, Status>(is_kept.then_some(list.subscriptions))
    };
    match kept.await {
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
