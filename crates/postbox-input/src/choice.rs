//! Matches the value of an enumeration. Letter case, `-`, `_` and spaces are ignored.

/// The form in which names are compared.
///
/// ```
/// assert_eq!(postbox_input::choice::normalize("SASL_SSL"), "saslssl");
/// ```
pub fn normalize(name: &str) -> String {
    name.to_ascii_lowercase().replace(['-', '_', ' '], "")
}

/// The one of `names` that `text` stands for.
///
/// ```
/// assert_eq!(postbox_input::choice::find("EventStore", &["table", "event_store"]), Some("event_store"));
/// ```
pub fn find<'a>(text: &str, names: &[&'a str]) -> Option<&'a str> {
    let text = normalize(text);
    names.iter().copied().find(|name| normalize(name) == text)
}
