//! Builds, validates and diagnoses the NATS sink for the relay.

use super::connection::Connection;
use super::message::{validate_subject, validate_subject_text};
use super::scratch::ScratchStream;
use super::{NatsConfig, NatsSink, no_stream, streams};
use crate::connector::{Connector, Destinations, Diagnosis, SinkOptions};
use crate::error::BuildError;
use crate::outcome::invalid_topic;
use crate::receive::Receiver;
use crate::reloading::Reloading;
use crate::scratch::Scratch;
use crate::search::{Expiry, Search};
use async_trait::async_trait;
use postbox_engine::{SendError, SendErrorKind, Sink};
use serde_json::Value;

impl SinkOptions for NatsConfig {
    fn build(&self) -> Result<Box<dyn Connector>, BuildError> {
        Ok(Box::new(NatsSink::new(self)?))
    }

    fn receiver(&self) -> Result<Box<dyn Receiver>, BuildError> {
        let servers = Reloading::new(self, NatsConfig::servers).map_err(|message| BuildError::new("nats", message))?;
        Ok(Box::new(servers))
    }

    fn address(&self) -> Option<String> {
        self.public_address()
    }
}

#[async_trait]
impl Connector for NatsSink {
    fn validate_destination(&self, destination: &str) -> Result<(), String> {
        validate_subject(destination)
    }

    fn validate_template_text(&self, text: &str) -> Result<(), String> {
        validate_subject_text(text)
    }

    fn into_scratch(self: Box<Self>, name: &str) -> Option<Box<dyn Scratch>> {
        Some(Box::new(ScratchStream::new(*self, name)))
    }

    fn can_search(&self) -> bool {
        true
    }

    async fn search(&self, subject: &str, search: &mut Search) -> Result<Expiry, String> {
        let connection = self.link.open().await.map_err(|error| error.message)?;
        let expiry = super::search::search(&connection, subject, search).await?;
        // Without `finish`, the shared connection would be discarded as broken.
        connection.finish(&[]);
        Ok(expiry)
    }

    async fn diagnose(&self, destinations: &Destinations<'_>) -> Vec<Diagnosis> {
        let connected = async {
            self.check().await?;
            self.link.open().await
        };
        let connection = match connected.await {
            Ok(connection) => connection,
            Err(error) => return vec![Diagnosis::failed(error)],
        };

        let mut results = vec![Diagnosis::connection(Ok(()))];
        // A subject with a placeholder is unknown until an event uses it, so it only gets a warning.
        results.extend(destinations.unchecked());
        for subject in &destinations.fixed {
            let found = diagnose_subject(&connection, subject).await.unwrap_or_else(|error| match error.kind {
                // Here this kind means that the user lacks the permission to query JetStream, which publishing does
                // not need.
                SendErrorKind::PlaceUnavailable => vec![Diagnosis::passed(format!("streams are not checked: {error}"))],
                _ => vec![Diagnosis::failed(error)],
            });
            // Subjects of the same stream produce the same lines.
            let new: Vec<_> = found.into_iter().filter(|line| !results.contains(line)).collect();
            results.extend(new);
        }

        connection.finish(&[]);
        results
    }
}

async fn diagnose_subject(connection: &Connection, subject: &str) -> Result<Vec<Diagnosis>, SendError> {
    validate_subject(subject).map_err(invalid_topic)?;

    let Some(name) = streams::name_for(connection, subject).await? else {
        // A query sees only one JetStream domain. If the stream may be in another, not finding it proves nothing.
        return Ok(vec![match streams::foreign_domain_hint(connection).await {
            Some(hint) => Diagnosis::warning(format!("the subject {subject:?} is not checked; hint: {hint}")),
            None => Diagnosis::failed(no_stream(subject)),
        }]);
    };

    Ok(diagnose_stream(&name, &streams::info(connection, &name).await?))
}

/// Reports the settings with which a stream loses acknowledged messages, or never acknowledges any.
fn diagnose_stream(name: &str, info: &Value) -> Vec<Diagnosis> {
    let config = &info["config"];
    let has_size_limit =
        ["max_msgs", "max_bytes", "max_msgs_per_subject"].iter().any(|key| config[key].as_i64() > Some(0));
    let failure = |text: &str| Diagnosis::failed(format!("the stream {name:?} {text}"));
    let warning = |text: &str| Diagnosis::warning(format!("the stream {name:?} {text}"));

    let mut results = Vec::new();
    if config["no_ack"] == true {
        results.push(failure("sends no acknowledgements; hint: turn no_ack off"));
    }
    if config["retention"] == "interest" && info["state"]["consumer_count"] == 0 {
        results.push(failure(
            "has interest retention and no consumer, so it drops every message; hint: create the consumers first",
        ));
    }

    if config["storage"] == "memory" {
        results.push(warning("is kept in memory, so a restart loses it; hint: use file storage"));
    }
    if has_size_limit && config["discard"] == "old" {
        results.push(warning("drops its oldest messages when full; hint: set discard to new"));
    }
    if config["num_replicas"] == 1 {
        results.push(warning("has one replica, so a power failure can lose recent messages; hint: use three"));
    }
    results
}
