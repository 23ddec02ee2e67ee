//! Finds out whether the brokers create missing topics, for `postbox check`.
//!
//! This reads a broker's configuration. Probing with an unused name would leave a topic behind.

use super::KafkaSink;
use super::side_clients::TIMEOUT;
use crate::connector::Diagnosis;
use rdkafka::admin::{AdminOptions, ResourceSpecifier};

impl KafkaSink {
    /// Returns a note unless automatic topic creation is known to be off.
    pub(super) async fn diagnose_auto_creation(&self) -> Option<Diagnosis> {
        if self.client.get("allow.auto.create.topics") == Some("false") {
            return None;
        }

        match self.brokers_auto_create().await {
            Some(false) => None,
            Some(true) => Some(Diagnosis::warning(
                "the brokers auto-create topics, so a missing or misspelled topic is created with default \
                 settings on first use; hint: set auto.create.topics.enable=false on the brokers, or \
                 options = { \"allow.auto.create.topics\" = \"false\" }",
            )),
            None => Some(Diagnosis::passed(
                "cannot tell whether the brokers auto-create topics; that needs DescribeConfigs on the cluster",
            )),
        }
    }

    /// Reads `auto.create.topics.enable` from one broker. Returns `None` if the broker does not reveal it.
    async fn brokers_auto_create(&self) -> Option<bool> {
        let broker = self.metadata().await.ok()?.brokers().first()?.id();
        let admin = self.admin().ok()?;
        let resources = [ResourceSpecifier::Broker(broker)];
        let options = AdminOptions::new().request_timeout(Some(TIMEOUT));

        let described = admin.client.describe_configs(&resources, &options).await;
        let configuration = described.ok()?.pop()?.ok()?;
        configuration.get("auto.create.topics.enable")?.value.as_deref()?.parse().ok()
    }
}
