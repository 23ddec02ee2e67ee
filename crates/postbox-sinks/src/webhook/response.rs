//! Classifies an HTTP response or a transport error, without regard to earlier requests. `verdict` then decides what
//! the failure means for the event.
//!
//! In this file, the receiver is the HTTP server behind the webhook's URL, not postbox's process of that name.

use super::address::PrivateAddress;
use super::redirect;
use reqwest::Response;
use reqwest::header::{HeaderMap, RETRY_AFTER};
use std::fmt;
use std::time::Duration;
use url::Url;

/// A receiver's scheme, host and port, for error messages. Omits the path and query, which often contain secrets.
pub(super) struct Origin(String);

/// A failed request.
pub(super) struct Failure {
    pub(super) cause: Cause,
    /// One line that is safe to log. Its only text from the receiver is the target of a redirect.
    pub(super) message: String,
    /// The start of the response body, which may quote the payload.
    pub(super) body: String,
    pub(super) retry_after: Option<Duration>,
}

/// The classes of failure that the sink treats differently.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Cause {
    /// No connection could be made, so the request was not sent.
    Unreachable,
    /// The host has a private address.
    Blocked,
    /// 429, or 503 with `Retry-After`: the receiver explicitly asks for fewer requests.
    RateLimited,
    /// 503 without `Retry-After`. A gateway also sends this status when one event crashes the service behind it.
    Busy,
    /// 408, 502, 504, a timeout or a broken connection.
    Unresponsive,
    /// Any other 5xx status.
    ServerError,
    /// 3xx, 401, 403, 404, 405 or 407: the URL or the credentials may be wrong.
    Misconfigured,
    /// 410: the endpoint no longer exists.
    Gone,
    /// 413.
    TooLarge,
    /// Any other status, such as 400 or 422.
    Refused,
}

impl Failure {
    pub(super) fn new(cause: Cause, message: String) -> Failure {
        Failure { cause, message, body: String::new(), retry_after: None }
    }

    /// The error to store with the event. The body follows the first newline, and logs contain only the first line.
    pub(super) fn text(&self) -> String {
        let printable = self.body.trim().chars().map(|c| if c.is_control() { ' ' } else { c });
        let excerpt: String = printable.take(EXCERPT_CHARS_MAX).collect();
        match excerpt.trim() {
            "" => self.message.clone(),
            excerpt => format!("{}\n{excerpt}", self.message),
        }
    }
}

/// Caps `Retry-After`, so that a receiver cannot pause a stream indefinitely.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);

/// The response body is read up to this size, so that the connection can be reused.
const BODY_MAX: usize = 64 << 10;

/// Enough for an API's error document, and short enough to fit into a dead letter's `dead-reason` header.
const EXCERPT_CHARS_MAX: usize = 500;

impl Origin {
    pub(super) fn of(url: &Url) -> Origin {
        Origin(url.origin().ascii_serialization())
    }

    /// Classifies a response. `bytes` is the size of the request body, which the error for 413 reports.
    pub(super) async fn classify_response(&self, mut response: Response, bytes: usize) -> Result<(), Failure> {
        let status = response.status();
        let retry_after = retry_after(response.headers());

        // The status decides the outcome, so an error while reading the body only shortens the excerpt.
        let mut body = Vec::new();
        while body.len() <= BODY_MAX
            && let Ok(Some(chunk)) = response.chunk().await
        {
            body.extend_from_slice(&chunk);
        }

        let redirect;
        let too_large;
        let (cause, detail) = match status.as_u16() {
            200..=299 => return Ok(()),
            300..=399 => {
                redirect = redirect::describe(&response);
                (Cause::Misconfigured, &*redirect)
            }
            401 | 403 => {
                (Cause::Misconfigured, "; hint: check the receiver's secret and clock, and the sink's `headers`")
            }
            404 | 405 => (Cause::Misconfigured, ""),
            407 => (Cause::Misconfigured, "; hint: check the user and password in `proxy`"),
            410 => (
                Cause::Gone,
                "; the endpoint no longer accepts events; hint: restore it, change the route, or discard its events",
            ),
            413 => {
                too_large = format!(
                    "; the body has {bytes} bytes; hint: raise the receiver's limit, or make the payload smaller"
                );
                (Cause::TooLarge, &*too_large)
            }
            429 => (Cause::RateLimited, ""),
            503 if retry_after.is_some() => (Cause::RateLimited, ""),
            503 => (Cause::Busy, ""),
            408 | 502 | 504 => (Cause::Unresponsive, ""),
            500..=599 => (Cause::ServerError, ""),
            _ => (Cause::Refused, ""),
        };

        let message = format!("{self} answered {status}{detail}");
        let body = String::from_utf8_lossy(&body).into_owned();
        Err(Failure { cause, message, body, retry_after })
    }

    /// Classifies a request that got no response.
    pub(super) fn classify_transport_error(&self, error: &reqwest::Error) -> Failure {
        // The resolver's refusal of a private address also counts as a connection error, so it must be tested first.
        let cause = crate::error::innermost(error);
        if cause.downcast_ref::<PrivateAddress>().is_some() {
            return Failure::new(Cause::Blocked, format!("{self}: {cause}"));
        }
        if error.is_connect() {
            return Failure::new(Cause::Unreachable, format!("{self} cannot be reached: {cause}"));
        }

        let problem = if error.is_timeout() {
            "did not answer in time; hint: check the receiver, or raise the sink's `timeout`".into()
        } else {
            format!("broke the connection: {cause}")
        };
        Failure::new(Cause::Unresponsive, format!("{self} {problem}"))
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Parses `Retry-After` as seconds or a date. Ignores invalid values and past dates.
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    let delay = match text.parse::<u64>() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => {
            let at = jiff::fmt::rfc2822::parse(text).ok()?.timestamp();
            Duration::try_from(at.duration_since(jiff::Timestamp::now())).ok()?
        }
    };
    Some(delay.min(RETRY_AFTER_MAX))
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
