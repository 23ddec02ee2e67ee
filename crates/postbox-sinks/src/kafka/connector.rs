//! Builds, validates and diagnoses the Kafka sink for the relay.
//!
//! `KafkaConfig` has the basic options. `KafkaSettings` wraps it, and adds authentication with OIDC or Amazon MSK's IAM.

use super::scratch::ScratchTopic;
use super::{KafkaConfig, KafkaSettings, KafkaSink};
use crate::address;
use crate::connector::{Connector, ConsumerLag, Destinations, Diagnosis, SinkOptions};
use crate::error::BuildError;
use crate::receive::Receiver;
use crate::scratch::Scratch;
use crate::search::{Expiry, Search};
use async_trait::async_trait;
use postbox_engine::{Message, Sink};

impl SinkOptions for KafkaConfig {
    fn build(&self) -> Result<Box<dyn Connector>, BuildError> {
        Ok(Box::new(KafkaSink::new(self)?))
    }

    fn message_bytes_max(&self) -> Option<usize> {
        Some(self.message_bytes_max)
    }
}

impl SinkOptions for KafkaSettings {
    fn build(&self) -> Result<Box<dyn Connector>, BuildError> {
        Ok(Box::new(KafkaSink::with_settings(self)?))
    }

    fn receiver(&self) -> Result<Box<dyn Receiver>, BuildError> {
        Ok(Box::new(KafkaSink::with_settings(self)?))
    }

    fn message_bytes_max(&self) -> Option<usize> {
        Some(self.config.message_bytes_max)
    }

    fn address(&self) -> Option<String> {
        Some(address::of_servers(&self.config.brokers))
    }
}

#[async_trait]
impl Connector for KafkaSink {
    fn warning(&self) -> Option<&str> {
        KafkaSink::warning(self)
    }

    fn validate_destination(&self, topic: &str) -> Result<(), String> {
        KafkaSink::unusable(topic).map_or(Ok(()), Err)
    }

    fn validate_template_text(&self, text: &str) -> Result<(), String> {
        KafkaSink::unusable_part(text).map_or(Ok(()), Err)
    }

    async fn diagnose(&self, topics: &Destinations<'_>) -> Vec<Diagnosis> {
        let mut results = vec![Diagnosis::connection(self.check().await)];
        if !results[0].is_ok() {
            return results; // the topic check would fail on the same brokers
        }

        match self.check_topics(&topics.fixed).await {
            Ok(problems) => results.extend(problems.into_iter().map(Diagnosis::failed)),
            Err(error) => results.push(Diagnosis::failed(error)),
        }

        if topics.has_templates {
            results.push(Diagnosis::passed("topics with {..} depend on the event, and are checked on first use"));
        }
        results.extend(self.diagnose_auto_creation().await);
        results
    }

    fn into_scratch(self: Box<Self>, name: &str) -> Option<Box<dyn Scratch>> {
        Some(Box::new(ScratchTopic::new(*self, name)))
    }

    async fn consumer_lag(&self, group: &str) -> Result<Vec<ConsumerLag>, String> {
        self.lag(group).await
    }

    fn can_search(&self) -> bool {
        true
    }

    async fn search(&self, topic: &str, search: &mut Search) -> Result<Expiry, String> {
        self.search_topic(topic, search).await
    }

    fn placement(&self, message: &Message) -> u32 {
        // The partition count is unknown here. With `usize::MAX` partitions, `partition` returns the key's whole hash,
        // which the caller reduces modulo the real count.
        let hash = || super::topics::partition(message.key().unwrap_or_default(), usize::MAX) as u32;
        message.partition().map_or_else(hash, i32::cast_unsigned)
    }
}
