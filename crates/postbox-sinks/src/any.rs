//! The enum API of release 0.1.0, kept for programs that use it. New sinks are added to the registry only.

use crate::connector::Connector;
use crate::error::BuildError;
#[cfg(feature = "kafka")]
use crate::kafka;
use crate::stdout;
#[cfg(feature = "webhook")]
use crate::webhook;
use postbox_engine::{Limits, Message, SendError, Sink};
use serde::Deserialize;

/// A sink and its options: `type = "kafka" | "webhook" | "stdout"`. The [`registry`](crate::registry) covers every sink.
///
/// ```
/// let config: postbox_sinks::SinkConfig = serde_json::from_str(r#"{"type": "stdout"}"#)?;
/// let sink = postbox_sinks::build(&config)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
#[non_exhaustive]
#[allow(clippy::large_enum_variant)] // one value per stream
pub enum SinkConfig {
    /// Produces to Kafka topics.
    #[cfg(feature = "kafka")]
    Kafka(kafka::KafkaConfig),
    /// Sends signed HTTP requests.
    #[cfg(feature = "webhook")]
    Webhook(webhook::WebhookConfig),
    /// Prints JSON lines.
    Stdout(stdout::StdoutConfig),
}

/// A sink built from a [`SinkConfig`].
#[non_exhaustive]
#[allow(clippy::large_enum_variant)] // one value per stream
pub enum AnySink {
    /// Produces to Kafka topics.
    #[cfg(feature = "kafka")]
    Kafka(kafka::KafkaSink),
    /// Sends signed HTTP requests.
    #[cfg(feature = "webhook")]
    Webhook(webhook::WebhookSink),
    /// Prints JSON lines.
    Stdout(stdout::StdoutSink),
}

/// Builds a sink without connecting. [`Sink::prepare`] and [`Sink::check`] connect.
///
/// # Errors
/// An option is invalid, or a file cannot be read.
pub fn build(config: &SinkConfig) -> Result<AnySink, BuildError> {
    Ok(match config {
        #[cfg(feature = "kafka")]
        SinkConfig::Kafka(config) => AnySink::Kafka(kafka::KafkaSink::new(config)?),
        #[cfg(feature = "webhook")]
        SinkConfig::Webhook(config) => AnySink::Webhook(webhook::WebhookSink::new(config)?),
        SinkConfig::Stdout(_) => AnySink::Stdout(stdout::StdoutSink::new()),
    })
}

impl AnySink {
    /// The sink's name, for labels and logs.
    pub fn name(&self) -> &'static str {
        match self {
            #[cfg(feature = "kafka")]
            AnySink::Kafka(_) => "kafka",
            #[cfg(feature = "webhook")]
            AnySink::Webhook(_) => "webhook",
            AnySink::Stdout(_) => "stdout",
        }
    }

    fn connector(&self) -> &dyn Connector {
        match self {
            #[cfg(feature = "kafka")]
            AnySink::Kafka(sink) => sink,
            #[cfg(feature = "webhook")]
            AnySink::Webhook(sink) => sink,
            AnySink::Stdout(sink) => sink,
        }
    }

    /// See [`Connector::warning`].
    pub fn warning(&self) -> Option<&str> {
        self.connector().warning()
    }

    /// The error of [`Connector::validate_destination`], if any.
    pub fn unusable(&self, destination: &str) -> Option<String> {
        self.connector().validate_destination(destination).err()
    }

    /// The error of [`Connector::validate_dead_letter_destination`], if any. An empty destination is also unusable.
    pub fn unusable_for_dead_letters(&self, destination: &str) -> Option<String> {
        match destination {
            "" => Some("it is empty".into()),
            _ => self.connector().validate_dead_letter_destination(destination).err(),
        }
    }

    /// The error of [`Connector::validate_template_text`], if any.
    pub fn unusable_part(&self, text: &str) -> Option<String> {
        self.connector().validate_template_text(text).err()
    }

    /// Checks that the destinations exist, and returns one message per problem. Sends no event.
    ///
    /// # Errors
    /// The destination is unavailable.
    pub async fn check_destinations(&self, destinations: &[&str]) -> Result<Vec<String>, SendError> {
        match self {
            #[cfg(feature = "kafka")]
            AnySink::Kafka(sink) => sink.check_topics(destinations).await,
            #[cfg(feature = "webhook")]
            AnySink::Webhook(sink) => Ok(sink.check_urls(destinations).await),
            AnySink::Stdout(_) => {
                let _ = destinations; // unused in a build without other sinks
                Ok(Vec::new())
            }
        }
    }
}

impl Sink for AnySink {
    fn limits(&self) -> Limits {
        self.connector().dyn_limits()
    }

    fn prepare(&self) {
        self.connector().dyn_prepare();
    }

    // Not an `async fn`: Kafka takes its ordering position at the call, not at the first poll.
    fn send(&self, batch: &[Message]) -> impl Future<Output = Vec<Result<(), SendError>>> + Send {
        let sending = match self {
            #[cfg(feature = "kafka")]
            AnySink::Kafka(sink) => Sending::Kafka(sink.send(batch)),
            #[cfg(feature = "webhook")]
            AnySink::Webhook(sink) => Sending::Webhook(sink.send(batch)),
            AnySink::Stdout(sink) => Sending::Stdout(sink.send(batch)),
        };

        async move {
            match sending {
                #[cfg(feature = "kafka")]
                Sending::Kafka(future) => future.await,
                #[cfg(feature = "webhook")]
                Sending::Webhook(future) => future.await,
                Sending::Stdout(future) => future.await,
            }
        }
    }

    async fn check(&self) -> Result<(), SendError> {
        self.connector().dyn_check().await
    }
}

/// The future of one `send`. The futures' types cannot be named, so they are parameters.
enum Sending<#[cfg(feature = "kafka")] A, #[cfg(feature = "webhook")] B, C> {
    #[cfg(feature = "kafka")]
    Kafka(A),
    #[cfg(feature = "webhook")]
    Webhook(B),
    Stdout(C),
}
