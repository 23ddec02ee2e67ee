//! Posts operator notifications to a chat or paging service. This is separate from event delivery.

use super::response::Origin;
use reqwest::header::CONTENT_TYPE;
use std::time::Duration;
use url::Url;

/// The timeout can be generous, because a slow request delays only the next notification.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Posts a chat notification to `url` as unsigned JSON: `{"text": ...}`.
///
/// # Errors
/// The URL is invalid, the request fails, or the status is not 2xx. The message omits the URL's path, which is a
/// secret.
pub async fn say(url: &str, text: &str) -> Result<(), String> {
    post(url, &serde_json::json!({ "text": text })).await
}

/// Posts any notification to `url` as unsigned JSON.
///
/// # Errors
/// The same as for [`say`].
pub async fn post(url: &str, body: &serde_json::Value) -> Result<(), String> {
    let url = Url::parse(url).map_err(|error| error.to_string())?;
    // Errors name only the origin: the URL's scheme, host and port.
    let origin = Origin::of(&url);

    // Following a redirect could turn the POST into a GET, which would succeed without delivering the notification.
    let client = reqwest::Client::builder().redirect(reqwest::redirect::Policy::none()).timeout(TIMEOUT).build();
    let client = client.map_err(|error| origin.classify_transport_error(&error).message)?;

    let request = client.post(url).header(CONTENT_TYPE, "application/json").body(body.to_string());
    match request.send().await {
        Ok(response) if response.status().is_success() => Ok(()),
        Ok(response) => Err(format!("{origin} answered {}", response.status())),
        Err(error) => Err(origin.classify_transport_error(&error).message),
    }
}
