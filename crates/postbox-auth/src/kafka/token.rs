//! What a token provider implements and returns.

use secrecy::SecretString;
use std::collections::BTreeMap;
use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// Fetches tokens for a [`TokenSource`](super::TokenSource), which handles timeouts, retries and refreshes.
pub trait TokenProvider: Send + Sync + 'static {
    /// Fetches a new token.
    fn fetch(&self) -> TokenFuture<'_>;
}

/// The result of [`TokenProvider::fetch`].
pub type TokenFuture<'a> = Pin<Box<dyn Future<Output = Result<Token, AuthError>> + Send + 'a>>;

/// An OAUTHBEARER token. `Debug` hides its value.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Token {
    /// The bearer token.
    pub value: SecretString,
    /// The name that librdkafka uses in error messages. Brokers derive the real principal from the token.
    pub principal: String,
    /// When brokers stop accepting the token.
    pub expires_at: SystemTime,
    /// SASL extensions that are sent with the token.
    pub extensions: BTreeMap<String, String>,
}

impl Token {
    /// Creates a token without extensions.
    pub fn new(value: String, principal: &str, expires_at: SystemTime) -> Token {
        Token { value: value.into(), principal: principal.into(), expires_at, extensions: BTreeMap::new() }
    }

    /// The remaining lifetime, or `None` if the token has expired.
    pub(super) fn remaining(&self) -> Option<Duration> {
        self.expires_at.duration_since(SystemTime::now()).ok()
    }
}

/// The token options are invalid, or no token is available. The error never contains a secret.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{problem}; hint: {hint}")]
#[non_exhaustive]
pub struct AuthError {
    /// What went wrong, including the underlying causes.
    pub problem: String,
    /// How to fix the problem.
    pub hint: String,
    #[source]
    source: Option<Arc<dyn Error + Send + Sync>>,
}

impl AuthError {
    /// Creates an error without an underlying cause.
    pub fn new(problem: impl Into<String>, hint: impl Into<String>) -> AuthError {
        AuthError { problem: problem.into(), hint: hint.into(), source: None }
    }

    /// Adds the underlying error. Its whole chain goes into the message, because HTTP clients and the AWS SDK name the
    /// actual cause only at the end of the chain.
    pub fn caused_by(mut self, cause: impl Error + Send + Sync + 'static) -> AuthError {
        let mut next: Option<&dyn Error> = Some(&cause);
        while let Some(error) = next {
            // The message stays on one line. Some errors already quote their cause, which is then not added again.
            let text = error.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
            if !self.problem.contains(&text) {
                self.problem = format!("{}: {text}", self.problem);
            }
            next = error.source();
        }
        AuthError { source: Some(Arc::new(cause)), ..self }
    }
}
