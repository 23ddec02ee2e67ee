//! Short-lived admin clients and consumers with the sink's connection settings, for checks and monitoring.

use super::KafkaSink;
use postbox_auth::kafka::Subscription;
use rdkafka::TopicPartitionList;
use rdkafka::admin::{AdminClient, AdminOptions, ResourceSpecifier};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Covers a new connection and one request.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);

/// The delay between requests while a group has no coordinator.
const COORDINATOR_PAUSE: Duration = Duration::from_millis(200);

/// A client, and its supply of login tokens. Destroying a client blocks, so that happens on a thread of its own.
pub(super) struct SideClient<C: Send + Sync + 'static> {
    pub(super) client: Arc<C>,
    /// Keeps the client's credentials fresh until it is dropped. It is unrelated to a subscription to topics.
    subscription: Option<Subscription>,
}

impl<C: Send + Sync + 'static> Drop for SideClient<C> {
    fn drop(&mut self) {
        let subscription = self.subscription.take();
        let client = self.client.clone();

        std::thread::spawn(move || {
            drop(subscription);
            // Wait until `self.client` is dropped, so that this thread holds the last reference.
            while Arc::strong_count(&client) > 1 {
                std::thread::sleep(Duration::from_millis(10));
            }
        });
    }
}

impl KafkaSink {
    pub(super) fn admin(&self) -> KafkaResult<SideClient<AdminClient<DefaultClientContext>>> {
        let client: Arc<AdminClient<DefaultClientContext>> = Arc::new(self.client_config()?.create()?);
        let subscription = self.cluster.supply_credentials(&client, AdminClient::inner);
        Ok(SideClient { client, subscription })
    }

    /// Reads a topic's setting. Returns `None` if that fails, for example because the user lacks DescribeConfigs.
    pub(super) async fn topic_setting(&self, topic: &str, name: &str) -> Option<String> {
        let admin = self.admin().ok()?;
        let options = AdminOptions::new().request_timeout(Some(TIMEOUT));

        let mut configs = admin.client.describe_configs([&ResourceSpecifier::Topic(topic)], &options).await.ok()?;
        let config = configs.pop()?.ok()?;
        config.get(name)?.value.clone()
    }

    /// A consumer that never joins its group and never commits, so the group's members do not notice it.
    pub(super) fn consumer(&self, group: &str) -> KafkaResult<SideClient<BaseConsumer>> {
        self.consumer_with(group, &[])
    }

    pub(super) fn consumer_with(
        &self,
        group: &str,
        settings: &[(&str, &str)],
    ) -> KafkaResult<SideClient<BaseConsumer>> {
        let mut config = self.client_config()?;
        for (key, value) in settings {
            config.set(*key, *value);
        }
        // These come last, so that `settings` cannot make the consumer commit offsets or create a topic by itself.
        config.set("group.id", group).set("enable.auto.commit", "false").set("allow.auto.create.topics", "false");

        let client: Arc<BaseConsumer> = Arc::new(config.create()?);
        let subscription = self.cluster.supply_credentials(&client, BaseConsumer::client);
        Ok(SideClient { client, subscription })
    }
}

impl SideClient<BaseConsumer> {
    /// Runs blocking calls on the blocking thread pool.
    pub(super) async fn call<T: Send + 'static>(&self, work: impl FnOnce(&BaseConsumer) -> T + Send + 'static) -> T {
        let consumer = self.client.clone();
        tokio::task::spawn_blocking(move || work(&consumer)).await.expect("a Kafka request does not panic")
    }
}

/// Reads the group's committed offsets. Waits for the group's coordinator, which a new cluster elects on first use, and
/// which moves when a broker restarts.
pub(super) fn committed_offsets(
    consumer: &BaseConsumer,
    partitions: &TopicPartitionList,
) -> KafkaResult<TopicPartitionList> {
    use RDKafkaErrorCode::{CoordinatorLoadInProgress, CoordinatorNotAvailable, NotCoordinator};
    let deadline = Instant::now() + TIMEOUT;

    loop {
        let result = consumer.committed_offsets(partitions.clone(), TIMEOUT);
        let code = result.as_ref().err().and_then(KafkaError::rdkafka_error_code);
        let lacks_coordinator =
            matches!(code, Some(NotCoordinator | CoordinatorNotAvailable | CoordinatorLoadInProgress));

        if !lacks_coordinator || Instant::now() >= deadline {
            return result;
        }
        std::thread::sleep(COORDINATOR_PAUSE);
    }
}
