//! Notifications for operators. They carry no events, and use the HTTP client of the `webhook` feature.

use crate::connector::InvalidOption;

/// Checks the notification URL that the configuration has under `key`.
///
/// # Errors
/// This build has no HTTP client, or the value is not an HTTP URL. The error omits the URL, whose path is a secret.
pub fn validate(key: &str, url: &str) -> Result<(), InvalidOption> {
    if !cfg!(feature = "webhook") {
        let hint = "rebuild with `cargo build --release --features webhook`";
        return Err(InvalidOption::new(key, "is set, but this build has no webhooks", hint));
    }

    let url = url.to_ascii_lowercase();
    let is_http = url.starts_with("https://") || url.starts_with("http://");
    if !is_http {
        let hint = "write the full URL, as in \"https://hooks.slack.com/services/..\"";
        return Err(InvalidOption::new(key, "is not an HTTP URL", hint));
    }
    Ok(())
}

// `send` posts a chat message as `{"text": ..}`, and `post` takes any JSON body.
#[cfg(feature = "webhook")]
pub use crate::webhook::{post, say as send};

/// Stands in for the sender in a build without an HTTP client.
///
/// # Errors
/// Always. [`validate`] refuses the configuration before the relay gets here.
#[cfg(not(feature = "webhook"))]
pub async fn send(_url: &str, _text: &str) -> Result<(), String> {
    Err("this build has no webhooks".into())
}

/// Like [`send`], for any JSON body.
///
/// # Errors
/// Always.
#[cfg(not(feature = "webhook"))]
pub async fn post(url: &str, _body: &serde_json::Value) -> Result<(), String> {
    send(url, "").await
}
