//! A temporary topic for `postbox verify`, with an ordered subscription of the same name.

use super::api::{Named, Present, Subscription};
use super::connection::{Connection, Service, describe};
use super::receiver::Puller;
use crate::link::Endpoint;
use crate::receive::Reader;
use crate::scratch::{ReadBack, Scratch};
use async_trait::async_trait;

pub(super) struct ScratchTopic {
    pub(super) service: Service,
    pub(super) name: String,
}

impl ScratchTopic {
    /// The full names of the topic and the subscription.
    fn names(&self) -> Result<(String, String), String> {
        let project = &self.service.project;
        // The name may be a full one, as in `projects/PROJECT/topics/NAME`.
        Ok((project.topic(&self.name)?, project.subscription(&self.name.replace("/topics/", "/subscriptions/"))?))
    }
}

/// Calls a gRPC method, and ignores the fields of its reply. Google routes the call by `resource`, which is the name and
/// the value of one field of the request.
async fn call(
    connection: &Connection,
    method: &str,
    resource: (&str, &str),
    request: impl prost::Message + 'static,
) -> Result<(), String> {
    Box::pin(connection.call(method, resource, request)).await.map(|Present {}| ()).map_err(|status| describe(&status))
}

async fn delete_topic(connection: &Connection, topic: &str) -> Result<(), String> {
    call(connection, "Publisher/DeleteTopic", ("topic", topic), Named { name: topic.into() }).await
}

#[async_trait]
impl Scratch for ScratchTopic {
    fn kind(&self) -> &'static str {
        "Pub/Sub topic and subscription"
    }

    fn topic(&self) -> &str {
        &self.name
    }

    async fn create(&self) -> Result<(), String> {
        let (topic, name) = self.names()?;
        let connection = self.service.connect().await?;

        call(&connection, "Publisher/CreateTopic", ("name", &topic), Named { name: topic.clone() }).await?;

        let subscription = Subscription {
            name: name.clone(),
            topic: topic.clone(),
            enable_message_ordering: true,
            ..Default::default()
        };
        let created = call(&connection, "Subscriber/CreateSubscription", ("name", &name), subscription).await;
        if created.is_err() {
            delete_topic(&connection, &topic).await?;
        }
        created
    }

    async fn read(&mut self) -> Result<Vec<ReadBack>, String> {
        let (_, subscription) = self.names()?;
        // `usize::MAX` is the batch size: the read takes as many messages as one pull can return.
        let mut puller = Puller::open(&self.service, &subscription, usize::MAX).await?;

        let messages = ReadBack::all(puller.fetch().await?);
        if !messages.is_empty() {
            puller.acknowledge().await?;
        }
        Ok(messages)
    }

    async fn remove(&self) -> Result<(), String> {
        let (topic, name) = self.names()?;
        let connection = self.service.connect().await?;

        call(&connection, "Subscriber/DeleteSubscription", ("subscription", &name), Named { name: name.clone() })
            .await?;
        delete_topic(&connection, &topic).await
    }
}
