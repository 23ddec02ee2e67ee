//! The webhook sink: sends one signed POST per event, following the Standard Webhooks specification.
//!
//! A *receiver* is an origin (scheme, host and port). The *primary* receiver is the one in the sink's `url`. Its outage
//! pauses the stream, while an outage of any other receiver delays only that receiver's events.
//!
//! For each event, `address` validates the URL, `breaker` skips receivers known to be unavailable, and `sign` signs the
//! request. Then `response` classifies the result, and `attribution` decides whether an ambiguous failure counts
//! against the event. The sink never follows redirects, and contacts private addresses only with `allow_private`.

mod address;
mod attribution;
mod breaker;
mod chat;
mod connector;
mod response;
mod sign;

pub use chat::say;

use crate::BuildError;
use crate::settings::{read_secret, secret};
use crate::units::duration;
use address::Resolver;
use attribution::{DeliveryHistory, Fault};
use breaker::CircuitBreakers;
use postbox_engine::{Headers, Limits, Message, SendError, SendErrorKind, Sink};
use reqwest::Method;
use reqwest::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use secrecy::SecretString;
use serde::Deserialize;
use sign::Signer;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::Instant;
use url::{Position, Url};

/// Configuration of the webhook sink.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WebhookConfig {
    /// The URL for events whose destination is not itself a URL. The stream pauses while this receiver is unavailable.
    /// An outage of any other receiver delays only that receiver's events.
    #[serde(default)]
    pub url: Option<String>,
    /// The signing key: `whsec_` followed by 16 to 64 bytes in base64. To rotate keys, list several separated by
    /// spaces. Each request then carries one signature per key.
    #[serde(default, deserialize_with = "secret")]
    pub secret: Option<SecretString>,
    /// A file that contains the signing keys. Set either this or `secret`.
    #[serde(default)]
    pub secret_file: Option<PathBuf>,
    /// The timeout for a whole request. Must be below the relay's `send_timeout`. Default: 20 seconds.
    #[serde(default = "default_timeout", deserialize_with = "duration")]
    pub timeout: Duration,
    /// The timeout for connecting, which also counts towards `timeout`. Default: 5 seconds.
    #[serde(default = "default_connect_timeout", deserialize_with = "duration")]
    pub connect_timeout: Duration,
    /// Allows loopback and private network addresses. Off by default, because anyone who can publish an event can
    /// choose its URL.
    #[serde(default)]
    pub allow_private: bool,
    /// A PEM file of CA certificates for verifying receivers. Replaces the system's trust store.
    #[serde(default)]
    pub ca_file: Option<PathBuf>,
}

/// The specification recommends 15 to 30 seconds. Staying below the relay's `send_timeout` lets the sink attribute a
/// timeout to one event before the relay cancels the send.
fn default_timeout() -> Duration {
    Duration::from_secs(20)
}
fn default_connect_timeout() -> Duration {
    Duration::from_secs(5)
}

/// Delivers events as signed HTTP POST requests.
pub struct WebhookSink {
    client: reqwest::Client,
    url: Option<Url>,
    signer: Signer,
    config: WebhookConfig,
    /// When the primary receiver's current outage began.
    primary_down_since: Mutex<Option<Instant>>,
    /// Circuit breakers for receivers other than the primary, keyed by origin.
    origin_breakers: CircuitBreakers,
    /// Circuit breakers for URLs that fail while other URLs of the same receiver work.
    url_breakers: CircuitBreakers,
    history: DeliveryHistory,
}

/// The maximum backoff during an outage of the primary receiver, unless it sends `Retry-After`.
const BACKOFF_MAX: Duration = Duration::from_secs(5);

