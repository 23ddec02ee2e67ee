//! Builds, validates and diagnoses the webhook sink for the relay.

use super::{WebhookConfig, WebhookOptions, WebhookSink};
use crate::address;
use crate::connector::{Connector, Destinations, Diagnosis, InvalidOption, RelayContext, SinkOptions, check_range};
use crate::error::BuildError;
use crate::units::show_duration;
use async_trait::async_trait;
use std::time::Duration;

// `WebhookConfig` has only the basic options, because a new field would break its users. `WebhookOptions` has all of them.
impl SinkOptions for WebhookConfig {
    fn validate(&self, relay: &RelayContext) -> Result<(), InvalidOption> {
        WebhookOptions::from(self.clone()).validate(relay)
    }

    fn build(&self) -> Result<Box<dyn Connector>, BuildError> {
        WebhookOptions::from(self.clone()).build()
    }
}

impl SinkOptions for WebhookOptions {
    fn validate(&self, relay: &RelayContext) -> Result<(), InvalidOption> {
        for (key, timeout) in [("timeout", self.timeout), ("connect_timeout", self.connect_timeout)] {
            check_range(key, timeout, Duration::from_millis(1)..=Duration::from_secs(3600), show_duration)?;
        }

        // If the relay gave up first, an event that hangs the HTTP server would count as an outage and be retried forever.
        if self.timeout >= relay.send_timeout {
            let hint = "raise relay.send_timeout, or lower the webhook's timeout";
            return Err(InvalidOption::new("timeout", "is not below relay.send_timeout", hint));
        }
        Ok(())
    }

    fn build(&self) -> Result<Box<dyn Connector>, BuildError> {
        Ok(Box::new(WebhookSink::with_options(self)?))
    }

    fn address(&self) -> Option<String> {
        // The relays of a stream compare this address. Without `url` it is empty, because `None` stands for an invalid
        // option.
        self.url.as_deref().map_or(Some(String::new()), address::of_webhook)
    }
}

#[async_trait]
impl Connector for WebhookSink {
    fn set_concurrency(&mut self, requests: usize) {
        self.concurrency = Some(requests.max(1));
    }

    fn warning(&self) -> Option<&str> {
        WebhookSink::warning(self)
    }

    fn validate_destination(&self, destination: &str) -> Result<(), String> {
        self.unusable(destination).map_or(Ok(()), Err)
    }

    fn validate_dead_letter_destination(&self, destination: &str) -> Result<(), String> {
        // The target must differ from `url`, whose server would mistake a dead letter for the event. It also needs a
        // signing key.
        self.endpoints.credentials(&self.dead_letter_target(destination)?).map(drop)
    }

    async fn diagnose(&self, destinations: &Destinations<'_>) -> Vec<Diagnosis> {
        let mut results = Vec::new();
        if let Some(url) = &self.url {
            results.push(match self.client.probe(url).await {
                Ok(Some(redirect)) => Diagnosis::warning(redirect),
                result => Diagnosis::connection(result.map(drop)),
            });
        }

        // Routes may name other servers, so they are checked even if `url` is unavailable.
        let of_routes = self.probe_urls(&destinations.fixed).await;
        results.extend(of_routes.into_iter().map(|result| result.map_or_else(Diagnosis::failed, Diagnosis::warning)));
        results
    }
}
