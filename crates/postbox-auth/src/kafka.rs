//! SASL OAUTHBEARER for managed Kafka: tokens from an OIDC provider, or signed with AWS credentials for Amazon MSK.
//!
//! A [`TokenProvider`] fetches one token. A [`TokenSource`] calls the provider in the background, and passes each new
//! token to the librdkafka clients that subscribe to it. The options are part of every build, so that a build without
//! a provider can name the missing feature.
//!
//! Errors name the features `kafka-oidc` and `kafka-msk-iam` of the crates that users build. Those turn on `oidc` and
//! `msk-iam` in this crate.

mod config;
#[cfg(feature = "msk-iam")]
mod msk;
mod native;
#[cfg(feature = "oidc")]
mod oidc;
mod source;
mod token;

pub use config::{ClientAuth, MskIamConfig, OidcConfig};
pub use source::{Subscription, TokenSource};
pub use token::{AuthError, Token, TokenFuture, TokenProvider};

impl TokenSource {
    /// Creates a source of OIDC tokens, without contacting the provider.
    ///
    /// # Errors
    /// An option is invalid, a file cannot be read, or the build lacks the `kafka-oidc` feature.
    pub fn oidc(config: &OidcConfig) -> Result<TokenSource, AuthError> {
        #[cfg(feature = "oidc")]
        {
            oidc::Oidc::new(config).map(TokenSource::new)
        }
        #[cfg(not(feature = "oidc"))]
        {
            let _ = config;
            Err(AuthError::new("this build has no OIDC support", "build with --features kafka-oidc"))
        }
    }

    /// Creates a source of Amazon MSK tokens, without loading credentials.
    ///
    /// # Errors
    /// An option is invalid, or the build lacks the `kafka-msk-iam` feature.
    pub fn msk_iam(config: &MskIamConfig) -> Result<TokenSource, AuthError> {
        #[cfg(feature = "msk-iam")]
        {
            msk::MskIam::new(config).map(TokenSource::new)
        }
        #[cfg(not(feature = "msk-iam"))]
        {
            let _ = config;
            Err(AuthError::new("this build has no Amazon MSK IAM support", "build with --features kafka-msk-iam"))
        }
    }
}
