//! The HTTP client: TLS, timeouts, the proxy and the address filter. It never follows redirects.
//!
//! An event can name its own URL, so the filter refuses private addresses unless `allow_private` is set.

use super::WebhookOptions;
use super::address::{self, PrivateAddress, Resolver};
use super::response::{Cause, Failure, Origin};
use crate::BuildError;
use crate::secret::SecretUrl;
use postbox_engine::{SendError, SendErrorKind};
use reqwest::header::HeaderMap;
use reqwest::{Certificate, Method, Proxy, RequestBuilder, Response, StatusCode};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use url::Url;

/// Caps the timeout of a probe, because an operator may be waiting for its result.
const PROBE_TIMEOUT_MAX: Duration = Duration::from_secs(30);

pub(super) struct Client {
    http: reqwest::Client,
    has_proxy: bool,
    allow_private: bool,
    connect_timeout: Duration,
    probe_timeout: Duration,
}

impl Client {
    pub(super) fn new(options: &WebhookOptions) -> Result<Client, BuildError> {
        let error = |message: String| BuildError::new("webhook", message);
        let WebhookOptions { allow_private, connect_timeout, .. } = *options;
        let has_proxy = options.proxy.is_some();
        let mut http = reqwest::Client::builder()
            .redirect(reqwest::redirect::Policy::none())
            // A proxy from the environment would resolve names itself, and so reach what the resolver refuses.
            .no_proxy()
            // With a proxy, the client resolves only the proxy's own name, which the operator chose.
            .dns_resolver(Arc::new(Resolver { allow_private: allow_private || has_proxy }))
            .connect_timeout(connect_timeout)
            .timeout(options.timeout)
            .user_agent(concat!("postbox/", env!("CARGO_PKG_VERSION")));
        if let Some(url) = &options.proxy {
            http = http.proxy(proxy(url).map_err(error)?);
        }
        if let Some(file) = &options.ca_file {
            http = http.tls_certs_only(certificates(file).map_err(error)?);
        }

        let http = http
            .build()
            .map_err(|e| BuildError { source: Some(e.into()), ..error("cannot create the HTTP client".into()) })?;
        Ok(Client {
            http,
            has_proxy,
            allow_private,
            connect_timeout,
            probe_timeout: options.timeout.min(PROBE_TIMEOUT_MAX),
        })
    }

    pub(super) async fn post(&self, url: &Url, headers: HeaderMap, body: Vec<u8>) -> Result<(), Failure> {
        // The size is needed only for the message about a 413 response.
        let bytes = body.len();
        let response = self.send(url, self.http.post(url.clone()).headers(headers).body(body)).await?;
        Origin::of(url).classify_response(response, bytes).await
    }

    /// Sends an `OPTIONS` request, which HTTP defines as free of side effects, to exercise DNS, the address filter, the
    /// proxy and TLS. Any response counts as success, except a proxy's demand for credentials.
    ///
    /// A redirect gives a warning. It is no error, because the receiver may answer a `POST` differently.
    pub(super) async fn probe(&self, url: &Url) -> Result<Option<String>, SendError> {
        let request = self.http.request(Method::OPTIONS, url.clone()).timeout(self.probe_timeout);
        let result = match self.send(url, request).await {
            Ok(response) if response.status() == StatusCode::PROXY_AUTHENTICATION_REQUIRED => {
                Origin::of(url).classify_response(response, 0).await.map(|()| None)
            }
            Ok(response) if response.status().is_redirection() => {
                Ok(Origin::of(url).classify_response(response, 0).await.err().map(|failure| failure.message))
            }
            other => other.map(|_| None),
        };

        result.map_err(|Failure { cause, message, .. }| match cause {
            Cause::Unreachable => SendError::new(SendErrorKind::Unavailable, message),
            _ => SendError::new(SendErrorKind::Failed, message),
        })
    }

    async fn send(&self, url: &Url, request: RequestBuilder) -> Result<Response, Failure> {
        let needs_name_check = self.has_proxy && !self.allow_private;
        if needs_name_check && let Some(name) = url.domain() {
            self.check_proxied_name(&Origin::of(url), name).await?;
        }

        request.send().await.map_err(|error| {
            let mut failure = Origin::of(url).classify_transport_error(&error);
            if self.has_proxy && failure.cause == Cause::Unreachable {
                failure.message.push_str("; hint: check `proxy`, and that the proxy allows this receiver");
            }
            failure
        })
    }

    /// Applies the address filter to a request that bypasses the resolver. An unresolvable name is not let through.
    async fn check_proxied_name(&self, origin: &Origin, name: &str) -> Result<(), Failure> {
        let cause = match tokio::time::timeout(self.connect_timeout, address::check_proxied_name(name)).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) if error.is::<PrivateAddress>() => {
                return Err(Failure::new(Cause::Blocked, format!("{origin}: {error}")));
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the name lookup timed out".into(),
        };

        let hint = "if only the proxy can resolve names, set allow_private = true and filter addresses in the proxy";
        Err(Failure::new(Cause::Unreachable, format!("{origin} cannot be resolved: {cause}; hint: {hint}")))
    }
}

/// The error omits the URL, because an invalid URL may have its password anywhere.
fn proxy(url: &SecretUrl) -> Result<Proxy, String> {
    let is_proxy = |url: &Url| {
        let is_http = matches!(url.scheme(), "http" | "https");
        let ends_after_port = url.path() == "/" && url.query().is_none() && url.fragment().is_none();
        is_http && ends_after_port
    };

    let proxy = Url::parse(url.expose_secret()).ok().filter(is_proxy).and_then(|url| Proxy::all(url).ok());
    proxy.ok_or_else(|| {
        "`proxy` is not the URL of an HTTP proxy; \
         hint: write \"http://HOST:PORT\" or \"http://USER:PASSWORD@HOST:PORT\", with the password percent-encoded"
            .into()
    })
}

fn certificates(file: &Path) -> Result<Vec<Certificate>, String> {
    let name = file.display();
    let pem = postbox_input::text::read_bytes(file).map_err(|e| format!("cannot read `ca_file` {name}: {e}"))?;
    let certificates = Certificate::from_pem_bundle(&pem).map_err(|e| format!("cannot parse `ca_file` {name}: {e}"))?;
    if certificates.is_empty() {
        return Err(format!("`ca_file` {name} contains no certificate; hint: use PEM format"));
    }
    Ok(certificates)
}
