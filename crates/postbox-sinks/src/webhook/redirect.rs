//! Describes a redirect for the operator, who must configure its target, because the sink follows none.

use reqwest::Response;
use reqwest::header::LOCATION;
use url::Url;

/// The receiver chooses the target, so its length needs a limit in logs.
const TARGET_CHARS_MAX: usize = 200;

/// Completes "ORIGIN answered STATUS".
pub(super) fn describe(response: &Response) -> String {
    let location = response.headers().get(LOCATION).and_then(|value| value.to_str().ok());
    let target = location.and_then(|location| target(response.url(), location));
    let target = target.map(|target| format!(", and redirects to {target}")).unwrap_or_default();

    format!("{target}; redirects are not followed; hint: set the URL to the redirect target")
}

/// A webhook's path and query often contain a secret, which a redirect usually repeats. So this omits the target's query,
/// and masks each part of its path that the requested URL also has.
fn target(requested: &Url, location: &str) -> Option<String> {
    let target = requested.join(location).ok().filter(|url| matches!(url.scheme(), "http" | "https"))?;
    let in_query = requested.query().unwrap_or_default().split(['&', '=']);
    let private = Vec::from_iter(requested.path().split('/').chain(in_query).filter(|part| !part.is_empty()));

    // Only a part as long as a secret is also looked for inside a segment, so that `/a` does not mask `/api`.
    let repeats =
        |segment: &str| private.iter().any(|part| segment == *part || part.len() >= 8 && segment.contains(part));
    let segments = Vec::from_iter(target.path().split('/').map(|segment| if repeats(segment) { "*" } else { segment }));
    let note = if segments.contains(&"*") { " (* is as in the configured URL)" } else { "" };

    let url = target.origin().ascii_serialization() + &segments.join("/");
    Some(url.chars().take(TARGET_CHARS_MAX).chain(note.chars()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_named_without_the_secrets_of_the_url() {
        let requested = Url::parse("http://shop.example/hook/s3cret-token?key=other-s3cret").unwrap();
        let named = |location| target(&requested, location);

        assert_eq!(named("https://user:pw@new.example/v2/events?key=x").unwrap(), "https://new.example/v2/events");
        assert_eq!(
            named("https://shop.example/v2/hook/s3cret-token/").unwrap(),
            "https://shop.example/v2/*/*/ (* is as in the configured URL)"
        );
        assert!(!named("/s3cret-token.json/other-s3cret").unwrap().contains("s3cret"));
        assert_eq!(named("mailto:someone@shop.example"), None);
    }
}
