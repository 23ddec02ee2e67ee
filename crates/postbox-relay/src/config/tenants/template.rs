//! Fills in a tenant's values for placeholders such as `{tenant}`, so that a value is never read as syntax.

use crate::config::error::{ConfigError, invalid};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use std::collections::BTreeMap;

/// The placeholder for a tenant's name, without and with its braces.
pub(super) const NAME: &str = "tenant";
pub(super) const NAME_PLACEHOLDER: &str = "{tenant}";

/// A tenant's values, by placeholder.
pub(super) type Values = BTreeMap<String, String>;

/// The names between braces.
pub(super) fn placeholders(template: &str) -> impl Iterator<Item = &str> {
    template.split('{').skip(1).filter_map(|rest| Some(rest.split_once('}')?.0))
}

/// Whether each brace belongs to a placeholder whose name SQL accepts without quotes, as a column of the listing. The text
/// may be a secret, so the caller's error must not quote it.
pub(super) fn is_well_formed(template: &str) -> bool {
    let is_word = |name: &str| {
        name.starts_with(|c: char| c.is_ascii_lowercase())
            && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_')
    };
    let count = placeholders(template).count();

    placeholders(template).all(is_word) && template.matches(['{', '}']).count() == 2 * count
}

/// Inserts the values as they are.
pub(super) fn fill(template: &str, values: &Values) -> Result<String, ConfigError> {
    fill_with(template, values, |_, value| Ok(value.into()))
}

/// Inserts the values with percent-encoding. Drivers decode a host before they split it, so there a value may have only
/// the characters of a host and a port.
pub(super) fn fill_url(template: &str, values: &Values) -> Result<String, ConfigError> {
    let encode = |_: &str, value: &str| Ok(utf8_percent_encode(value, NON_ALPHANUMERIC).to_string());
    let require_host = |placeholder: &str, value: &str| {
        if value.chars().all(|c| c.is_ascii_alphanumeric() || ".-_:".contains(c)) {
            return Ok(value.to_owned());
        }
        let problem = format!("tenants.url has {{{placeholder}}} in its host, which cannot contain {value:?}");
        Err(invalid(problem, "select the host as a column of its own, and use that as the placeholder"))
    };

    let [before, host, after] = split_at_host(template);
    let parts =
        [fill_with(before, values, encode)?, fill_with(host, values, require_host)?, fill_with(after, values, encode)?];
    Ok(parts.concat())
}

/// The text before a URL's host, the host with its port, and the rest.
fn split_at_host(url: &str) -> [&str; 3] {
    let authority_start = url.find("://").map_or(0, |at| at + "://".len());
    let end = url[authority_start..].find(['/', '?']).map_or(url.len(), |at| authority_start + at);
    let start = url[..end].rfind('@').map_or(authority_start, |at| at + 1);

    [&url[..start], &url[start..end], &url[end..]]
}

/// `convert` gets a placeholder's name and its value. The result is not searched for further placeholders.
fn fill_with(
    template: &str,
    values: &Values,
    convert: impl Fn(&str, &str) -> Result<String, ConfigError>,
) -> Result<String, ConfigError> {
    let mut filled = String::new();
    let mut rest = template;

    while let Some((text, tail)) = rest.split_once('{')
        && let Some((name, tail)) = tail.split_once('}')
    {
        // An empty part of a URL would select a default, such as another database.
        let Some(value) = values.get(name).filter(|value| !value.is_empty()) else {
            return Err(invalid(format!("the listing has no value for {{{name}}}"), "add one to the tenant's row"));
        };
        filled.push_str(text);
        filled.push_str(&convert(name, value)?);
        rest = tail;
    }

    Ok(filled + rest)
}

/// Splits a table's name whose schema is a template, such as `shop_{tenant}.outbox`.
pub(super) fn split_table_name(name: &str) -> Option<(&str, &str)> {
    let (schema, table) = name.split_once('.')?;
    placeholders(schema).next().map(|_| (schema.trim_matches(['"', '`']), table))
}

/// The name as it stands in a topic or a folder's name. Dots, slashes and wildcards mean something to brokers, so each
/// byte other than a letter, a digit, `-` and `_` becomes `_` and two hexadecimal digits.
pub(super) fn topic_name(name: &str) -> String {
    let encode = |byte: u8| match byte {
        b'-' | b'_' | b'0'..=b'9' | b'A'..=b'Z' | b'a'..=b'z' => char::from(byte).to_string(),
        _ => format!("_{byte:02X}"),
    };
    name.bytes().map(encode).collect()
}
