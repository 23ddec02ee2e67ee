//! The webhook sink: sends one POST per event, signed according to the Standard Webhooks specification.
//!
//! For each event, `address` validates the URL, `endpoints` supplies its credentials, and `headers` and `sign` build
//! the request. The request then waits for a slot at the `gate` of its URL and of its origin, where `flow` makes the
//! decisions. `client` sends the request, `response` classifies the result, and `verdict` decides what a failure means
//! for the event and for the destination.
//!
//! The *primary* destination is the sink's `url`. Its outage pauses the stream, while an outage of any other
//! destination delays only that destination's events.

mod address;
mod chat;
mod client;
mod connector;
mod endpoints;
mod flow;
mod gate;
mod headers;
mod options;
mod redirect;
mod response;
mod sign;
mod verdict;

pub use chat::{post, say};
pub use options::{EndpointOptions, WebhookConfig, WebhookOptions};

use crate::BuildError;
use crate::outcome::{held, unavailable};
use client::Client;
use endpoints::Endpoints;
use flow::Signal;
use gate::{Gates, Permit};
use postbox_engine::{Limits, Message, SendError, SendErrorKind, Sink};
use response::{Cause, Failure};
use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;
use url::{Position, Url};
use verdict::{Context, FailedEvents};

/// Delivers events as HTTP POST requests.
pub struct WebhookSink {
    client: Client,
    url: Option<Url>,
    endpoints: Endpoints,
    allow_private: bool,
    timeout: Duration,
    /// The stream's `concurrency`, if set.
    concurrency: Option<usize>,
    url_gates: Gates,
    origin_gates: Gates,
    failed_events: Mutex<FailedEvents>,
}

/// The request slots of a shard by default. One URL gets at most half of them.
/// A slot is the right to have one request in flight, and a shard is a subset of the stream's aggregates.
const SLOTS: usize = 32;

/// The limit for the bytes of one batch, which is a single event here.
const BATCH_BYTES_MAX: usize = 16 << 20;

impl WebhookSink {
    /// Creates the sink from its basic options, without connecting.
    ///
    /// # Errors
    /// See [`WebhookSink::with_options`].
    pub fn new(config: &WebhookConfig) -> Result<WebhookSink, BuildError> {
        WebhookSink::with_options(&config.clone().into())
    }

    /// Creates the sink without connecting.
    ///
    /// # Errors
    /// An option is invalid, or a file cannot be read.
    pub fn with_options(options: &WebhookOptions) -> Result<WebhookSink, BuildError> {
        let error = |message: String| BuildError::new("webhook", message);
        let url = options.url.as_ref().map(|text| address::check_url(text, options.allow_private)).transpose();
        let url = url.map_err(|e| error(format!("`url`: {e}")))?;

        Ok(WebhookSink {
            endpoints: Endpoints::new(options, url.as_ref()).map_err(error)?,
            client: Client::new(options)?,
            allow_private: options.allow_private,
            timeout: options.timeout,
            concurrency: None,
            // The argument names the primary destination: by its URL without the fragment, and by its origin.
            url_gates: Gates::for_urls(url.as_ref().map(|url| &url[..Position::AfterQuery])),
            origin_gates: Gates::for_origins(url.as_ref().map(|url| &url[..Position::BeforePath])),
            failed_events: Mutex::default(),
            url,
        })
    }

    /// Returns a warning if the sink has no `url`, which is valid but rarely intended.
    pub fn warning(&self) -> Option<&str> {
        let warning =
            "`url` is not set, so events whose destination is not a URL fail and become dead; hint: set `url`";
        self.url.is_none().then_some(warning)
    }

    /// Returns the reason why `destination` is invalid, or `None` if it is valid. Does not connect.
    pub fn unusable(&self, destination: &str) -> Option<String> {
        self.target(destination).and_then(|url| self.endpoints.credentials(&url).map(drop)).err()
    }

    /// Returns the destination if it is a URL, and the configured `url` otherwise.
    fn target(&self, destination: &str) -> Result<Url, String> {
        // Any scheme counts, so that a mistyped one is an error instead of a delivery to the wrong receiver.
        if destination.contains("://") {
            return address::check_url(destination, self.allow_private);
        }

        let no_url = || {
            format!(
                "destination {destination:?} is not a URL, and the sink has no `url`; \
                 hint: set `url`, or route to a URL"
            )
        };
        self.url.clone().ok_or_else(no_url)
    }

    /// Returns the URL for dead letters. Rejects `url`, whose receiver would mistake a dead letter for the event.
    pub(crate) fn dead_letter_target(&self, destination: &str) -> Result<Url, String> {
        let url = self.target(destination)?;
        if self.url.as_ref() == Some(&url) {
            return Err(
                "dead letters would go to the live receiver; hint: set dead_topic to a URL other than `url`".into()
            );
        }
        Ok(url)
    }

    /// Validates and probes each distinct destination, and returns one message per problem. Skips the sink's own `url`,
    /// which [`Sink::check`] probes.
    pub async fn check_urls(&self, destinations: &[&str]) -> Vec<String> {
        self.probe_urls(destinations).await.into_iter().filter_map(Result::err).collect()
    }

