//! Creates tokens for Amazon MSK's IAM access control.
//!
//! A token is a SigV4-presigned URL for the action `kafka-cluster:Connect`, encoded as unpadded base64url. Signing is
//! local: the URL is never requested.

use super::{AuthError, MskIamConfig, Token, TokenFuture, TokenProvider};
use aws_config::SdkConfig;
use aws_config::sts::AssumeRoleProvider;
use aws_credential_types::Credentials;
use aws_credential_types::provider::{ProvideCredentials, SharedCredentialsProvider};
use aws_sigv4::http_request::{SignableBody, SignableRequest, SignatureLocation, SigningSettings, sign};
use aws_sigv4::sign::v4::SigningParams;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use std::time::{Duration, SystemTime};
use tokio::sync::OnceCell;
use url::form_urlencoded;

/// The lifetime that AWS's own signers use.
const LIFETIME: Duration = Duration::from_secs(900);
/// The session name is part of the principal, and brokers refuse a re-authentication that changes the principal. The
/// SDK's default name contains a timestamp.
const SESSION_NAME: &str = "postbox";

pub(super) struct MskIam {
    config: MskIamConfig,
    /// Created on first use. It has no cache, so each token gets the newest credentials.
    provider: OnceCell<SharedCredentialsProvider>,
}

impl MskIam {
    pub(super) fn new(config: &MskIamConfig) -> Result<MskIam, AuthError> {
        let region = &config.region;
        let has_valid_characters = region.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
        if region.is_empty() || !has_valid_characters {
            return Err(AuthError::new(
                format!("`region` {region:?} is not an AWS region"),
                "use the form \"eu-west-1\"",
            ));
        }

        match &config.role_arn {
            Some(role) if !role.starts_with("arn:") || !role.contains(":role/") => {
                let hint = "use the form \"arn:aws:iam::123456789012:role/NAME\"";
                Err(AuthError::new(format!("`role_arn` {role:?} is not the ARN of a role"), hint))
            }
            None if config.role_session_name.is_some() => Err(AuthError::new(
                "`role_session_name` requires `role_arn`",
                "for a role that the environment provides, set AWS_ROLE_SESSION_NAME instead",
            )),
            _ => Ok(MskIam { config: config.clone(), provider: OnceCell::new() }),
        }
    }

    async fn credentials_provider(&self, sdk: &SdkConfig) -> SharedCredentialsProvider {
        let Some(role) = &self.config.role_arn else {
            return sdk.credentials_provider().expect("the loader always sets a credentials provider");
        };

        let session_name = self.config.role_session_name.as_deref().unwrap_or(SESSION_NAME);
        let assumed = AssumeRoleProvider::builder(role).session_name(session_name).configure(sdk);
        SharedCredentialsProvider::new(Box::pin(assumed.build()).await)
    }

    async fn create_token(&self) -> Result<Token, AuthError> {
        let load = || async {
            let sdk = Box::pin(crate::aws::loader(Some(&self.config.region)).load()).await;
            self.credentials_provider(&sdk).await
        };
        let provider = self.provider.get_or_init(load).await;

        let credentials = provider.provide_credentials().await.map_err(|error| {
            let failed = match &self.config.role_arn {
                Some(role) => AuthError::new(
                    format!("cannot assume the AWS role {role}"),
                    "check the AWS credentials, and that the role's trust policy allows them `sts:AssumeRole`",
                ),
                None => AuthError::new(
                    "cannot load AWS credentials",
                    "attach an IAM role, or set AWS_PROFILE, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
                ),
            };
            failed.caused_by(error)
        })?;

        signed_token(&self.config.region, credentials, SystemTime::now())
    }
}

impl TokenProvider for MskIam {
    fn fetch(&self) -> TokenFuture<'_> {
        Box::pin(self.create_token())
    }
}

fn signed_token(region: &str, credentials: Credentials, now: SystemTime) -> Result<Token, AuthError> {
    let failed = || AuthError::new("cannot sign the MSK token", "check `region` and the AWS credentials");
    // A signature is valid only as long as the credentials that made it.
    let expires_at = credentials.expiry().map_or(now + LIFETIME, |expiry| expiry.min(now + LIFETIME));

    let mut settings = SigningSettings::default();
    settings.signature_location = SignatureLocation::QueryParams;
    settings.expires_in = Some(LIFETIME);

    let identity = credentials.into();
    let params = SigningParams::builder().identity(&identity).region(region).name("kafka-cluster").time(now);
    let params = params.settings(settings).build().map_err(|error| failed().caused_by(error))?.into();

    let url = format!("https://kafka.{region}.amazonaws.com/?Action=kafka-cluster%3AConnect");
    let request = SignableRequest::new("GET", url.as_str(), std::iter::empty(), SignableBody::Bytes(&[]));
    let signed = request.and_then(|request| sign(request, &params)).map_err(|error| failed().caused_by(error))?;

    let mut query = form_urlencoded::Serializer::new(String::new());
    query.extend_pairs(signed.output().params().iter().map(|(name, value)| (*name, &**value)));
    // Like AWS's signers, add the user agent after signing.
    query.append_pair("User-Agent", concat!("postbox/", env!("CARGO_PKG_VERSION")));
    let signed_url = format!("{url}&{}", query.finish());

    // `msk-iam` is only the name in librdkafka's error messages. Brokers derive the real principal from the token.
    Ok(Token::new(URL_SAFE_NO_PAD.encode(signed_url), "msk-iam", expires_at))
}

#[cfg(test)]
mod tests;
