//! Interprets a token endpoint's responses. Errors never quote a whole body, which could contain a token or a secret.

use crate::kafka::{AuthError, Token};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use reqwest::StatusCode;
use serde_json::Value;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The assumed lifetime of an opaque token without `expires_in`. Few providers issue shorter ones.
const LIFETIME_DEFAULT: Duration = Duration::from_secs(300);
/// Longer lifetimes are cut to this value, which keeps time arithmetic from overflowing.
const LIFETIME_MAX: Duration = Duration::from_secs(24 * 3_600);
/// Keeps a provider's error description to about two lines of a log.
const DETAIL_CHARS_MAX: usize = 200;

/// Parses a successful response.
pub(super) fn token(endpoint: &str, body: &[u8], client_id: &str, now: SystemTime) -> Result<Token, AuthError> {
    let json: Value = serde_json::from_slice(body).unwrap_or_default();
    // The token goes into a SASL message, in which the control character 0x01 separates the fields.
    let is_usable = |value: &&str| !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_graphic());
    let Some(value) = json["access_token"].as_str().filter(is_usable) else {
        let hint = "set `token_url` to the `token_endpoint` in the provider's /.well-known/openid-configuration";
        return Err(AuthError::new(format!("token endpoint {endpoint} returned no usable `access_token`"), hint));
    };

    // `expires_in` takes precedence over the `exp` claim, because it does not depend on this machine's clock.
    let until_exp = || {
        let expires_at = seconds(&jwt_claims(value)?["exp"])?;
        let since_epoch = now.duration_since(UNIX_EPOCH).ok()?;
        Some(expires_at.saturating_sub(since_epoch))
    };
    let lifetime = seconds(&json["expires_in"]).or_else(until_exp).unwrap_or(LIFETIME_DEFAULT);
    Ok(Token::new(value.into(), client_id, now + lifetime.min(LIFETIME_MAX)))
}

/// Reads a number of seconds, which some providers send as a string.
fn seconds(value: &Value) -> Option<Duration> {
    Duration::try_from_secs_f64(value.as_f64().or_else(|| value.as_str()?.parse().ok())?).ok()
}

/// Decodes the claims without verifying them. Verification is the brokers' job.
fn jwt_claims(token: &str) -> Option<Value> {
    let encoded = token.split('.').nth(1)?;
    let claims = URL_SAFE_NO_PAD.decode(encoded).ok()?;
    serde_json::from_slice(&claims).ok()
}

/// Describes an unsuccessful response. A field that echoes one of `secrets` is left out.
pub(super) fn refusal(endpoint: &str, status: StatusCode, body: &[u8], secrets: &[&str]) -> AuthError {
    let json: Value = serde_json::from_slice(body).unwrap_or_default();
    let mut problem = format!("token endpoint {endpoint} returned HTTP {}", status.as_u16());
    for detail in ["error", "error_description"].into_iter().filter_map(|field| json[field].as_str()) {
        if !secrets.iter().any(|secret| detail.contains(secret)) {
            problem.push_str(": ");
            problem.extend(detail.chars().map(|c| if c.is_control() { ' ' } else { c }).take(DETAIL_CHARS_MAX));
        }
    }

    let hint = match (json["error"].as_str(), status.as_u16()) {
        (Some("invalid_scope" | "invalid_target"), _) => "check `scope` and `audience`",
        (Some("unauthorized_client" | "unsupported_grant_type"), 400) => {
            "enable the client credentials grant for this client at the identity provider"
        }
        (_, 400 | 401 | 403) => "check `client_id` and `client_secret`; some providers need client_auth = \"post\"",
        (_, 300..=399) => "set `token_url` to the final address, because redirects are not followed",
        (_, 429 | 500..) => "check the identity provider's status and rate limits",
        _ => "check `token_url`",
    };
    AuthError::new(problem, hint)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_oidc_lifetime_comes_from_expires_in_or_the_exp_claim() {
        let now = UNIX_EPOCH + Duration::from_secs(1_000);
        // `e30` is the header `{}` in Base64. The token expires 90 seconds after `now`.
        let jwt = format!("e30.{}.", URL_SAFE_NO_PAD.encode(r#"{"exp": 1090}"#));
        for (body, expected) in [
            (json!({"access_token": jwt, "expires_in": 60}), 60),
            (json!({"access_token": jwt, "expires_in": "61"}), 61),
            (json!({"access_token": jwt}), 90),
            (json!({"access_token": "opaque", "expires_in": -1}), 300),
            (json!({"access_token": "opaque", "expires_in": 1e19}), 86_400),
        ] {
            let token = token("E", body.to_string().as_bytes(), "relay", now).unwrap();
            assert_eq!(token.expires_at, now + Duration::from_secs(expected), "{body}");
        }
    }

    #[test]
    fn oidc_errors_quote_no_token_or_secret() {
        for body in ["<html>hunter2", r#"{"id_token": "hunter2"}"#, r#"{"access_token": "hunter2\u0001"}"#, "[]"] {
            let text = token("E", body.as_bytes(), "relay", UNIX_EPOCH).unwrap_err().to_string();
            assert!(text.contains("no usable `access_token`; hint: ") && !text.contains("hunter2"), "{text}");
        }

        let refused = |status, body: Value| {
            refusal("E", StatusCode::from_u16(status).unwrap(), body.to_string().as_bytes(), &["hunter2"]).to_string()
        };
        let text = refused(401, json!({"error": "invalid_client", "error_description": "hunter2 is wrong"}));
        assert!(text.contains("HTTP 401: invalid_client; hint: check `client_id`"), "{text}");

        let text = refused(400, json!({"error": "invalid_scope", "error_description": "no\nsuch scope"}));
        assert!(text.ends_with("invalid_scope: no such scope; hint: check `scope` and `audience`"), "{text}");

        assert!(refused(503, json!("hunter2")).contains("HTTP 503; hint: check the identity provider"));
    }
}