    /// Like `check_urls`, but also returns the warnings, as `Ok`.
    async fn probe_urls(&self, destinations: &[&str]) -> Vec<Result<String, String>> {
        let mut results = Vec::new();
        for destination in BTreeSet::from_iter(destinations) {
            let validated =
                self.target(destination).and_then(|url| self.endpoints.credentials(&url).map(|_| url.clone()));
            match validated {
                Ok(url) if Some(&url) == self.url.as_ref() => {} // `check` probes this URL.
                Ok(url) => results.extend(self.client.probe(&url).await.map_err(|error| error.message).transpose()),
                Err(reason) => results.push(Err(reason)),
            }
        }
        results
    }

    /// Sends one message, unless its destination is suspended or has no free slot.
    async fn post(&self, message: &Message) -> Result<(), SendError> {
        let is_dead_letter = message.event.dead_id().is_some();
        let url = if is_dead_letter {
            self.dead_letter_target(&message.destination)
        } else {
            self.target(&message.destination)
        };
        // A change of configuration can fix a URL or its credentials, so `Failed` allows retries. Invalid headers
        // belong to the event, so `Rejected` makes it dead at once.
        let url = url.map_err(|reason| SendError::new(SendErrorKind::Failed, reason))?;
        let secrets =
            self.endpoints.credentials(&url).map_err(|reason| SendError::new(SendErrorKind::Failed, reason))?;
        let mut headers =
            headers::headers(message).map_err(|reason| SendError::new(SendErrorKind::Rejected, reason))?;

        let call = gate::Call {
            event: message.event.event_id(),
            is_dead_letter,
            slots: self.limits().in_flight_max,
            // With an explicit `concurrency`, a stream's only destination may use all slots instead of half.
            may_take_all: self.concurrency.is_some(),
            timeout: self.timeout,
        };
        let url_permit = self.url_gates.enter(&url[..Position::AfterQuery], &call).await?;
        // The origin's gate does not see the events that wait for their URL, so it cannot count the shards itself.
        let call = gate::Call { slots: url_permit.slots(), ..call };
        let origin_permit = self.origin_gates.enter(&url[..Position::BeforePath], &call).await?;

        // An unreadable secret file is not the event's fault. `unavailable` pauses the stream, and `held` delays the event.
        let outage = |reason| if url_permit.is_primary() { unavailable(reason) } else { held(reason) };
        let credentials = secrets.recent().map_err(outage)?;

        let body = message.body().unwrap_or_default().to_vec();
        credentials.apply(&message.id_text(), &body, &mut headers);
        let began = Instant::now();
        match self.client.post(&url, headers, body).await {
            Ok(()) => {
                lock(&self.failed_events).forget(url_permit.id(), call.event);
                url_permit.report(began, &Signal::Accepted);
                origin_permit.report(began, &Signal::Accepted);
                Ok(())
            }
            Err(mut failure) => {
                // The secret may have been rotated, so the next request reads its file again. Receivers answer an outdated
                // signature with 400 (`Refused`) as well as with 401 (`Misconfigured`).
                if matches!(failure.cause, Cause::Misconfigured | Cause::Refused) {
                    secrets.expire();
                }
                failure.body = credentials.redact(&failure.body);
                Err(self.judge(&failure, call.event, began, [&url_permit, &origin_permit]))
            }
        }
    }

    /// Records a failure at both gates, and returns the error for the relay.
    fn judge(&self, failure: &Failure, event: [u8; 16], began: Instant, gates: [&Permit<'_>; 2]) -> SendError {
        let [url_permit, origin_permit] = gates;
        // A failure to connect concerns every URL of the origin.
        let concerned = if failure.cause == Cause::Unreachable { origin_permit } else { url_permit };
        let health = url_permit.health(began);
        let now = Instant::now();
        let history = lock(&self.failed_events).record(url_permit.id(), event, health.accepted, now);
        let context = Context { history, health, is_primary: concerned.is_primary() };
        let (mut error, signal) = verdict::judge(failure, &context);

        // Where every event has its own URL, only the origin can adapt to overload. A URL's first result may therefore
        // throttle the origin, but never suspends it. Later failures are left to the URL's gate, and only show that the
        // origin answers.
        if failure.cause != Cause::Unreachable {
            let origin_signal = if health.is_new { signal.load_only() } else { Signal::Answered };
            origin_permit.report(began, &origin_signal);
        }

        // A retry before the end of the suspension would be turned away at the gate.
        if let Some(suspended_for) = concerned.report(began, &signal)
            && error.kind == SendErrorKind::PlaceUnavailable
        {
            error.retry_after = error.retry_after.max(Some(suspended_for));
        }
        error
    }
}

impl Sink for WebhookSink {
    fn limits(&self) -> Limits {
        // One event per request, so that each response applies to exactly one event.
        let in_flight_max = self.concurrency.unwrap_or(SLOTS);
        Limits { batch_max: 1, bytes_max: BATCH_BYTES_MAX, in_flight_max, keeps_key_order: false }
    }

    async fn send(&self, batch: &[Message]) -> Vec<Result<(), SendError>> {
        let mut outcomes = Vec::with_capacity(batch.len());
        for message in batch {
            outcomes.push(self.post(message).await);
        }
        outcomes
    }

    async fn check(&self) -> Result<(), SendError> {
        match &self.url {
            Some(url) => self.client.probe(url).await.map(drop),
            None => Ok(()),
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