impl WebhookSink {
    /// Creates the sink without connecting.
    ///
    /// # Errors
    /// An option is invalid, a file cannot be read, or the process has no default rustls crypto provider.
    pub fn new(config: &WebhookConfig) -> Result<WebhookSink, BuildError> {
        let error = |message: String| BuildError::new("webhook", message);
        let secrets = read_secret("secret", config.secret.as_ref(), config.secret_file.as_deref()).map_err(error)?;
        let signer = Signer::new(secrets.as_ref()).map_err(error)?;
        let url = match &config.url {
            None => None,
            Some(text) => {
                Some(address::check_url(text, config.allow_private).map_err(|e| error(format!("`url`: {e}")))?)
            }
        };
        if rustls::crypto::CryptoProvider::get_default().is_none() {
            return Err(error(
                "no TLS provider is installed; \
                 hint: call `rustls::crypto::ring::default_provider().install_default()` in main"
                    .into(),
            ));
        }
        let mut client = reqwest::Client::builder()
            .redirect(reqwest::redirect::Policy::none())
            // A proxy would resolve names itself, and so reach what the resolver refuses.
            .no_proxy()
            .dns_resolver(Arc::new(Resolver { allow_private: config.allow_private }))
            .connect_timeout(config.connect_timeout)
            .timeout(config.timeout)
            .user_agent(concat!("postbox/", env!("CARGO_PKG_VERSION")));
        if let Some(file) = &config.ca_file {
            let pem =
                std::fs::read(file).map_err(|e| error(format!("cannot read `ca_file` {}: {e}", file.display())))?;
            let certificates = reqwest::Certificate::from_pem_bundle(&pem);
            let certificates =
                certificates.map_err(|e| error(format!("cannot parse `ca_file` {}: {e}", file.display())))?;
            if certificates.is_empty() {
                return Err(error(format!(
                    "`ca_file` {} contains no certificate; hint: use PEM format",
                    file.display()
                )));
            }
            client = client.tls_certs_only(certificates);
        }
        let client = client
            .build()
            .map_err(|e| BuildError { source: Some(e.into()), ..error("cannot create the HTTP client".into()) })?;
        Ok(WebhookSink {
            client,
            url,
            signer,
            config: config.clone(),
            origin_breakers: CircuitBreakers::default(),
            url_breakers: CircuitBreakers::default(),
            history: DeliveryHistory::default(),
            primary_down_since: Mutex::default(),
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
        self.target(destination).err()
    }

    /// Returns the destination if it is a URL, and the configured `url` otherwise.
    fn target(&self, destination: &str) -> Result<Url, String> {
        // Any scheme counts, so that a mistyped one is an error instead of a delivery to the wrong receiver.
        if destination.contains("://") {
            return address::check_url(destination, self.config.allow_private);
        }
        let none = || {
            format!(
                "destination {destination:?} is not a URL, and the sink has no `url`; \
                 hint: set `url`, or route to a URL"
            )
        };
        self.url.clone().ok_or_else(none)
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
        let (mut problems, distinct) = (Vec::new(), BTreeSet::from_iter(destinations));
        for destination in distinct {
            match self.target(destination) {
                Ok(url) if Some(&url) == self.url.as_ref() => {} // `check` probes this URL.
                Ok(url) => problems.extend(self.probe(&url).await.err().map(|error| error.message)),
                Err(why) => problems.push(why),
            }
        }
        problems
    }

    /// Sends an `OPTIONS` request, which HTTP defines as free of side effects. Any response counts as success. Uses the
    /// same client as events, so it exercises DNS, the address filter and TLS.
    async fn probe(&self, url: &Url) -> Result<(), SendError> {
        let response = self.client.request(Method::OPTIONS, url.clone()).send().await;
        response.map(drop).map_err(|error| response::Origin::of(url).classify_transport_error(&error).error)
    }

    /// Sends one message unless a circuit breaker is open, and updates the breakers with the result.
    async fn post(&self, message: &Message) -> Result<(), SendError> {
        let url = match message.event.dead_id() {
            Some(_) => self.dead_letter_target(&message.destination),
            None => self.target(&message.destination),
        };
        let url = url.map_err(|why| SendError::new(SendErrorKind::Failed, why))?;
        let (is_primary, origin) = (
            self.url.as_ref().is_some_and(|primary| primary.origin() == url.origin()),
            url.origin().ascii_serialization(),
        );
        let path = url[..Position::AfterPath].to_owned();
        self.url_breakers.admit(&path, self.config.timeout)?;
        if !is_primary {
            self.origin_breakers.admit(&origin, self.config.timeout)?;
        }
        let began = Instant::now();
        let (mut result, fault) = self.send_request(url, message, is_primary).await;
        match fault {
            Some(Fault::Url(_)) => {
                self.origin_breakers.close(&origin);
                return self.url_breakers.record(&path, began, result, true);
            }
            // A repeated failure reveals nothing about other events.
            Some(Fault::Repeated(_)) => return result,
            Some(Fault::RefusesAll(_)) => {
                self.url_breakers.close(&path);
                self.origin_breakers.close(&origin);
                return result;
            }
            _ => self.url_breakers.close(&path),
        }
        if is_primary {
            self.update_primary_backoff(&mut result);
            return result;
        }
        let timed_out = result.is_err() && began.elapsed() >= self.config.timeout;
        match fault {
            // The receiver accepted other events recently, so suspend only this URL.
            Some(Fault::Event) if timed_out => self.url_breakers.record(&path, began, result, true),
            _ => self.origin_breakers.record(&origin, began, result, timed_out),
        }
    }

    /// Lengthens the stream's backoff as the primary receiver's outage continues. The relay's own backoff is not
    /// enough, because a success at any other receiver resets it.
    fn update_primary_backoff(&self, result: &mut Result<(), SendError>) {
        let mut down_since = self.primary_down_since.lock().unwrap_or_else(PoisonError::into_inner);
        match result {
            Err(error) if matches!(error.kind, SendErrorKind::Unavailable | SendErrorKind::Doubtful) => {
                match *down_since {
                    Some(since) => _ = error.retry_after.get_or_insert(since.elapsed().min(BACKOFF_MAX)),
                    None => *down_since = Some(Instant::now()),
                }
            }
            _ => *down_since = None,
        }
    }

    /// Signs and sends the request. For an ambiguous failure, also returns the likely cause.
    async fn send_request(
        &self,
        url: Url,
        message: &Message,
        is_primary: bool,
    ) -> (Result<(), SendError>, Option<Fault>) {
        let (receiver, origin, began) =
            (response::Origin::of(&url), url.origin().ascii_serialization(), Instant::now());
        let path = url[..Position::AfterPath].to_owned();
        let mut headers = match headers(message) {
            Ok(headers) => headers,
            Err(why) => return (Err(SendError::new(SendErrorKind::Rejected, why)), None),
        };
        let body = message.body().unwrap_or_default().to_vec();
        let seconds = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let bytes = body.len();
        self.signer.sign(&message.id_text(), seconds, &body, &mut headers);
        let result = match self.client.post(url).headers(headers).body(body).send().await {
            Ok(response) => receiver.classify_response(response, bytes).await,
            Err(error) => Err(receiver.classify_transport_error(&error)),
        };
        let Err(failure) = result else {
            self.history.record_success(&origin, &path);
            return (Ok(()), None);
        };
        let outage_kind = if is_primary { SendErrorKind::Doubtful } else { SendErrorKind::Unavailable };
        let (error, ambiguous) = (failure.error, failure.maybe_outage || failure.maybe_misconfigured && is_primary);
        let (failed, outage_kind) = match error.kind {
            SendErrorKind::Failed if ambiguous => (error, outage_kind),
            // A gateway also returns 503 when this particular event crashes the service behind it.
            SendErrorKind::Unavailable if ambiguous && error.retry_after.is_none() => {
                (SendError { kind: SendErrorKind::Failed, ..error }, SendErrorKind::Unavailable)
            }
            SendErrorKind::Failed if failure.has_response => {
                let fault = self.history.attribute_client_error(&origin, &path, message.event.event_id(), began);
                return (Err(fault.apply(error, outage_kind)), Some(fault));
            }
            _ => return (Err(error), None),
        };
        let fault = self.history.attribute(&origin, &path, message.event.event_id(), began);
        (Err(fault.apply(failed, outage_kind)), Some(fault))
    }
}

impl Sink for WebhookSink {
    fn limits(&self) -> Limits {
        // One event per request, so that each response applies to exactly one event.
        Limits { batch_max: 1, bytes_max: 16 << 20, in_flight_max: 16, keeps_key_order: false }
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
            Some(url) => self.probe(url).await,
            None => Ok(()),
        }
    }
}

/// Transport-level headers. An event that could set them could smuggle requests.
const RESERVED_HEADERS: [&str; 12] = [
    "connection",
    "content-length",
    "expect",
    "host",
    "keep-alive",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "user-agent",
];

/// Converts the message's headers to HTTP headers.
///
/// Many servers drop header names with underscores, so postbox's own names use dashes. This also turns the CloudEvents
/// `ce_id` into its HTTP form, `ce-id`. Custom header names are only lowercased.
fn headers(message: &Message) -> Result<HeaderMap, String> {
    let mut headers = HeaderMap::new();
    for (name, value) in message.headers.iter() {
        let built_in = Headers::is_own(name) || name.starts_with("ce_");
        let http = if built_in { name.replace('_', "-") } else { name.to_ascii_lowercase() };
        let dashes = http.replace('_', "-"); // Some servers treat underscores as dashes.
        if RESERVED_HEADERS.contains(&dashes.as_str()) || dashes.starts_with("webhook-") {
            return Err(format!("header {name:?} is reserved in webhook requests; hint: rename or remove it"));
        }
        let encoded = http.starts_with("ce-").then(|| percent_encoded(value));
        let value = HeaderValue::from_bytes(encoded.as_deref().unwrap_or(value));
        let value = value.map_err(|_| {
            format!("header {name:?} has an invalid HTTP value; hint: remove line breaks and control characters")
        })?;
        let name =
            HeaderName::try_from(http).map_err(|_| format!("header {name:?} is not a valid HTTP header name"))?;
        headers.append(name, value);
    }
    match message.body() {
        // HTTP does not distinguish a missing body from an empty one.
        None => _ = headers.insert("tombstone", HeaderValue::from_static("true")),
        Some(_) => _ = headers.entry(CONTENT_TYPE).or_insert(HeaderValue::from_static("application/json")),
    }
    Ok(headers)
}

/// Encodes spaces, quotes, percent signs and bytes outside printable ASCII (CloudEvents HTTP binding, 3.1.3.2).
fn percent_encoded(value: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(value.len());
    for &byte in value {
        if byte.is_ascii_graphic() && byte != b'"' && byte != b'%' {
            out.push(byte);
        } else {
            out.extend_from_slice(format!("%{byte:02X}").as_bytes());
        }
    }
    out
}

#[cfg(test)]
mod tests;
