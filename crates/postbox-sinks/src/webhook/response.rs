//! Classifies an HTTP response or a transport error, without regard to earlier requests.
//!
//! Many failures could be caused by either the event or the receiver. They are flagged here and resolved by
//! `attribution`. `docs/sinks/webhook.md` lists the resulting behaviour for each status.

use super::address::PrivateAddress;
use postbox_engine::{SendError, SendErrorKind};
use reqwest::Response;
use reqwest::header::{HeaderMap, RETRY_AFTER};
use std::fmt;
use std::time::Duration;
use url::Url;

/// A receiver's scheme, host and port, for error messages. Omits the path and query, which often contain secrets.
pub(super) struct Origin(String);

/// A failed request, with the facts needed to attribute it to the event or the receiver.
pub(super) struct Failure {
    pub(super) error: SendError,
    /// The receiver may be down: a 5xx status, a timeout or a broken connection.
    pub(super) maybe_outage: bool,
    /// The URL or the secret may be wrong.
    pub(super) maybe_misconfigured: bool,
    /// The receiver sent an HTTP response.
    pub(super) has_response: bool,
}

impl Failure {
    fn new(kind: SendErrorKind, message: String) -> Failure {
        Failure {
            error: SendError::new(kind, message),
            maybe_outage: false,
            maybe_misconfigured: false,
            has_response: false,
        }
    }
}

/// Caps `Retry-After`, so that a receiver cannot pause a stream indefinitely.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);
/// The response body is read and discarded up to this size, so that the connection can be reused.
const BODY_MAX: usize = 64 << 10;

impl Origin {
    pub(super) fn of(url: &Url) -> Origin {
        Origin(url.origin().ascii_serialization())
    }

    /// Classifies a response. `bytes` is the size of the request body, which the error for 413 reports.
    pub(super) async fn classify_response(&self, mut response: Response, bytes: usize) -> Result<(), Failure> {
        let status = response.status();
        let retry_after = retry_after(response.headers());
        let mut read = 0;
        while let Ok(Some(chunk)) = response.chunk().await {
            read += chunk.len();
            if read > BODY_MAX {
                break;
            }
        }
        let too_large =
            format!("; the body has {bytes} bytes; hint: raise the receiver's limit, or make the payload smaller");
        let (kind, detail) = match status.as_u16() {
            200..=299 => return Ok(()),
            300..=399 => {
                (SendErrorKind::Failed, "; redirects are not followed; hint: set the URL to the redirect target")
            }
            401 | 403 => (SendErrorKind::Failed, "; hint: check the receiver's secret and clock"),
            410 => (SendErrorKind::Rejected, "; the receiver no longer accepts events"),
            413 => (SendErrorKind::Rejected, &*too_large),
            429 | 503 => (SendErrorKind::Unavailable, ""),
            _ => (SendErrorKind::Failed, ""),
        };
        let mut failure = Failure::new(kind, format!("{self} answered {status}{detail}"));
        failure.error.retry_after = retry_after;
        failure.has_response = true;
        failure.maybe_outage = status.is_server_error();
        failure.maybe_misconfigured = matches!(status.as_u16(), 300..=399 | 401 | 403 | 404 | 405);
        Err(failure)
    }

    /// Classifies a request that got no response.
    pub(super) fn classify_transport_error(&self, error: &reqwest::Error) -> Failure {
        let cause = root_cause(error);
        if cause.downcast_ref::<PrivateAddress>().is_some() {
            return Failure {
                maybe_misconfigured: true,
                ..Failure::new(SendErrorKind::Failed, format!("{self}: {cause}"))
            };
        }
        if error.is_connect() {
            return Failure::new(SendErrorKind::Unavailable, format!("{self} cannot be reached: {cause}"));
        }
        let what = if error.is_timeout() {
            "did not answer in time; hint: check the receiver, or raise the sink's `timeout`".into()
        } else {
            format!("broke the connection: {cause}")
        };
        Failure { maybe_outage: true, ..Failure::new(SendErrorKind::Failed, format!("{self} {what}")) }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Returns the innermost cause. The outer errors quote the URL, which may contain secrets.
fn root_cause<'a>(error: &'a (dyn std::error::Error + 'static)) -> &'a (dyn std::error::Error + 'static) {
    let mut root = error;
    while let Some(source) = root.source() {
        root = source;
    }
    root
}

/// Parses `Retry-After` as seconds or a date. Ignores invalid values and past dates.
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    let pause = match text.parse::<u64>() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => {
            let at = jiff::fmt::rfc2822::parse(text).ok()?.timestamp();
            Duration::try_from(at.duration_since(jiff::Timestamp::now())).ok()?
        }
    };
    Some(pause.min(RETRY_AFTER_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let parse = |text: &str| retry_after(&HeaderMap::from_iter([(RETRY_AFTER, text.parse().unwrap())]));
        assert_eq!(parse("7"), Some(Duration::from_secs(7)));
        assert_eq!(parse("99999999999"), Some(RETRY_AFTER_MAX));
        assert_eq!(parse("Tue, 31 Dec 2999 23:59:59 GMT"), Some(RETRY_AFTER_MAX));
        assert_eq!(parse("Wed, 21 Oct 2015 07:28:00 GMT"), None);
        assert_eq!(parse("soon"), None);
        assert_eq!(parse("-1"), None);
    }
}
